//! Tests that a recovery keeps the mesh, the scopes of ports, services and addresses as the hosts have them.

use blixard_api::port_scope::PortScope;
use blixard_api::restore::FinishRestore;
use blixard_api::service::UpdateService;
use blixard_api::vm::VmSpec;
use blixard_netd_api::routing::Entry;

use super::tests::{finish, hear, lose, run};
use crate::address::tests::{ADDRESS, for_vm, pool};
use crate::address::{AddressCommand, Claim, Target};
use crate::mesh::tests::{meshed, settings};
use crate::mesh::{MeshCommand, MeshRecord};
use crate::plan::plan_for;
use crate::routing::Routing;
use crate::service::{ServiceChange, VmPorts};
use crate::testing::{Cluster, create, id, network, service};
use crate::{Command, NetworkCommand, NodeId, State, VmUpdate};

/// Creates a VM with the label `app=web`.
fn web(number: u128, on: NodeId, ports: &[&str]) -> Command {
    let mut command = create(number, &format!("web{number}"));
    let Command::CreateVm { spec, node, attachments, .. } = &mut command else { panic!() };
    (spec.labels, *node) = ([("app".into(), "web".into())].into(), on);
    attachments.ports = ports.iter().map(|port| port.parse().unwrap()).collect();
    attachments.fill_scopes(PortScope::Cluster);
    command
}

fn publish(port: &str) -> Command {
    let ports = Some(vec![port.parse().unwrap()]);
    ServiceChange::Update(UpdateService { ports, ..UpdateService::default() }).of("default".into(), "web")
}

fn address(target: Target) -> Command {
    AddressCommand::Add(Claim { target, ..for_vm("") }).into()
}

fn configure(from: MeshRecord, to: MeshRecord) -> Command {
    Command::Mesh(MeshCommand::Configure { from: Some(from), to })
}

fn found(cluster: &Cluster) -> String {
    let all = cluster.state.recovery_differences().into_iter();
    all.map(|it| format!("{} {}: {}\n", it.kind, it.name, it.found)).collect()
}

/// Services and addresses, without what depends on revisions.
fn records(state: &State) -> String {
    let services = state.services().map(|it| {
        let members: Vec<_> = state.members_of(it).map(|vm| &vm.name).collect();
        format!("{} {} {:?} {:?} {members:?}\n", it.id, it.name, it.spec, it.nic)
    });
    let addresses =
        state.addresses_in("default".into()).map(|it| format!("{} {} {}\n", it.address, it.pool, it.target));
    services.chain(addresses).chain(state.address_pools().map(|it| format!("{it:?}\n"))).collect()
}

/// Runs commands on the way to a lost state, and returns it. A host gets a plan only with a new generation.
fn step(cluster: &mut Cluster, commands: impl IntoIterator<Item = Command>) -> State {
    for command in commands {
        let plans = |state: &State| [1, 2].map(|node| plan_for(state, NodeId(node)).unwrap());
        let before = plans(&cluster.state);
        cluster.run(command).unwrap();
        for (old, new) in before.iter().zip(plans(&cluster.state)) {
            assert!(old.generation < new.generation || *old == new);
        }
    }
    cluster.state.clone()
}

#[test]
fn the_mesh_stays_encrypted_in_whichever_order_the_hosts_answer() {
    let plain = MeshRecord { encrypted: false, ..settings() };
    let (moved, newest) =
        (MeshRecord { vxlan_port: 5000, ..plain }, MeshRecord { vxlan_port: 5001, ..settings() });
    for order in [[1, 2], [2, 1]] {
        let mut cluster = meshed(2);
        let backup = step(&mut cluster, [configure(settings(), plain)]);
        let cut_off = step(&mut cluster, [configure(plain, moved)]);
        let lost = step(&mut cluster, [configure(moved, newest)]);
        cluster.recover(&backup);
        for node in order {
            hear(&mut cluster, NodeId(node), if node == 1 { &cut_off } else { &lost });
        }
        assert_eq!(**cluster.state.mesh().unwrap(), newest);
    }
}

