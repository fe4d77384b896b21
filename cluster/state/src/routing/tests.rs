//! Tests which entries a host gets, and that differences lead to the same entries as the whole state.

use blixard_api::attachments::Port;
use blixard_api::port_scope::PortScope;
use blixard_api::service::{ServiceConfig, UpdateService};
use blixard_api::vm::Phase;
use proptest::prelude::*;

use super::*;
use crate::mesh::tests::{facts, join, member, meshed, report, settings};
use crate::mesh::{MeshCommand, MeshRecord};
use crate::moves::{MoveCommand, MoveFailure, NewMove, Subject};
use crate::service::ServiceChange;
use crate::testing::{Cluster, create, id, move_id, network};
use crate::{Command, MemberCommand, NetworkCommand, NodeChange, NodePolicy, Observed, VmChange};

const PROJECTS: [&str; 3] = ["a", "b", "c"];

fn with_projects(nodes: u64) -> Cluster {
    let mut cluster = meshed(nodes);
    for project in PROJECTS {
        cluster.run(network(project)).unwrap();
    }
    cluster
}

fn port(host: u16) -> Port {
    Port { host, scope: Some(PortScope::Cluster), .."80".parse().unwrap() }
}

fn vm(number: u128, of: &str, on: NodeId, published: Option<u16>) -> Command {
    let mut command = create(number, &format!("v{number}"));
    if let Command::CreateVm { project, node, attachments, spec, .. } = &mut command {
        (*project, *node) = (of.into(), on);
        attachments.ports.extend(published.map(port));
        spec.labels.insert("app".into(), "web".into());
    }
    command
}

fn service(project: &str, name: &str, published: Option<u16>) -> Command {
    let (selector, ports) = ([("app".into(), "web".into())].into(), Vec::from_iter(published.map(port)));
    ServiceChange::Create(ServiceConfig { selector, ports, ..ServiceConfig::default() })
        .of(project.into(), name)
}

fn allow(from: &str, to: &str, allowed: bool) -> Command {
    Command::Network(NetworkCommand::Allow {
        name: format!("{to}/default"),
        from: format!("{from}/default"),
        allowed,
    })
}

