//! Services through the commands of the state.

use std::net::IpAddr;

use blixard_agent_api::{Run, VmPlan};
use blixard_api::health::{Health, HealthSpec};
use blixard_api::service::UpdateService;
use blixard_api::vm::{Phase, VmSpec};
use serde_json::json;

use super::{ServiceChange, VmPorts};
use crate::plan::plan_for;
use crate::testing::{Cluster, create, id, network, service, tell};
use crate::{
    Command, Departure, NetworkCommand, NodeChange, NodeId, Observed, RecordKey, State, VmChange, VmUpdate,
};

/// The command that creates the VM `vNUMBER` for the service `web`.
fn member(number: u128, has_check: bool) -> Command {
    let mut command = create(number, &format!("v{number}"));
    if let Command::CreateVm { spec, .. } = &mut command {
        spec.labels = [("a".into(), "b".into()), ("app".into(), "web".into())].into();
        spec.health =
            has_check.then(|| HealthSpec { command: Some(vec!["true".into()]), ..HealthSpec::default() });
    }
    command
}

fn report(cluster: &mut Cluster, number: u128, start: u64, health: Option<&str>) {
    let health: Option<Health> =
        health.map(|state| serde_json::from_value(json!({"state": state, "output": ""})).unwrap());
    let observed = Box::new(Observed { phase: Phase::Running, health, ..Observed::nothing(start) });
    cluster.run(Command::RecordReport { id: id(number), node: NodeId(1), epoch: 1, observed }).unwrap();
}

fn change(number: u128, change: VmChange) -> Command {
    Command::Vm { id: id(number), epoch: 1, change }
}

/// The service `web` with the healthy VMs 1 and 2.
fn serving() -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 2);
    for command in
        [tell(NodeId(2)), member(1, true), service("default", "web", &["8080:80"]), member(2, true)]
    {
        cluster.run(command).unwrap();
    }
    report(&mut cluster, 1, 1, Some("healthy"));
    report(&mut cluster, 2, 1, Some("healthy"));
    cluster
}

/// The VMs that get new connections, and after a slash those that only keep theirs.
fn backends(Cluster { state, .. }: &Cluster) -> String {
    let records = state.keys().into_iter().map(|key| (key.to_string(), state.record(&key).unwrap().unwrap()));
    assert!(State::from_records(state.revision(), records).unwrap() == *state);
    let spec = state.service_spec(state.service("default".into(), "web").unwrap(), NodeId(1));
    let names = |addresses: Vec<IpAddr>| {
        let vms = state.vms().filter(|vm| vm.nics().any(|nic| addresses.contains(&nic.v6.into())));
        vms.map(|vm| vm.name.as_str()).collect::<Vec<_>>().join(" ")
    };
    format!("{}/{}", names(spec.backends), names(spec.draining))
}

/// Whether the first VM of a node is planned to run, and its start.
fn planned(cluster: &Cluster, node: NodeId) -> (bool, u64) {
    let plan = plan_for(&cluster.state, node).unwrap();
    (plan.vms[0].run == Run::Running, plan.vms[0].start.0)
}

#[test]
fn only_the_fittest_vms_with_the_labels_get_new_connections() {
    let mut cluster = serving();
    for command in [member(3, false), create(4, "other"), service("default", "db", &[])] {
        cluster.run(command).unwrap();
    }
    report(&mut cluster, 3, 1, None);
    report(&mut cluster, 4, 1, None);
    assert_eq!(backends(&cluster), "v1 v2/v3");
    cluster.state.take_changed();
    report(&mut cluster, 1, 1, Some("unhealthy"));
    let web = RecordKey::Service(("default".into(), "web".into()));
    assert_eq!(cluster.state.take_changed(), [RecordKey::Vm(id(1)), web.clone()].into());
    report(&mut cluster, 2, 1, Some("unhealthy"));
    assert_eq!(backends(&cluster), "v3/");
    report(&mut cluster, 1, 1, Some("healthy"));
    cluster.run(change(3, VmChange::Warm { start: 1 })).unwrap();
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Suspect }).unwrap();
    assert_eq!(backends(&cluster), "v1 v3/", "no other node has any");
    cluster.state.take_changed();
    cluster.lose(NodeId(1)).unwrap();
    assert!(cluster.state.take_changed().contains(&web));
    assert_eq!(backends(&cluster), "/");
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Clear }).unwrap();
    let selector = Some([("a".into(), "c".into()), ("app".into(), "web".into())].into());
    cluster
        .run(
            ServiceChange::Update(UpdateService { selector, ..UpdateService::default() })
                .of("default".into(), "web"),
        )
        .unwrap();
    assert_eq!(backends(&cluster), "/");
}

