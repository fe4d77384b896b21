//! Networks of projects, and addresses in them.

use blixard_api::VmId;
use blixard_netd_api::Subnet;

use super::*;
use crate::testing::{Cluster, create, id, network};
use crate::{Answer, Command, VmRecord, invariants};

fn subnet(text: &str) -> Subnet {
    let (gateway, prefix) = text.split_once('/').unwrap();
    Subnet { gateway: gateway.parse().unwrap(), prefix: prefix.parse().unwrap() }
}

fn command(name: &str, v4: &str, v6: &str) -> Command {
    Command::Network(NetworkCommand::Create {
        name: name.into(),
        v4: subnet(v4),
        v6: subnet(v6),
        ipv4_names_only: false,
        ip_range: None,
        labels: Default::default(),
        annotations: Default::default(),
        grows: false,
        internal: false,
    })
}

fn allow(name: &str, from: &str, allowed: bool) -> Command {
    Command::Network(NetworkCommand::Allow { name: name.into(), from: from.into(), allowed })
}

fn delete(name: &str) -> Command {
    Command::Network(NetworkCommand::Delete { name: name.into() })
}

/// Creates a VM of a project in one of its networks.
fn create_in(number: u128, project: &str, network: Option<&str>) -> Command {
    let mut command = create(number, &format!("v{number}"));
    if let Command::CreateVm { project: own, spec, .. } = &mut command {
        *own = project.into();
        spec.network = network.map(str::to_owned);
    }
    command
}

fn create_at(number: u128, address: &str) -> Command {
    let mut command = create(number, &format!("v{number}"));
    if let Command::CreateVm { attachments, .. } = &mut command {
        attachments.address = Some(address.parse().unwrap());
    }
    command
}

fn nic(vm: &VmRecord) -> (&str, String) {
    let nic = vm.nic.as_ref().unwrap();
    (&nic.network, nic.v4.to_string())
}

#[test]
fn each_project_has_its_own_network_and_the_default_project_the_common_one() {
    let mut cluster = Cluster::new(16);
    let refused = cluster.run(create_in(1, "shop", None)).unwrap_err();
    assert_eq!(refused, Refusal::NoNetwork("shop/default".into()), "the proposer creates it first");
    cluster.run(command("shop/default", "10.64.0.1/20", "fd01::1/64")).unwrap();
    cluster.run(command("shop/db", "10.64.16.1/20", "fd02::1/64")).unwrap();
    let vm = cluster.vm(create_in(1, "shop", None));
    assert_eq!(nic(&vm), ("shop/default", "10.64.0.2".into()));
    assert_eq!(nic(&cluster.vm(create_in(2, "shop", Some("default")))).0, "shop/default");
    assert_eq!(nic(&cluster.vm(create_in(3, "shop", Some("db")))).0, "shop/db");
    assert_eq!(nic(&cluster.vm(create_in(4, "default", None))).0, "default");
    assert!(cluster.run(create_in(5, "default", Some("db"))).is_err(), "the network of another project");
    assert_eq!(
        cluster.state.networks_of("shop".into()).map(NetworkRecord::own_name).collect::<Vec<_>>(),
        ["db", "default"]
    );
}

#[test]
fn a_vm_from_before_its_project_had_a_network_stays_in_the_common_one() {
    let mut cluster = Cluster::at_level(16, 8);
    let vm = cluster.vm(create_in(1, "shop", None));
    assert_eq!(nic(&vm).0, "default");
    crate::upgrade::convert(&mut cluster.state);
    cluster.run(network("shop")).unwrap();
    assert_eq!(nic(cluster.state.vm(id(1)).unwrap()).0, "default");
    assert_eq!(nic(&cluster.vm(create_in(2, "shop", None))).0, "shop/default");
}

