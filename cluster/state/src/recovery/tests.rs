//! Restores a state, and compares it with the plans of the state that was lost.

use blixard_agent_api::{HostPlan, Run, VmPlan};
use blixard_api::project::Quota;
use blixard_api::removal::AutoRemove;
use blixard_api::restore::FinishRestore;
use blixard_api::vm::{Desired, Phase};

use super::{RecoveryCommand, RecoveryRefusal, compare};
use crate::job::apply::tests::job;
use crate::plan::plan_for;
use crate::secret::{Sealed, SecretChange, SecretCommand};
use crate::testing::{Cluster, create, create_with_volume, id, job_id, kernel, tell};
use crate::{
    Command, Departure, JobCommand, KernelRecord, NodeChange, NodeId, Observed, Outcome, State, VmChange,
};

fn two_nodes() -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 2);
    run(&mut cluster, [tell(NodeId(2)), Command::Node { node: NodeId(1), change: NodeChange::Leased(true) }]);
    cluster
}

pub(super) fn run(cluster: &mut Cluster, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        cluster.run(command).unwrap();
    }
}

/// The commands for a host whose guests have followed the plan of this state.
fn comparison(cluster: &Cluster, node: NodeId, lost: &State) -> Vec<Command> {
    let observed = |plan: &VmPlan| {
        let phase = if plan.run == Run::Running { Phase::Running } else { Phase::Stopped };
        Some(Observed { phase, guest_ready: true, ..Observed::nothing(plan.start.0) })
    };
    compare::commands(&cluster.state, node, &plan_for(lost, node).unwrap(), observed)
}

pub(crate) fn hear(cluster: &mut Cluster, node: NodeId, lost: &State) -> HostPlan {
    assert_eq!(plan_for(&cluster.state, node), None);
    // A node that restarts repeats commands.
    let commands = comparison(cluster, node, lost);
    run(cluster, commands.into_iter().flat_map(|command| [command.clone(), command]));
    plan_for(&cluster.state, node).unwrap()
}

/// Runs commands, and goes back to the state before them. Returns the lost state.
pub(super) fn lose(cluster: &mut Cluster, commands: impl IntoIterator<Item = Command>) -> State {
    let backup = cluster.state.clone();
    run(cluster, commands);
    let lost = cluster.state.clone();
    cluster.recover(&backup);
    lost
}

pub(super) fn finish(cluster: &mut Cluster, options: FinishRestore) -> Outcome {
    cluster.run(Command::Recovery(Box::new(RecoveryCommand::Finish(options))))
}

fn restart(number: u128) -> Command {
    Command::RestartVm { id: id(number), grace_ms: 1, if_generation: None }
}

#[test]
fn a_service_of_the_backup_leaves_its_name_address_and_port_to_a_newer_vm() {
    use crate::service::ServiceChange::Delete;
    use crate::testing::service;
    let mut cluster = Cluster::new(16);
    run(&mut cluster, [service("default", "web", &["8080:80", "8443:443"]), service("default", "db", &[])]);
    let mut newer = create(1, "db");
    if let Command::CreateVm { attachments, .. } = &mut newer {
        (attachments.address, attachments.ports) =
            ("10.88.0.2".parse().ok(), vec!["8080:1".parse().unwrap()]);
    }
    let lost =
        lose(&mut cluster, [Delete.of("default".into(), "web"), Delete.of("default".into(), "db"), newer]);
    assert_eq!(
        hear(&mut cluster, NodeId(1), &lost).vms[0].nic,
        plan_for(&lost, NodeId(1)).unwrap().vms[0].nic
    );
    let left: Vec<_> = cluster
        .state
        .services()
        .map(|it| (it.name.as_str(), it.nic.host == 2, it.spec.ports.len()))
        .collect();
    assert_eq!(left, [("web", false, 1)]);
}

#[test]
fn a_host_does_not_widen_outbound_rules_that_were_set_after_the_restore() {
    let set = |text: &str| Command::SetOutbound {
        project: "default".into(),
        rules: Some(text.split(' ').map(|rule| rule.parse().unwrap()).collect()),
    };
    let mut cluster = Cluster::new(16);
    let lost = lose(&mut cluster, [create(1, "db"), set("a.test b.test")]);
    run(&mut cluster, [set("b.test")]);
    assert_eq!(
        serde_json::json!(hear(&mut cluster, NodeId(1), &lost).outbound["default"]).to_string(),
        r#"["b.test"]"#
    );
}