#[test]
fn a_vm_leaves_its_service_before_its_plan_changes_and_returns_when_its_next_start_is_healthy() {
    for (command, afterwards) in [
        (Command::StopVm { id: id(1), grace_ms: 9, if_generation: None }, (false, 1)),
        (change(1, VmChange::Evict { why: Departure::Preempted, grace_ms: 9 }), (false, 1)),
        (Command::RestartVm { id: id(1), grace_ms: 9, if_generation: None }, (true, 2)),
    ] {
        let mut cluster = serving();
        cluster.run(command).unwrap();
        let since = cluster.state.revision();
        cluster.run(change(1, VmChange::Withdrawn { since: since - 1 })).unwrap();
        assert_eq!((backends(&cluster).as_str(), planned(&cluster, NodeId(1))), ("v2/v1", (true, 1)));
        let generation = cluster.state.node(NodeId(1)).unwrap().plan_generation;
        cluster.run(change(1, VmChange::Withdrawn { since })).unwrap();
        assert!(cluster.state.node(NodeId(1)).unwrap().plan_generation > generation);
        report(&mut cluster, 1, 1, Some("healthy"));
        assert!(backends(&cluster).starts_with("v2/"));
        assert_eq!(planned(&cluster, NodeId(1)), afterwards);
        if afterwards.0 {
            report(&mut cluster, 1, 2, None);
            assert_eq!(backends(&cluster), "v2/");
            report(&mut cluster, 1, 2, Some("healthy"));
            assert_eq!(backends(&cluster), "v1 v2/");
        }
    }
}

#[test]
fn a_replica_without_a_service_is_drained_while_another_serves_and_warms_up_before_it_returns() {
    let mut cluster = Cluster::with_nodes(16, 2);
    for number in [1, 2] {
        let mut command = create(number, &format!("v{number}"));
        if let Command::CreateVm { spec, .. } = &mut command {
            spec.labels = ["blixard.app", "blixard.service"].map(|label| (label.into(), "web".into())).into();
        }
        cluster.run(command).unwrap();
        report(&mut cluster, number, 1, None);
    }
    let is_withheld = |cluster: &Cluster| cluster.state.vm(id(1)).unwrap().is_withheld();
    for number in [1, 2] {
        assert!(cluster.state.should_share_name(cluster.state.vm(id(number)).unwrap()));
        cluster.run(change(number, VmChange::ShareName)).unwrap();
    }
    cluster.run(Command::RestartVm { id: id(1), grace_ms: 9, if_generation: None }).unwrap();
    let since = cluster.state.revision();
    assert_eq!((is_withheld(&cluster), planned(&cluster, NodeId(1))), (true, (true, 1)));
    cluster.run(change(1, VmChange::Withdrawn { since })).unwrap();
    report(&mut cluster, 1, 2, None);
    assert_eq!((is_withheld(&cluster), planned(&cluster, NodeId(1))), (true, (true, 2)));
    assert!(cluster.state.changing_backends(NodeId(1)).any(|vm| vm.id == id(1)));
    cluster.run(change(1, VmChange::Warm { start: 2 })).unwrap();
    assert!(!is_withheld(&cluster));

    for number in [1, 2] {
        cluster.run(Command::StopVm { id: id(number), grace_ms: 9, if_generation: None }).unwrap();
    }
    let runs = plan_for(&cluster.state, NodeId(1)).unwrap().vms.into_iter().map(|vm| vm.run == Run::Running);
    assert_eq!(Vec::from_iter(runs), [true, false], "nobody serves for the last");
}