#[test]
fn networks_never_overlap_and_a_repeated_request_finds_its_network() {
    let mut cluster = Cluster::new(16);
    let made = cluster.run(command("shop/default", "10.64.0.1/20", "fd01::1/64")).unwrap();
    assert_eq!(cluster.run(command("shop/default", "10.64.0.1/20", "fd01::1/64")).unwrap(), made);
    for (name, v4, v6, reason) in [
        ("shop/default", "10.65.0.1/20", "fd02::1/64", "there is a network \"default\" already"),
        (
            "a",
            "10.64.15.1/24",
            "fd02::1/64",
            "10.64.15.0/24 overlaps with 10.64.0.0/20 of the network \"shop/default\"",
        ),
        ("a", "10.0.0.1/8", "fd02::1/64", "10.0.0.0/8 overlaps"),
        ("a", "10.65.0.1/20", "fd01::7/64", "fd01::/64 overlaps"),
        ("a", "10.65.0.1/31", "fd02::1/64", "the prefix must have"),
        ("a", "10.65.0.0/24", "fd02::1/64", "not the address of a host"),
        ("a", "10.65.0.255/24", "fd02::1/64", "not the address of a host"),
    ] {
        let refused = cluster.run(command(name, v4, v6)).unwrap_err().to_string();
        assert!(refused.contains(reason), "{name} {v4}: {refused}");
    }
    assert_eq!(cluster.state.networks().count(), 2);
}

#[test]
fn only_a_network_without_vms_can_be_removed_and_a_later_one_with_its_name_has_no_access() {
    let mut cluster = Cluster::new(16);
    cluster.run(network("shop")).unwrap();
    cluster.run(allow("default", "shop/default", true)).unwrap();
    cluster.run(create_in(1, "shop", None)).unwrap();
    let refused = cluster.run(delete("shop/default")).unwrap_err();
    assert_eq!(refused.to_string(), "in use by v1");
    cluster.run(Command::DeleteVm { id: id(1), force: true, if_generation: None }).unwrap();
    assert!(cluster.run(delete("shop/default")).is_err(), "the VM may still run");
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    cluster.run(delete("shop/default")).unwrap();
    assert!(cluster.state.network("default").unwrap().allowed.is_empty());
    assert_eq!(cluster.run(delete("default")).unwrap_err(), NetworkRefusal::IsDefault.into());
}

#[test]
fn a_node_gets_the_networks_of_its_vms_and_those_that_may_reach_them() {
    let mut cluster = Cluster::with_nodes(16, 2);
    for project in ["a", "b", "c"] {
        cluster.run(network(project)).unwrap();
    }
    let needs = |cluster: &Cluster, node| -> Vec<String> {
        cluster.state.networks_on(node).into_iter().map(|network| network.name.clone()).collect()
    };
    assert!(needs(&cluster, NodeId(1)).is_empty());
    cluster.run(create_in(1, "a", None)).unwrap();
    assert_eq!(needs(&cluster, NodeId(1)), ["a/default"]);
    let plan = |cluster: &Cluster, node| cluster.state.node(node).unwrap().plan_generation;
    let before = (plan(&cluster, NodeId(1)), plan(&cluster, NodeId(2)));
    cluster.run(allow("a/default", "b/default", true)).unwrap();
    assert_eq!(needs(&cluster, NodeId(1)), ["a/default", "b/default"]);
    assert!(plan(&cluster, NodeId(1)) > before.0 && plan(&cluster, NodeId(2)) == before.1);
    let after = plan(&cluster, NodeId(1));
    cluster.run(allow("a/default", "b/default", true)).unwrap();
    assert_eq!(plan(&cluster, NodeId(1)), after, "nothing has changed");
    cluster.run(delete("b/default")).unwrap();
    assert!(plan(&cluster, NodeId(1)) > after);
    assert_eq!(needs(&cluster, NodeId(1)), ["a/default"]);
    assert!(cluster.run(allow("a/default", "nowhere", true)).is_err());
}

#[test]
fn a_network_can_allow_a_limited_number_of_others() {
    let mut cluster = Cluster::new(16);
    let mut allowed = 0;
    for number in 0..=ALLOWED_MAX {
        let name = format!("p{number}/n");
        cluster
            .run(command(&name, &format!("10.64.{number}.1/24"), &format!("fd01:{number}::1/64")))
            .unwrap();
        allowed += usize::from(cluster.run(allow("default", &name, true)).is_ok());
    }
    assert_eq!(allowed, ALLOWED_MAX);
}

