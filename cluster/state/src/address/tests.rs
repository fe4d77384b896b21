//! Tests who gets which address, and that a host gets it only after the one before.

use blixard_netd_api::Subnet;
use blixard_netd_api::routing::{Entry, HeldAddresses, Key, RoutingStatus};

use super::*;
use crate::mesh::tests::{behind_nat, join, member, meshed, report};
use crate::routing::Routing;
use crate::testing::{Cluster, create, id, network, service};
use crate::{Answer, Command, MemberCommand, NetworkCommand, NodeChange};

pub(crate) const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 50));

pub(crate) fn pool(name: &str, ranges: &str, projects: &[&str]) -> Command {
    let ranges = ranges.split(' ').map(|range| range.parse().unwrap()).collect();
    let projects = projects.iter().map(|&name| name.into()).collect();
    AddressCommand::PutPool(AddressPoolRecord { name: name.into(), ranges, projects }).into()
}

pub(crate) fn for_vm(name: &str) -> Claim {
    let target = Target::Vm(name.into());
    Claim { project: "default".into(), target, address: None, pool: None, ipv6: false, from: None }
}

fn for_service() -> Claim {
    Claim { target: Target::Service("web".into()), ..for_vm("") }
}

/// The address, or why it is refused.
fn add(cluster: &mut Cluster, claim: Claim) -> String {
    match cluster.run(AddressCommand::Add(claim).into()) {
        Ok(Answer::Address(record)) => record.address.to_string(),
        other => other.unwrap_err().to_string(),
    }
}

fn run(cluster: &mut Cluster, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        cluster.run(command).unwrap();
    }
}

/// Applies the steps that are due at once or after `waited`. Returns whether there were any.
fn take(cluster: &mut Cluster, mut steps: Vec<Step>, waited: Delay) -> bool {
    steps.retain(|step| [Delay::None, waited].contains(&step.delay));
    run(cluster, steps.iter().map(|step| step.command.clone().into()));
    !steps.is_empty()
}

/// Does the leader's work, and returns the node whose routing has the address, or 0.
fn lead(cluster: &mut Cluster, waited: Delay) -> u64 {
    let ends = (0..9).any(|_| {
        let steps = cluster.state.address_steps(cluster.now_ms);
        !take(cluster, steps, waited)
    });
    let has = |node: &NodeId| {
        Routing::of(&cluster.state, *node).entries().any(|it| matches!(it, Entry::Address(_)))
    };
    let nodes: Vec<NodeId> = (1..=3).map(NodeId).filter(has).collect();
    assert!(ends && nodes.len() <= 1);
    nodes.first().map_or(0, |node| node.0)
}

fn status(present: &[IpAddr]) -> RoutingStatus {
    let held = HeldAddresses { present: present.iter().copied().collect(), expire: true };
    RoutingStatus { addresses: Some(held), ..RoutingStatus::default() }
}

/// Lets a node report this status of the present routing, and then the leader work.
fn hear(cluster: &mut Cluster, node: NodeId, status: &RoutingStatus) -> u64 {
    let steps = cluster.state.address_reports(node, Some((cluster.state.revision(), status)));
    take(cluster, steps, Delay::None);
    lead(cluster, Delay::None)
}

/// A cluster whose first node holds the address of a service.
fn serving(nodes: u64) -> Cluster {
    let mut cluster = meshed(nodes);
    run(&mut cluster, [pool("lan", "192.0.2.50", &[]), service("default", "web", &[])]);
    add(&mut cluster, for_service());
    assert_eq!(lead(&mut cluster, Delay::None), 1);
    cluster
}

fn on_first(change: NodeChange) -> Command {
    Command::Node { node: NodeId(1), change }
}

#[test]
fn a_host_behind_nat_takes_no_address_of_a_service() {
    let mut cluster = meshed(2);
    run(&mut cluster, [member(MemberCommand::Announce { node: NodeId(1), facts: behind_nat(NodeId(1)) })]);
    report(&mut cluster, NodeId(1), Ok(1));
    assert!(cluster.state.is_in_mesh(NodeId(1)));
    run(&mut cluster, [pool("lan", "192.0.2.50", &[]), service("default", "web", &[])]);
    add(&mut cluster, for_service());
    assert_eq!(lead(&mut cluster, Delay::None), 2);
}