/// The entries of a host in short, without the IPv6 routes.
fn shown(cluster: &Cluster, node: NodeId) -> String {
    let word = |entry: &Entry| match entry {
        Entry::Network(network) => Some(network.name.split('-').next()?.to_owned()),
        Entry::Route(route) if route.address.is_ipv4() => Some(format!("{}@{}", route.address, route.peer)),
        Entry::Port(remote) => Some(format!(":{}", remote.port.host)),
        Entry::Service(service) => Some(format!("service={}", service.address)),
        _ => None,
    };
    Routing::of(&cluster.state, node).entries().filter_map(word).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_host_has_routes_to_its_own_networks_to_linked_ones_and_to_published_ports() {
    let mut cluster = with_projects(3);
    for command in [
        vm(1, "a", NodeId(1), None),
        vm(2, "a", NodeId(2), None),
        vm(3, "b", NodeId(3), None),
        vm(4, "c", NodeId(2), None),
    ] {
        cluster.run(command).unwrap();
    }
    assert_eq!([shown(&cluster, NodeId(1)), shown(&cluster, NodeId(3))], ["a 10.64.97.3@2", "b"]);
    cluster.run(allow("a", "b", true)).unwrap();
    assert_eq!(shown(&cluster, NodeId(1)), "a b 10.64.97.3@2 10.64.98.2@3");
    assert_eq!(shown(&cluster, NodeId(3)), "a b 10.64.97.2@1 10.64.97.3@2");
    cluster.run(allow("a", "b", false)).unwrap();
    cluster.run(vm(5, "c", NodeId(2), Some(8080))).unwrap();
    assert_eq!(shown(&cluster, NodeId(3)), "b c 10.64.99.3@2 :8080");
}

#[test]
fn a_service_is_on_the_hosts_of_its_callers_and_on_all_if_it_is_published() {
    let mut cluster = with_projects(3);
    for command in [
        vm(1, "a", NodeId(1), None),
        vm(2, "b", NodeId(2), None),
        allow("b", "a", true),
        service("a", "web", None),
    ] {
        cluster.run(command).unwrap();
    }
    assert_eq!(
        [shown(&cluster, NodeId(2)), shown(&cluster, NodeId(3))],
        ["a b 10.64.97.2@1 service=10.64.97.3", ""]
    );
    cluster.run(service("a", "open", Some(8080))).unwrap();
    assert_eq!(shown(&cluster, NodeId(3)), "a 10.64.97.2@1 service=10.64.97.4");

    let mut single = with_projects(1);
    for command in [vm(1, "b", NodeId(1), None), allow("b", "a", true)] {
        single.run(command).unwrap();
    }
    assert_eq!(shown(&single, NodeId(1)), "");
    single.run(service("a", "web", None)).unwrap();
    assert_eq!(shown(&single, NodeId(1)), "a b service=10.64.97.2");
}

#[test]
fn a_service_that_prefers_zones_uses_other_zones_only_while_its_own_has_no_fit_vm() {
    let (mut cluster, mut follower) = (with_projects(4), Follower::new(NodeId(1)));
    let zone = |node, zone: &str| {
        let policy = NodePolicy { labels: [("zone".into(), zone.into())].into(), ..NodePolicy::default() };
        Command::Node { node, change: NodeChange::Policy(Box::new(policy)) }
    };
    let runs = |number, node| {
        let observed = Box::new(Observed { phase: Phase::Running, ..Observed::nothing(1) });
        Command::RecordReport { id: id(number), node, epoch: 1, observed }
    };
    let prefer = |prefers| {
        let update = UpdateService { prefer_zone: Some(prefers), ..UpdateService::default() };
        ServiceChange::Update(update).of("a".into(), "web")
    };
    for (node, name) in [(1, "x"), (2, "x"), (3, "y"), (4, "y")] {
        cluster.run(zone(NodeId(node), name)).unwrap();
    }
    for (number, node) in [(2, 2), (3, 3), (4, 4)] {
        cluster.run(vm(number, "a", NodeId(node), None)).unwrap();
        cluster.run(runs(number, NodeId(node))).unwrap();
    }
    // The nodes that get new connections from node 1, and those that only keep theirs.
    let mut after = |command: Command| {
        cluster.run(command).unwrap();
        let changed = cluster.state.take_changed();
        follower.follow(&cluster.state, &changed);
        let spec = cluster.state.service_spec(cluster.state.service("a".into(), "web").unwrap(), NodeId(1));
        [spec.backends, spec.draining].map(|addresses| {
            let vms =
                cluster.state.vms().filter(|vm| vm.nics().any(|nic| addresses.contains(&nic.v6.into())));
            vms.map(|vm| vm.node.to_string()).collect::<String>()
        })
    };
    assert_eq!(after(service("a", "web", Some(8080))), ["2", "34"]);
    assert_eq!(after(prefer(false)), ["234", ""]);
    assert_eq!(after(prefer(true)), ["2", "34"]);
    assert_eq!(after(Command::Node { node: NodeId(2), change: NodeChange::Suspect }), ["34", ""]);
    assert_eq!(after(Command::Node { node: NodeId(2), change: NodeChange::Clear }), ["2", "34"]);
    assert_eq!(after(zone(NodeId(3), "x")), ["23", "4"]);
    assert_eq!(after(zone(NodeId(1), "y")), ["4", "23"]);
    assert_eq!(after(zone(NodeId(1), "z")), ["234", ""]);
    assert_eq!(after(zone(NodeId(2), "z")), ["2", "34"]);
    assert_eq!(after(prefer(false)), ["234", ""]);
}

#[test]
fn above_64_nodes_those_with_the_label_or_else_the_oldest_take_ports_for_others() {
    let (mut cluster, mut follower) = (with_projects(3), Follower::new(NodeId(2)));
    cluster.run(vm(1, "a", NodeId(1), Some(8080))).unwrap();
    while join(&mut cluster) < NodeId(65) {}
    report(&mut cluster, NodeId(64), Ok(1));
    report(&mut cluster, NodeId(65), Ok(1));
    let mut have_port = |cluster: &mut Cluster| {
        let changed = cluster.state.take_changed();
        follower.follow(&cluster.state, &changed);
        [2, 64, 65].map(|node| shown(cluster, NodeId(node)).contains(":8080"))
    };
    assert_eq!(have_port(&mut cluster), [true, true, false]);
    let policy = NodePolicy { labels: [("edge".into(), "true".into())].into(), ..NodePolicy::default() };
    cluster.run(Command::Node { node: NodeId(2), change: NodeChange::Policy(Box::new(policy)) }).unwrap();
    assert_eq!(have_port(&mut cluster), [true, false, false]);
    cluster.run(member(MemberCommand::Remove { node: NodeId(3) })).unwrap();
    assert_eq!(have_port(&mut cluster), [true; 3]);
}

#[test]
fn the_target_of_a_live_move_has_the_routes_in_advance_and_the_source_keeps_them() {
    let (mut cluster, mut followers) = (with_projects(3), [1, 2, 3].map(NodeId).map(Follower::new));
    for node in (1..=3).map(NodeId) {
        cluster
            .run(Command::Node { node, change: NodeChange::Mobility { has_moves: true, cpu: None } })
            .unwrap();
    }
    for command in [vm(1, "a", NodeId(1), Some(8080)), vm(2, "a", NodeId(3), None)] {
        cluster.run(command).unwrap();
    }
    let (start, epoch) = cluster.state.vm(id(1)).map(|vm| (vm.start, vm.epoch)).unwrap();
    let running =
        Observed { phase: Phase::Running, guest_ready: true, can_migrate: true, ..Observed::nothing(start) };
    let mut after = |command: Command| {
        cluster.run(command).unwrap();
        let changed = cluster.state.take_changed();
        followers.iter_mut().for_each(|follower| _ = follower.follow(&cluster.state, &changed));
        [1, 2].map(|node| shown(&cluster, NodeId(node)))
    };
    let before =
        after(Command::RecordReport { id: id(1), node: NodeId(1), epoch, observed: Box::new(running) });
    assert_eq!(before, ["a 10.64.97.3@3", "a 10.64.97.2@1 :8080"]);
    let begin = |number| {
        MoveCommand::Begin(NewMove::new(move_id(number), "a".into(), Subject::Vm(id(1)), NodeId(2))).into()
    };
    let copying = ["a 10.64.97.3@3 :8080", "a 10.64.97.2@1 10.64.97.3@3 :8080"];
    assert_eq!(after(begin(10)), copying);
    let fail =
        MoveCommand::Fail { id: move_id(10), reason: "cancelled".into(), kind: MoveFailure::Cancelled };
    assert_eq!(after(fail.into()), before);

    assert_eq!(after(begin(11)), copying);
    let (id, source) = (move_id(11), "a 10.64.97.2@2 10.64.97.3@3 :8080");
    assert_eq!(after(MoveCommand::HandOver { id }.into()), [source, "a 10.64.97.3@3 :8080"]);
    after(MoveCommand::Arrived { id }.into());
    assert_eq!(after(MoveCommand::Cleaned { id }.into()), [source, "a 10.64.97.3@3"]);
}

/// A routing, and the entries that netd gets from its differences.
struct Follower(Routing, BTreeMap<Key, Entry>);

impl Follower {
    fn new(node: NodeId) -> Self {
        Self(Routing::new(node), BTreeMap::new())
    }

    /// Compares the result with the whole routing. Returns the numbers of derived parts and of sent entries.
    fn follow(&mut self, state: &State, changed: &BTreeSet<RecordKey>) -> (usize, usize) {
        let difference =
            self.0.update(state, Some(changed.iter().filter(|key| concerns(key)).cloned().collect()));
        for key in &difference.remove {
            self.1.remove(key).unwrap();
        }
        for entry in &difference.put {
            assert_ne!(self.1.insert(entry.key(), entry.clone()).as_ref(), Some(entry));
        }
        let whole = Routing::of(state, self.0.node);
        assert_eq!(Vec::from_iter(self.1.values()), Vec::from_iter(whole.entries()));
        assert_eq!(self.0.needs, whole.needs);
        (difference.derived, difference.put.len() + difference.remove.len())
    }
}

#[test]
fn the_work_for_a_new_vm_does_not_depend_on_the_number_of_vms() {
    let (mut cluster, mut follower) = (meshed(2), Follower::new(NodeId(1)));
    let mut add = |number, node| {
        cluster.run(vm(number, "default", node, None)).unwrap();
        let changed = cluster.state.take_changed();
        follower.follow(&cluster.state, &changed)
    };
    add(1, NodeId(1));
    let first = [add(2, NodeId(1)), add(3, NodeId(2))];
    assert_eq!(first.map(|(_, sent)| sent), [0, 2]);
    for number in 2..30 {
        assert_eq!([add(2 * number, NodeId(1)), add(2 * number + 1, NodeId(2))], first);
    }
}

/// Applies a change that follows from these numbers. Many are refused.
fn change(cluster: &mut Cluster, kind: u8, node: NodeId, number: u8) {
    let (project, other) = (PROJECTS[usize::from(number % 3)], PROJECTS[usize::from(number / 3 % 3)]);
    let (flag, slot) = (number < 160, u128::from(number % 8));
    let (id, epoch) = (id(slot), cluster.state.vm(id(slot)).map_or(1, |vm| vm.epoch));
    let published = flag.then_some(8000 + u16::from(number % 5));
    let commands = match kind {
        0..=5 => vec![vm(slot, project, node, published)],
        6 | 7 => {
            vec![Command::DeleteVm { id, force: true, if_generation: None }, Command::ForgetVm { id, epoch }]
        }
        8 | 9 => vec![allow(project, other, flag)],
        10 => vec![
            Command::Network(NetworkCommand::Delete { name: format!("{project}/default") }),
            network(project),
        ],
        11 => {
            vec![Command::Node { node, change: if flag { NodeChange::Clear } else { NodeChange::Suspect } }]
        }
        12 => {
            let from = cluster.state.vm(id).map_or(node, |vm| vm.node);
            vec![
                Command::Node { node: from, change: NodeChange::ForceDown },
                Command::Vm { id, epoch, change: VmChange::Place { node } },
                Command::Node { node: from, change: NodeChange::Clear },
            ]
        }
        13 => vec![member(MemberCommand::Announce { node, facts: facts(node, number) })],
        14 => vec![Command::Mesh(MeshCommand::Isolation { node, reason: (!flag).then(String::new) })],
        15 if !flag => vec![member(MemberCommand::Remove { node })],
        15 => {
            join(cluster);
            return;
        }
        16 => {
            let from = cluster.state.mesh().map(|mesh| **mesh);
            vec![Command::Mesh(MeshCommand::Configure {
                from,
                to: MeshRecord { encrypted: flag, ..settings() },
            })]
        }
        17 => vec![service(project, other, None)],
        18 => vec![service(project, other, published)],
        19 => vec![ServiceChange::Delete.of(project.into(), other)],
        20..=23 => {
            let (node, start) = cluster.state.vm(id).map_or((node, 1), |vm| (vm.node, vm.start));
            let observed = Box::new(Observed { phase: Phase::Running, ..Observed::nothing(start) });
            vec![Command::RecordReport { id, node, epoch, observed }]
        }
        _ => {
            report(cluster, node, if flag { Ok(number) } else { Err("broken") });
            return;
        }
    };
    for command in commands {
        cluster.run(command).ok();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn differences_lead_to_the_routing_of_the_whole_state(
        batches in prop::collection::vec(prop::collection::vec((0..27_u8, 1..=4_u64, any::<u8>()), 1..4), 40),
    ) {
        let (mut cluster, mut followers) = (with_projects(3), [1, 2, 4].map(NodeId).map(Follower::new));
        for batch in batches {
            for (kind, node, number) in batch {
                change(&mut cluster, kind, NodeId(node), number);
            }
            let changed = cluster.state.take_changed();
            for follower in &mut followers {
                follower.follow(&cluster.state, &changed);
            }
        }
    }
}