#[test]
fn vm_ids_that_would_give_two_nics_the_same_name_are_refused() {
    let similar = VmId::from_parts(1_795_000_000_001, (1 << 60) | 1);
    let nic = |id| blixard_netd_api::NicId::new(id, 0);
    assert_eq!(nic(similar), nic(id(1)));
    let mut cluster = Cluster::new(16);
    cluster.run(create(1, "a")).unwrap();
    let mut other = create(2, "b");
    if let Command::CreateVm { id, .. } = &mut other {
        *id = similar;
    }
    assert_eq!(cluster.run(other), Err(Refusal::IdTaken(similar)));
}

#[test]
fn the_name_of_a_nic_stays_taken_until_all_vms_that_share_it_are_gone() {
    let mut cluster = Cluster::new(16);
    let similar = |number: u128| id((number << 60) | 1);
    let create = |number, name| {
        let mut command = create(1, name);
        if let Command::CreateVm { id, .. } = &mut command {
            *id = similar(number);
        }
        command
    };
    let first = cluster.vm(create(0, "a"));
    cluster.state.replace_vm(crate::VmRecord { id: similar(1), name: "b".into(), nic: None, ..first });
    cluster.run(Command::DeleteVm { id: similar(1), force: true, if_generation: None }).unwrap();
    cluster.run(Command::ForgetVm { id: similar(1), epoch: 1 }).unwrap();
    assert_eq!(cluster.run(create(2, "c")), Err(Refusal::IdTaken(similar(2))));
}

#[test]
fn a_vm_gets_the_requested_address_unless_it_is_taken_or_outside_the_subnet() {
    let mut cluster = Cluster::new(24);
    assert_eq!(nic(&cluster.vm(create_at(1, "10.88.0.3"))).1, "10.88.0.3");
    assert_eq!(nic(&cluster.vm(create(2, "two"))).1, "10.88.0.2");
    assert_eq!(nic(&cluster.vm(create(3, "three"))).1, "10.88.0.4", "the taken address is left out");
    let refused =
        |cluster: &mut Cluster, address| cluster.run(create_at(9, address)).unwrap_err().to_string();
    assert_eq!(refused(&mut cluster, "10.88.0.2"), "the address 10.88.0.2 belongs to the VM \"two\"");
    for outside in ["10.88.0.0", "10.88.0.1", "10.88.0.255", "10.88.1.2", "fd62:1::9"] {
        let text = refused(&mut cluster, outside);
        assert!(text.ends_with("\"default\": they have 10.88.0.2 to 10.88.0.254"), "{outside}: {text}");
    }
}

#[test]
fn a_fork_is_in_the_network_of_its_parent_with_its_own_address_and_no_ports() {
    let mut cluster = Cluster::at_level(16, 8);
    cluster.run(create_in(1, "shop", None)).unwrap();
    crate::upgrade::convert(&mut cluster.state);
    let mut fixed = create_at(2, "10.88.0.9");
    if let Command::CreateVm { attachments, .. } = &mut fixed {
        attachments.ports = vec!["8080:80".parse().unwrap()];
    }
    cluster.run(fixed).unwrap();
    for (number, project, of) in [(11, "shop", 1), (12, "default", 2)] {
        let mut observed = crate::Observed::nothing(1);
        (observed.phase, observed.guest_ready) = (blixard_api::vm::Phase::Running, true);
        let report =
            Command::RecordReport { id: id(of), node: NodeId(1), epoch: 1, observed: Box::new(observed) };
        cluster.run(report).unwrap();
        let fork = fork(id(number), project, id(of));
        let fork = cluster.vm(fork);
        assert_eq!(nic(&fork).0, "default", "where the peers of its parent are");
        assert_ne!(nic(&fork).1, nic(cluster.state.vm(id(of)).unwrap()).1);
        assert!(fork.attachments.ports.is_empty() && fork.attachments.address.is_none());
    }
}

fn fork(id: VmId, project: &str, of: VmId) -> Command {
    let name = format!("fork-{}", id.to_string().to_lowercase());
    Command::ForkVm { id, project: project.into(), name, of, with: id, suspended: false, own: Box::default() }
}