#[test]
fn updates_during_a_withdrawal_change_only_the_next_start() {
    let plan = |cluster: &Cluster| plan_for(&cluster.state, NodeId(1)).unwrap().vms.remove(0);
    for restarts in [[true, true], [true, false]] {
        let mut cluster = serving();
        let (before, since) = (plan(&cluster), cluster.state.revision() + 1);
        for (restarts, memory_mib) in restarts.into_iter().zip([512, 768]) {
            let vm = cluster.state.vm(id(1)).unwrap();
            let attachments = json!({"hosts": {"db": "192.0.2.1"}, "dns_search": ["example"]});
            let update = Box::new(VmUpdate {
                name: vm.name.clone(),
                spec: VmSpec { memory_mib, ..VmSpec::clone(&vm.spec) },
                attachments: serde_json::from_value(attachments).unwrap(),
                renew_image: false,
                renew_kernel: false,
                restart_grace_ms: restarts.then_some(9),
                takes_schedules: false,
            });
            cluster.run(Command::UpdateVm { id: id(1), update, if_generation: None }).unwrap();
            assert_eq!(VmPlan { replace_grace_ms: None, ..plan(&cluster) }, before);
        }
        cluster.run(change(1, VmChange::Withdrawn { since })).unwrap();
        let next = plan(&cluster);
        assert_eq!((next.start.0, next.memory_mib, next.hosts.len()), (2, 768, 1));
    }
}

#[test]
fn a_kill_or_a_move_ends_a_withdrawal() {
    let mut cluster = serving();
    for grace_ms in [9, 0] {
        cluster.run(Command::StopVm { id: id(1), grace_ms, if_generation: None }).unwrap();
    }
    assert_eq!(planned(&cluster, NodeId(1)), (false, 1));
    cluster.run(Command::RestartVm { id: id(2), grace_ms: 9, if_generation: None }).unwrap();
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::ForceDown }).unwrap();
    cluster.run(change(2, VmChange::Place { node: NodeId(2) })).unwrap();
    assert_eq!(planned(&cluster, NodeId(2)), (true, 3));
}

#[test]
fn a_service_holds_its_name_address_ports_and_network_until_it_is_removed() {
    let mut cluster = serving();
    cluster.run(network("shop")).unwrap();
    cluster.run(service("shop", "web", &[])).unwrap();
    assert_eq!(cluster.state.members_of(cluster.state.service("shop".into(), "web").unwrap()).count(), 0);
    let with = |number, fields| {
        let mut command = member(number, false);
        if let Command::CreateVm { attachments, .. } = &mut command {
            *attachments = serde_json::from_value(fields).unwrap();
        }
        command
    };
    let refused = [
        (with(5, json!({"address": "10.88.0.3"})), "service"),
        (with(6, json!({"ports": [{"host": 8080, "vm": 1}]})), "belongs to the service \"web\""),
        (create(7, "web"), "there is a service \"web\""),
        (Command::Network(NetworkCommand::Delete { name: "shop/default".into() }), "the service web"),
    ];
    let others = [
        (service("default", "v1", &[]), "a VM has the name"),
        (service("shop", "db", &["8080:1"]), "of the project \"default\""),
    ];
    for (command, reason) in refused.iter().chain(&others) {
        let text = cluster.run(command.clone()).unwrap_err().to_string();
        assert!(text.contains(reason), "{text}");
    }
    for project in ["default", "shop"] {
        cluster.run(ServiceChange::Delete.of(project.into(), "web")).unwrap();
    }
    for (command, _) in refused {
        cluster.run(command).unwrap();
    }
}

#[test]
fn a_port_passes_between_a_service_and_a_vm_in_one_step_or_not_at_all() {
    let mut cluster = serving();
    let mut divide = |of_service: &[&str], of_vm: &[&str], generation| {
        let ports = |all: &[&str]| all.iter().map(|it| it.parse().unwrap()).collect();
        let update = UpdateService { ports: Some(ports(of_service)), ..UpdateService::default() };
        let vms = [(id(1), VmPorts { generation, ports: ports(of_vm) })].into();
        let is_done =
            cluster.run(ServiceChange::Update(update).with_vms("default".into(), "web", vms)).is_ok();
        assert_eq!(backends(&cluster), "v1 v2/");
        let Cluster { state, .. } = &cluster;
        let (service, vm) = (state.service("default".into(), "web").unwrap(), state.vm(id(1)).unwrap());
        (is_done, service.spec.ports.len(), vm.attachments.ports.len())
    };
    assert_eq!(divide(&["8080:80"], &["8080:80"], 1), (false, 1, 0));
    assert_eq!(divide(&[], &["8080:80"], 1), (true, 0, 1));
    assert_eq!(divide(&["8080:80"], &[], 1), (false, 0, 1), "the VM has changed since");
    assert_eq!(divide(&["8080:80", "8080:81"], &[], 2), (false, 0, 1));
    assert_eq!(divide(&["8080:80"], &[], 2), (true, 1, 0));
}