#[test]
fn a_late_host_encrypts_the_mesh_unless_the_operator_has_turned_that_off() {
    let plain = MeshRecord { encrypted: false, ..settings() };
    for turns_off in [false, true] {
        let mut cluster = meshed(2);
        run(&mut cluster, [configure(settings(), plain)]);
        let lost = lose(&mut cluster, [configure(plain, settings())]);
        let without = vec!["n1".into(), "n2".into()];
        finish(&mut cluster, FinishRestore { without, ..FinishRestore::default() }).unwrap();
        if turns_off {
            run(&mut cluster, [configure(plain, settings()), configure(settings(), plain)]);
        }
        hear(&mut cluster, NodeId(2), &lost);
        assert_eq!(cluster.state.mesh().unwrap().encrypted, !turns_off);
    }
}

#[test]
fn ports_have_the_scopes_of_their_host_and_other_nodes_wait_for_it() {
    let mut cluster = meshed(2);
    run(&mut cluster, [web(1, NodeId(1), &["8080:80", "8443:443"])]);
    let vm = cluster.state.vm(id(1)).unwrap();
    let (name, spec, mut attachments) =
        (vm.name.clone(), vm.spec.as_ref().clone(), vm.attachments.as_ref().clone());
    attachments.ports[0].scope = None;
    let update = Box::new(VmUpdate {
        name,
        spec,
        attachments,
        renew_image: false,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    });
    let lost = lose(
        &mut cluster,
        [Command::UpdateVm { id: id(1), update, if_generation: None }, web(2, NodeId(1), &["9000:80"])],
    );
    let mut routing = Routing::of(&cluster.state, NodeId(2));
    let open = |routing: &Routing| -> Vec<u16> {
        routing
            .entries()
            .filter_map(|it| if let Entry::Port(it) = it { Some(it.port.host) } else { None })
            .collect()
    };
    assert_eq!(open(&routing), [0; 0]);
    cluster.state.take_changed();
    hear(&mut cluster, NodeId(1), &lost);
    let changed = cluster.state.take_changed();
    routing.update(&cluster.state, Some(changed));
    assert_eq!(open(&routing), [8443, 9000]);
}

#[test]
fn no_host_widens_a_permission_that_another_host_or_a_user_has_narrowed() {
    let allow = |ports: &str, allowed| {
        let (name, from, ports) = ("default".into(), "shop/default".into(), vec![ports.parse().unwrap()]);
        Command::Network(NetworkCommand::AllowPorts { name, from, ports, allowed })
    };
    let allowed = |state: &State| state.access_to(state.network("default").unwrap());
    for by_user in [false, true] {
        let mut cluster = meshed(2);
        let backup = step(
            &mut cluster,
            [network("shop"), web(1, NodeId(1), &[]), web(2, NodeId(2), &[]), allow("80-90", true)],
        );
        let cut_off = step(&mut cluster, [allow("80", false)]);
        let lost = step(&mut cluster, [allow("90", false)]);
        cluster.recover(&backup);
        if by_user {
            run(&mut cluster, [allow("90", false)]);
        } else {
            hear(&mut cluster, NodeId(2), &lost);
        }
        hear(&mut cluster, NodeId(1), &cut_off);
        assert_eq!(allowed(&cluster.state), allowed(&lost));
    }
}