#[test]
fn newer_rules_are_adopted() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, [crate::testing::network("shop"), create(1, "db")]);
    let mut closed = create(2, "web");
    if let Command::CreateVm { attachments, .. } = &mut closed {
        (attachments.outbound, attachments.isolated) = (Some(vec![]), true);
    }
    let (name, from, ports) = ("default".into(), "shop/default".into(), vec!["53/udp".parse().unwrap()]);
    let allow = Command::Network(crate::NetworkCommand::AllowPorts { name, from, ports, allowed: true });
    let rules = Some(vec!["a.test".parse().unwrap()]);
    let lost = lose(&mut cluster, [closed, allow, Command::SetOutbound { project: "default".into(), rules }]);
    let (plan, stored) = (hear(&mut cluster, NodeId(1), &lost), plan_for(&lost, NodeId(1)).unwrap());
    assert_eq!((&plan.outbound, &plan.networks), (&stored.outbound, &stored.networks));
    assert_eq!((&plan.vms[1].outbound, plan.vms[0].run), (&Some(vec![]), Run::Running));
    assert!(plan.vms[1].isolated && !plan.vms[0].isolated);

    let mut withheld = plan_for(&lose(&mut cluster, [restart(2)]), NodeId(1)).unwrap();
    // The stored plan of an agent that was upgraded before it got any rules.
    withheld.outbound.clear();
    (withheld.vms[1].outbound, withheld.vms[1].isolated) = (None, false);
    withheld.vms.iter_mut().for_each(|vm| vm.run = Run::Stopped { grace_ms: 0 });
    assert!(cluster.state.is_behind(NodeId(1), &withheld));
    let commands = compare::commands(&cluster.state, NodeId(1), &withheld, |_| None);
    run(&mut cluster, commands);
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert_eq!((&plan.vms[1].outbound, &plan.outbound), (&Some(vec![]), &stored.outbound));
    assert!(plan.vms[1].isolated);
}

#[test]
fn a_vm_keeps_its_addresses_in_a_subnet_that_is_newer_than_the_backup() {
    let mut cluster = Cluster::new(30);
    let subnet = blixard_netd_api::Subnet { gateway: "10.2.0.1".parse().unwrap(), prefix: 24 };
    let add =
        Command::Network(crate::NetworkCommand::AddSubnet { name: "default".into(), subnet, if_full: false });
    let lost = lose(&mut cluster, [create(1, "a"), add.clone(), create(2, "b")]);
    assert_eq!(cluster.run(add), Err(RecoveryRefusal::Paused.into()));
    let (now, before) = (hear(&mut cluster, NodeId(1), &lost), plan_for(&lost, NodeId(1)).unwrap());
    assert_eq!((&now.networks, &now.vms[1].nic), (&before.networks, &before.vms[1].nic));
}

#[test]
fn a_vm_that_was_created_again_gets_the_name_the_volume_and_room_in_the_quota() {
    let mut cluster = Cluster::new(16);
    let quota =
        Command::SetQuota { project: "default".into(), quota: Quota { vms: Some(1), ..Quota::default() } };
    run(&mut cluster, [quota, create_with_volume(1, "db")]);
    let remove = Command::DeleteVm { id: id(1), force: true, if_generation: None };
    let lost =
        lose(&mut cluster, [remove, Command::ForgetVm { id: id(1), epoch: 1 }, create_with_volume(2, "db")]);
    let (plan, stored) = (hear(&mut cluster, NodeId(1), &lost), plan_for(&lost, NodeId(1)).unwrap());
    assert_eq!(plan.vms, [VmPlan { has_volume: true, ..stored.vms[0].clone() }]);
    assert_eq!((plan.volumes, plan.keeps_all), (stored.volumes, true));
    finish(&mut cluster, FinishRestore::default()).unwrap_err();
    finish(&mut cluster, FinishRestore { forget_missing: true, ..FinishRestore::default() }).unwrap();
    let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
    assert!(plan.removed.is_empty() && plan.keep.contains_key(&id(1)) && !plan.keeps_all);
}

#[test]
fn a_vm_that_has_failed_over_is_on_one_plan_in_whichever_order_the_hosts_answer() {
    for (order, desired) in [([2, 1], Desired::Running), ([1, 2], Desired::Stopped)] {
        let mut cluster = two_nodes();
        run(&mut cluster, [create(1, "web")]);
        let cut_off = cluster.state.clone();
        let down = Command::Node { node: NodeId(1), change: NodeChange::ForceDown };
        let lost = lose(
            &mut cluster,
            [down, Command::Vm { id: id(1), epoch: 1, change: VmChange::Place { node: NodeId(2) } }],
        );
        for node in order {
            hear(&mut cluster, NodeId(node), if node == 1 { &cut_off } else { &lost });
        }
        let vm = cluster.state.vm(id(1)).unwrap();
        assert_eq!((vm.node, vm.epoch, vm.desired), (NodeId(2), 2, desired));
        assert!(plan_for(&cluster.state, NodeId(1)).unwrap().vms.is_empty());
        assert_eq!(finish(&mut cluster, FinishRestore::default()).is_ok(), desired == Desired::Running);
    }
}

#[test]
fn what_users_ask_before_the_comparison_is_not_undone() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, [create(1, "a"), create(2, "b"), create(3, "c")]);
    let lost = lose(&mut cluster, [restart(1), restart(1), restart(2)]);
    let stop = Command::StopVm { id: id(2), grace_ms: 1, if_generation: None };
    run(&mut cluster, [restart(1), stop, Command::DeleteVm { id: id(3), force: true, if_generation: None }]);
    let planned: Vec<_> =
        hear(&mut cluster, NodeId(1), &lost).vms.iter().map(|vm| (vm.start.0, vm.run)).collect();
    assert_eq!(planned, [(4, Run::Running), (2, Run::Stopped { grace_ms: 1 })]);
}