#[test]
fn ranges_have_three_forms() {
    let read = |text: &str| text.parse::<AddressRange>().map(|range| format!("{range} {}", range.hull()));
    assert_eq!(read("192.0.2.64/30").unwrap(), "192.0.2.64-192.0.2.67 192.0.2.64/30");
    assert_eq!(read("2001:db8::1 - 2001:db8::9").unwrap(), "2001:db8::1-2001:db8::9 2001:db8::1/124");
    assert_eq!(read("192.0.2.1").unwrap(), "192.0.2.1 192.0.2.1/32");
    for wrong in
        ["", "192.0.2.5/24", "192.0.2.0/33", "192.0.2.9-192.0.2.1", "192.0.2.1-fd00::", "::/0", "127.0.0.1"]
    {
        assert!(read(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn a_pool_overlaps_with_nothing_and_keeps_its_given_addresses() {
    let mut cluster = serving(2);
    let subnet = Subnet { gateway: "192.0.2.49".parse().unwrap(), prefix: 28 };
    let add_subnet = NetworkCommand::AddSubnet { name: "default".into(), subnet, if_full: false };
    for (command, reason) in [
        (pool("b", "10.88.3.0/24", &[]), "of the network"),
        (pool("b", "fd62:1::9", &[]), "of the network"),
        (pool("b", "10.47.200.1", &[]), "of the mesh"),
        (pool("b", "192.0.2.2", &[]), "of the node n2"),
        (pool("b", "192.0.2.48/28", &[]), "address pool \"lan\""),
        (pool("b", "192.0.2.64/28 192.0.2.70", &[]), "192.0.2.64-192.0.2.79"),
        (Command::Network(add_subnet), "address pool \"lan\""),
        (pool("lan", "192.0.2.51", &[]), "has the address"),
        (pool("lan", "192.0.2.50", &["shop"]), "has the address"),
        (AddressCommand::DeletePool("lan".into()).into(), "has the address"),
        (AddressCommand::Release("shop".into(), ADDRESS).into(), "does not have"),
    ] {
        let refusal = cluster.run(command).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn each_address_is_given_once_and_only_to_the_projects_of_its_pool() {
    let mut cluster = Cluster::new(16);
    run(&mut cluster, [create(1, "a"), create(2, "b"), network("shop"), service("shop", "web", &[])]);
    assert!(add(&mut cluster, for_vm("a")).contains("no pool of IPv4"));
    run(
        &mut cluster,
        [pool("lan", "2001:db8::1:0/112 192.0.2.50", &[]), pool("own", "192.0.2.60", &["shop"])],
    );
    let at = |address: &str, claim| Claim { address: address.parse().ok(), ..claim };
    let of_shop = Claim { project: "shop".into(), ..for_service() };
    let from = Some(Target::Vm("a".into()));
    for (claim, expected) in [
        (for_vm("a"), "192.0.2.50"),
        (for_vm("a"), "192.0.2.50"),
        (Claim { ipv6: true, ..for_vm("a") }, "2001:db8::1:0"),
        (at("2001:db8::1:5", for_vm("a")), "already"),
        (for_vm("b"), "no address is free in the pool lan"),
        (at("192.0.2.50", for_vm("b")), "belongs to the VM \"a\""),
        (at("192.0.2.60", for_vm("b")), "outside the pools for this request"),
        (Claim { pool: Some("own".into()), ..for_vm("b") }, "no address pool \"own\""),
        (at("192.0.2.50", Claim { from: from.clone(), ..of_shop.clone() }), "belongs to another project"),
        (of_shop, "192.0.2.60"),
        (at("192.0.2.50", Claim { from, ..for_vm("b") }), "192.0.2.50"),
    ] {
        let result = add(&mut cluster, claim);
        assert!(result.ends_with(expected), "{result}");
    }
}

#[test]
fn a_drained_node_must_confirm_the_routing_without_the_address_or_wait_for_its_lease() {
    for confirms in [true, false] {
        let mut cluster = serving(3);
        let before = cluster.state.revision();
        run(&mut cluster, [on_first(NodeChange::Drain { grace_ms: 1 })]);
        assert_eq!(
            [lead(&mut cluster, Delay::Lease), hear(&mut cluster, NodeId(1), &status(&[ADDRESS]))],
            [0, 0]
        );
        let outdated = cluster.state.address_reports(NodeId(1), Some((before, &status(&[]))));
        assert!(!take(&mut cluster, outdated.clone(), Delay::None));
        if confirms {
            assert_eq!(hear(&mut cluster, NodeId(1), &status(&[])), 2);
        }
        // After a confirmation this comes late, and must not concern the next holder.
        take(&mut cluster, outdated, Delay::Lease);
        assert_eq!(lead(&mut cluster, Delay::None), 2);
    }
}

#[test]
fn the_next_node_waits_until_the_lease_of_a_silent_or_removed_one_has_ended() {
    let mut cluster = serving(3);
    run(&mut cluster, [on_first(NodeChange::Suspect)]);
    assert_eq!(lead(&mut cluster, Delay::Lease), 1);
    cluster.lose(NodeId(1)).unwrap();
    assert_eq!(lead(&mut cluster, Delay::None), 2);
    assert!(Routing::of(&cluster.state, NodeId(2)).entries().any(|entry| matches!(entry, Entry::Service(_))));
    for forced in [on_first(NodeChange::ForceDown), member(MemberCommand::Remove { node: NodeId(1) })] {
        let mut cluster = serving(3);
        run(&mut cluster, [forced]);
        assert_eq!([Delay::None, Delay::Lease].map(|waited| lead(&mut cluster, waited)), [0, 2]);
    }
}

#[test]
fn the_address_of_a_single_node_moves_only_once_it_has_a_lifetime() {
    for (nodes, expires, next) in [(1, false, 0), (1, true, 2), (2, false, 0), (2, true, 3)] {
        let mut cluster = serving(nodes);
        run(&mut cluster, (2..=nodes).map(|node| member(MemberCommand::Remove { node: NodeId(node) })));
        let joined = join(&mut cluster);
        report(&mut cluster, joined, Ok(1));
        if expires {
            hear(&mut cluster, NodeId(1), &status(&[ADDRESS]));
        }
        cluster.lose(NodeId(1)).unwrap();
        assert_eq!(lead(&mut cluster, Delay::Lease), next);
    }
}

#[test]
fn a_restored_cluster_waits_for_hosts_that_have_got_the_address_since() {
    let mut cluster = serving(3);
    let backup = cluster.state.clone();
    cluster.recover(&backup);
    assert_eq!([hear(&mut cluster, NodeId(1), &status(&[])), lead(&mut cluster, Delay::Lease)], [0, 1]);
}

#[test]
fn a_service_tries_each_node_once_and_then_shows_the_problem() {
    let mut cluster = serving(2);
    let failed = RoutingStatus { problems: vec![(Key::Address(ADDRESS), "other LAN".into())], ..status(&[]) };
    assert_eq!([1, 1, 2, 2].map(|node| hear(&mut cluster, NodeId(node), &failed)), [0, 2, 2, 2]);
    let view = cluster.state.address_view(cluster.state.address_in("default".into(), ADDRESS).unwrap());
    assert_eq!(format!("{:?} {}", view.state, view.reason.unwrap()), "Failed other LAN");
    assert_eq!([lead(&mut cluster, Delay::Retry), hear(&mut cluster, NodeId(2), &status(&[]))], [0, 1]);
}

#[test]
fn an_address_waits_for_its_holder_after_a_release_and_after_the_replacement_of_its_vm() {
    let mut cluster = serving(2);
    let mut second = create(1, "a");
    if let Command::CreateVm { node, .. } = &mut second {
        *node = NodeId(2);
    }
    let gone = [AddressCommand::Release("default".into(), ADDRESS), AddressCommand::DeletePool("lan".into())];
    run(&mut cluster, gone.map(Command::from));
    run(&mut cluster, [second, pool("new", "192.0.2.50", &[])]);
    add(&mut cluster, for_vm("a"));
    run(&mut cluster, [AddressCommand::Grant(ADDRESS, NodeId(2)).into()]);
    assert_eq!([lead(&mut cluster, Delay::Lease), hear(&mut cluster, NodeId(1), &status(&[]))], [0, 2]);
    let remove = Command::DeleteVm { id: id(1), force: true, if_generation: None };
    run(&mut cluster, [remove, Command::ForgetVm { id: id(1), epoch: 1 }, create(2, "a")]);
    assert_eq!([lead(&mut cluster, Delay::Lease), hear(&mut cluster, NodeId(2), &status(&[]))], [0, 1]);
}