#[test]
fn newer_services_and_addresses_are_adopted_in_whichever_order_the_hosts_answer() {
    for order in [[1, 2], [2, 1]] {
        let mut cluster = meshed(2);
        let backup = step(&mut cluster, [web(1, NodeId(1), &[])]);
        let lan = pool("lan", "192.0.2.50-192.0.2.59", &[]);
        let cut_off =
            step(&mut cluster, [web(2, NodeId(2), &[]), service("default", "web", &["8080:80"]), lan]);
        let targets = [Target::Service("web".into()), Target::Vm("web2".into())];
        let lost = step(&mut cluster, targets.map(address).into_iter().chain([publish("8443:443")]));
        cluster.recover(&backup);
        assert!(
            cluster
                .run(address(Target::Vm("web1".into())))
                .unwrap_err()
                .to_string()
                .contains("name the address")
        );
        for node in order {
            hear(&mut cluster, NodeId(node), if node == 1 { &cut_off } else { &lost });
        }
        assert_eq!(records(&cluster.state), records(&lost));
        assert!(found(&cluster).contains("service web: it is newer"), "{}", found(&cluster));
        finish(&mut cluster, FinishRestore::default()).unwrap();
    }
}

#[test]
fn a_newer_service_gets_name_address_and_port_of_a_vm_that_it_has_replaced() {
    let mut cluster = Cluster::new(29);
    let mut single = web(1, NodeId(1), &["8080:80"]);
    let Command::CreateVm { name, .. } = &mut single else { panic!() };
    *name = "web".into();
    run(&mut cluster, [single, create(3, "c"), create(4, "d"), create(5, "e")]);
    let remove = [
        Command::DeleteVm { id: id(1), force: true, if_generation: None },
        Command::ForgetVm { id: id(1), epoch: 1 },
    ];
    let lost = lose(
        &mut cluster,
        remove.into_iter().chain([web(2, NodeId(1), &[]), service("default", "web", &["8080:80"])]),
    );
    assert_eq!(lost.service("default".into(), "web").unwrap().nic.host, 2);
    hear(&mut cluster, NodeId(1), &lost);
    finish(&mut cluster, FinishRestore { forget_missing: true, ..FinishRestore::default() }).unwrap();
    assert_eq!(records(&cluster.state), records(&lost));
}

#[test]
fn a_released_address_stays_released_and_a_removed_service_is_reported() {
    let mut cluster = meshed(2);
    let lan = pool("lan", "192.0.2.50", &[]);
    let backup = step(
        &mut cluster,
        [web(1, NodeId(1), &[]), service("default", "web", &[]), lan, address(Target::Vm("web1".into()))],
    );
    let release = AddressCommand::Release("default".into(), ADDRESS).into();
    let lost = step(&mut cluster, [release, ServiceChange::Delete.of("default".into(), "web")]);
    cluster.recover(&backup);
    hear(&mut cluster, NodeId(1), &lost);
    assert_eq!(cluster.state.addresses_in("default".into()).count(), 0);
    assert!(found(&cluster).contains("service web: a host of its VMs no longer"), "{}", found(&cluster));
}

#[test]
fn a_host_does_not_undo_what_users_did_to_a_service_and_the_operator_learns_what_was_dropped() {
    let mut cluster = Cluster::new(16);
    let lan = pool("lan", "192.0.2.50", &[]);
    let newer = [
        web(1, NodeId(1), &[]),
        service("default", "web", &["8080:80"]),
        lan,
        address(Target::Service("web".into())),
    ];
    let lost = lose(&mut cluster, newer);
    run(&mut cluster, [service("default", "web", &[]), ServiceChange::Delete.of("default".into(), "web")]);
    hear(&mut cluster, NodeId(1), &lost);
    assert_eq!(
        (cluster.state.services().count(), cluster.state.addresses_in("default".into()).count()),
        (0, 0)
    );
    for text in ["the address 10.88.0.3", "8080", "address 192.0.2.50: it led to the service \"web\""] {
        assert!(found(&cluster).contains(text), "{}", found(&cluster));
    }
}