#[test]
fn the_short_name_of_a_network_is_unique_and_readable() {
    for (name, revision, short) in [
        ("shop/default", 1, "shop-1"),
        ("shop/db", 36, "db-10"),
        ("web", 35, "web-z"),
        ("a-long-project/default", 1_000_000, "a-long-lfls"),
        ("42/default", 5, "n5"),
        ("4-you/default", 5, "you-5"),
        ("x/default", 36_u64.pow(10), "n10000000000"),
    ] {
        let made = short_name(name, revision);
        assert_eq!(made, short);
        assert!(blixard_netd_api::spec::validate_network_name(&made).is_ok(), "{made}");
    }
}

#[test]
fn the_invariants_hold_for_networks_and_detect_overlaps() {
    let mut cluster = Cluster::new(16);
    cluster.run(network("a")).unwrap();
    assert_eq!(invariants::broken(&cluster.state), [""; 0]);
    let Answer::Network(made) = cluster.run(network("b")).unwrap() else { panic!() };
    let wrong = NetworkRecord { v4: subnet("10.88.3.1/24"), ..made.as_ref().clone() };
    cluster.state.networks.put(wrong);
    assert_eq!(invariants::broken(&cluster.state), ["no two networks share an address"]);
}

fn add_subnet(name: &str, text: &str, if_full: bool) -> Command {
    Command::Network(NetworkCommand::AddSubnet { name: name.into(), subnet: subnet(text), if_full })
}

#[test]
fn a_further_subnet_has_its_own_gateway_and_leaves_other_vms_alone() {
    let mut cluster = Cluster::new(30);
    cluster.run(add_subnet("default", "10.1.0.1/24", true)).unwrap();
    cluster.vm(create(1, "a"));
    assert_eq!(cluster.run(create(2, "b")), Err(Refusal::NetworkFull("default".into())));
    let plan = |cluster: &Cluster| crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap();
    let before = plan(&cluster);
    for _ in 0..2 {
        cluster.run(add_subnet("default", "10.2.0.6/29", false)).unwrap();
    }
    assert!(plan(&cluster).vms == before.vms && plan(&cluster).generation > before.generation);
    for wrong in ["10.88.0.1/24", "10.2.0.1/30", "10.3.0.7/29", "11.0.0.1/8", "fd03::1/64"] {
        assert!(cluster.run(add_subnet("default", wrong, false)).is_err(), "{wrong}");
    }
    assert!(cluster.run(command("other", "10.2.0.1/24", "fd02::1/64")).is_err());
    cluster.vm(create_at(2, "10.2.0.2"));
    let given = [3, 4, 5, 6].map(|number| nic(&cluster.vm(create_in(number, "default", None))).1);
    assert_eq!(given, ["10.2.0.1", "10.2.0.3", "10.2.0.4", "10.2.0.5"]);
    assert!(cluster.state.is_full(cluster.state.network("default").unwrap()));
    let planned = plan(&cluster).vms[1].nic.clone().unwrap();
    assert_eq!(
        format!("{:?} {:?}", planned.spec.addresses, planned.gateways),
        "[10.2.0.2, fd62:1::6] [10.2.0.6, fd62:1::1]"
    );
}

#[test]
fn only_the_network_with_the_default_route_of_a_vm_can_have_further_subnets() {
    let mut cluster = Cluster::new(24);
    cluster.run(command("back", "10.64.0.1/24", "fd01::1/64")).unwrap();
    let in_both = |number, first, second| {
        let mut command = create_in(number, "default", Some(first));
        if let Command::CreateVm { attachments, .. } = &mut command {
            attachments.more_nics = vec![blixard_api::nic::Nic::of(second)];
        }
        command
    };
    cluster.vm(in_both(1, "default", "back"));
    cluster.run(add_subnet("default", "10.1.0.1/24", false)).unwrap();
    let close =
        NetworkCommand::Update { name: "default".into(), ipv4_names_only: None, internal: Some(true) };
    for wrong in
        [add_subnet("back", "10.2.0.1/24", false), in_both(2, "back", "default"), Command::Network(close)]
    {
        assert!(cluster.run(wrong).unwrap_err().to_string().contains("would reach only one subnet"));
    }
}