#[test]
fn after_a_lost_majority_failover_waits_for_the_operator_and_due_runs_are_skipped() {
    let mut cluster = two_nodes();
    let mut new = job(|_| ());
    new.next_ms = Some(cluster.now_ms);
    run(&mut cluster, [create(1, "web"), Command::Job(JobCommand::Put(Box::new(new)))]);
    let lost = lose(&mut cluster, []);
    hear(&mut cluster, NodeId(2), &lost);
    cluster.lose(NodeId(1)).unwrap();
    assert_eq!(cluster.state.recovery_differences(), []);
    assert!(!cluster.state.may_be_placed(cluster.state.vm(id(1)).unwrap()));
    finish(&mut cluster, FinishRestore { without: vec!["one".into()], ..FinishRestore::default() }).unwrap();
    assert!(cluster.state.may_be_placed(cluster.state.vm(id(1)).unwrap()));
    for runs in [0, 1] {
        let job = cluster.state.jobs().next().unwrap();
        let (planned_ms, next_ms) = (job.next_ms.unwrap(), Some(cluster.now_ms + 1));
        let plan = JobCommand::Plan { id: job_id(100), planned_ms, next_ms, schedule: job.schedule() };
        run(&mut cluster, [Command::Job(plan)]);
        assert_eq!(cluster.state.jobs().next().unwrap().last_run, runs);
    }
}

#[test]
fn process_settings_are_adopted_and_wait_for_an_agent_that_knows_them() {
    let mut command = create(1, "web");
    let Command::CreateVm { spec, .. } = &mut command else { panic!() };
    spec.process = serde_json::from_str(r#"{"cap_drop":["ALL"],"stop_signal":"INT"}"#).unwrap();
    spec.health = serde_json::from_str(r#"{"command":["true"],"start_interval_ms":700}"#).unwrap();
    let wanted = spec.process.clone();
    let mut cluster = Cluster::new(16);
    let kernel = Command::PutKernel(Box::new(KernelRecord { stacks_mounts: true, ..kernel("default") }));
    run(&mut cluster, [kernel]);
    let lost = lose(&mut cluster, [command]);
    let plan = hear(&mut cluster, NodeId(1), &lost);
    let spec = &cluster.state.vm(id(1)).unwrap().spec;
    assert_eq!((&spec.process, spec.health.as_ref().unwrap().start_interval_ms), (&wanted, Some(700)));
    assert_eq!(
        (plan.vms[0].run, plan.vms[0].workload.as_ref().unwrap().stop_signal),
        (Run::Running, Some(2))
    );
}

#[test]
fn guests_keep_their_secrets_and_a_vm_does_not_start_without_unknown_ones() {
    let change = SecretChange::Set(Sealed { key: "k".into(), data: "d".into() });
    let set = SecretCommand { project: "default".into(), name: "db".into(), if_generation: None, change };
    let set = Command::Secret(Box::new(set));
    let with_secret = |number, name| {
        let mut command = create(number, name);
        let Command::CreateVm { attachments, .. } = &mut command else { panic!() };
        attachments.secrets = serde_json::from_str(r#"[{"name":"db"}]"#).unwrap();
        command
    };
    let mut cluster = Cluster::new(16);
    let kernel = Command::PutKernel(Box::new(KernelRecord { takes_secrets: true, ..kernel("default") }));
    run(&mut cluster, [kernel, set.clone(), with_secret(1, "older")]);
    let lost = lose(&mut cluster, [with_secret(2, "newer")]);
    assert_eq!(hear(&mut cluster, NodeId(1), &lost).vms[1].run, Run::Running);
    assert_eq!(cluster.run(restart(2)), Err(RecoveryRefusal::Incomplete("newer".into()).into()));
    let options = FinishRestore { accept_vms: true, ..FinishRestore::default() };
    assert_eq!(cluster.state.withheld_secrets(cluster.state.vm(id(1)).unwrap()).count(), 1);
    finish(&mut cluster, options.clone()).unwrap_err();
    run(&mut cluster, [set]);
    finish(&mut cluster, options).unwrap();
}

#[test]
fn a_preempted_vm_is_not_removed_as_if_a_user_had_stopped_it() {
    let mut cluster = Cluster::new(16);
    for (number, name) in [(1, "before"), (2, "after")] {
        let mut command = create(number, name);
        let Command::CreateVm { spec, .. } = &mut command else { panic!() };
        spec.auto_remove = Some(AutoRemove { delay_ms: 0 });
        run(&mut cluster, [command]);
    }
    let change = VmChange::Evict { why: Departure::Preempted, grace_ms: 1 };
    let evict = |number| Command::Vm { id: id(number), epoch: 1, change: change.clone() };
    run(&mut cluster, [evict(1)]);
    let lost = lose(&mut cluster, [evict(2)]);
    hear(&mut cluster, NodeId(1), &lost);
    let found: Vec<_> = cluster.state.vms().map(|vm| (vm.desired, vm.spec.auto_remove.is_some())).collect();
    assert_eq!(found, [(Desired::Running, true), (Desired::Stopped, false)]);
}