#[test]
fn a_plan_has_limited_room_for_services_and_the_operator_learns_of_that() {
    let mut cluster = Cluster::new(16);
    let large = |number: u32| {
        let mut command = service("default", &format!("s{number}"), &[]);
        let Command::Service(it) = &mut command else { panic!() };
        let ServiceChange::Create(spec) = &mut it.change else { panic!() };
        spec.selector = [("app".into(), "web".into())].into();
        spec.labels = [("text".into(), "x".repeat(800 << 10))].into();
        command
    };
    let lost = lose(&mut cluster, [web(1, NodeId(1), &[]), large(1), large(2), large(3)]);
    hear(&mut cluster, NodeId(1), &lost);
    assert_eq!(cluster.state.services().count(), 2);
    assert!(found(&cluster).contains("had no room"), "{}", found(&cluster));
}

#[test]
fn an_address_that_has_moved_to_another_host_is_adopted_in_whichever_order_the_hosts_answer() {
    for order in [[1, 2], [2, 1]] {
        let mut cluster = meshed(2);
        let (lan, from) = (pool("lan", "192.0.2.50", &[]), Target::Vm("web1".into()));
        let backup =
            step(&mut cluster, [web(1, NodeId(1), &[]), web(2, NodeId(2), &[]), lan, address(from.clone())]);
        let moved = Claim { address: Some(ADDRESS), from: Some(from), ..for_vm("web2") };
        let lost = step(&mut cluster, [AddressCommand::Add(moved).into(), web(3, NodeId(1), &[])]);
        cluster.recover(&backup);
        for node in order {
            hear(&mut cluster, NodeId(node), &lost);
        }
        assert_eq!(records(&cluster.state), records(&lost));
    }
}

/// Creates a VM of the project `shop` on the second node.
fn in_shop(number: u128) -> Command {
    let mut command = web(number, NodeId(2), &[]);
    let Command::CreateVm { project, .. } = &mut command else { panic!() };
    *project = "shop".into();
    command
}

fn open_to(from: &str) -> Command {
    Command::Network(NetworkCommand::Allow { name: "default".into(), from: from.into(), allowed: true })
}

#[test]
fn a_host_without_vms_in_a_network_does_not_undo_a_permission_of_a_user() {
    let mut cluster = meshed(2);
    let backup = step(&mut cluster, [web(1, NodeId(1), &[]), network("blog")]);
    let lost =
        step(&mut cluster, [network("shop"), in_shop(2), open_to("shop/default"), web(3, NodeId(1), &[])]);
    cluster.recover(&backup);
    hear(&mut cluster, NodeId(1), &lost);
    run(&mut cluster, [open_to("blog/default")]);
    hear(&mut cluster, NodeId(2), &lost);
    assert!(cluster.state.network("default").unwrap().is_open_to("blog/default"));
    assert!(found(&cluster).contains("check who may reach it"), "{}", found(&cluster));
}

#[test]
fn pools_that_were_divided_or_renamed_are_adopted_in_whichever_order_the_hosts_answer() {
    let add = |vm: &str, pool: &str| -> Command {
        AddressCommand::Add(Claim { pool: Some(pool.into()), ..for_vm(vm) }).into()
    };
    for (order, rest) in [([1, 2], "lan"), ([2, 1], "lan"), ([1, 2], "renamed"), ([2, 1], "renamed")] {
        let mut cluster = meshed(2);
        let whole = pool("lan", "192.0.2.50-192.0.2.52", &[]);
        let backup = step(&mut cluster, [web(1, NodeId(1), &[]), web(2, NodeId(2), &[]), whole]);
        let parts = [
            AddressCommand::DeletePool("lan".into()).into(),
            pool(rest, "192.0.2.50 192.0.2.52", &[]),
            pool("other", "192.0.2.51", &[]),
        ];
        step(&mut cluster, parts);
        let lost = step(&mut cluster, [add("web2", "other"), add("web1", rest)]);
        cluster.recover(&backup);
        for node in order {
            hear(&mut cluster, NodeId(node), &lost);
        }
        assert_eq!(records(&cluster.state), records(&lost), "{order:?}");
    }
}

#[test]
fn a_host_that_was_cut_off_does_not_bring_back_an_address_whose_pool_excludes_its_project() {
    let mut cluster = meshed(2);
    let lan = |projects| pool("lan", "192.0.2.50-192.0.2.51", projects);
    let backup = step(&mut cluster, [web(1, NodeId(1), &[]), network("shop"), in_shop(2), lan(&[])]);
    let cut_off = step(&mut cluster, [address(Target::Vm("web1".into()))]);
    let claim = Claim { project: "shop".into(), address: "192.0.2.51".parse().ok(), ..for_vm("web2") };
    let release = AddressCommand::Release("default".into(), ADDRESS).into();
    let lost = step(&mut cluster, [release, lan(&["shop"]), AddressCommand::Add(claim).into()]);
    cluster.recover(&backup);
    hear(&mut cluster, NodeId(2), &lost);
    hear(&mut cluster, NodeId(1), &cut_off);
    assert_eq!(records(&cluster.state), records(&lost));
}

#[test]
fn a_permission_for_a_newer_network_is_adopted_in_whichever_order_the_hosts_answer() {
    for order in [[1, 2], [2, 1]] {
        let mut cluster = meshed(2);
        let backup = step(&mut cluster, [web(1, NodeId(1), &[])]);
        let lost = step(
            &mut cluster,
            [network("shop"), in_shop(2), open_to("shop/default"), web(3, NodeId(1), &[])],
        );
        cluster.recover(&backup);
        for node in order {
            hear(&mut cluster, NodeId(node), &lost);
        }
        assert!(cluster.state.network("default").unwrap().is_open_to("shop/default"), "{order:?}");
    }
}

#[test]
fn a_pool_with_other_ranges_is_adopted_with_its_addresses() {
    let mut cluster = meshed(2);
    let add = || address(Target::Vm("web1".into()));
    let backup = step(&mut cluster, [web(1, NodeId(1), &[]), pool("lan", "192.0.2.50", &[]), add()]);
    let release = AddressCommand::Release("default".into(), ADDRESS).into();
    let lost = step(&mut cluster, [release, pool("lan", "192.0.2.100", &[]), add()]);
    cluster.recover(&backup);
    hear(&mut cluster, NodeId(1), &lost);
    assert_eq!(records(&cluster.state), records(&lost));
}

#[test]
fn a_service_takes_the_port_of_a_vm_only_after_its_host_has_answered() {
    let mut cluster = meshed(2);
    let backup = step(&mut cluster, [web(1, NodeId(1), &["8080:80"])]);
    let lost = step(&mut cluster, [web(2, NodeId(1), &[])]);
    cluster.recover(&backup);
    let take = |state: &State| {
        let mut command = service("default", "web", &["8080:80"]);
        let Command::Service(it) = &mut command else { panic!() };
        it.vms.insert(id(1), VmPorts { generation: state.vm(id(1)).unwrap().generation, ports: Vec::new() });
        command
    };
    assert!(matches!(cluster.run(take(&cluster.state)), Err(crate::Refusal::Recovery(_))));
    hear(&mut cluster, NodeId(1), &lost);
    cluster.run(take(&cluster.state)).unwrap();
}

#[test]
fn the_operator_learns_of_a_vm_that_is_back_in_a_service() {
    let mut cluster = meshed(2);
    let backup =
        step(&mut cluster, [web(1, NodeId(1), &[]), web(2, NodeId(1), &[]), service("default", "web", &[])]);
    let vm = backup.vm(id(2)).unwrap();
    let update = VmUpdate {
        name: vm.name.clone(),
        spec: VmSpec { labels: [].into(), ..VmSpec::clone(&vm.spec) },
        attachments: vm.attachments.as_ref().clone(),
        renew_image: false,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    let lost =
        step(&mut cluster, [Command::UpdateVm { id: id(2), update: Box::new(update), if_generation: None }]);
    cluster.recover(&backup);
    hear(&mut cluster, NodeId(1), &lost);
    let found = found(&cluster);
    assert!(found.contains("web2: no service selected it") && !found.contains("web1"), "{found}");
}
