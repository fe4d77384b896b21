//! Tests which plan a lease requires, which VMs have a volume, and which nodes are given up.

use blixard_api::VmId;
use blixard_api::vm::Phase;

use super::*;
use crate::plan::plan_for;
use crate::testing::{Cluster, create, id, image};
use crate::{AgentTrouble, Capacity, Command, Departure, NodeChange, Observed, VmChange};

fn cluster(nodes: u64) -> Cluster {
    let mut cluster = Cluster::with_nodes(16, nodes);
    for node in (1..=nodes).map(NodeId) {
        cluster.run(crate::testing::tell(node)).unwrap();
        cluster.run(Command::Node { node, change: NodeChange::Leased(true) }).unwrap();
    }
    cluster
}

fn change(epoch: u64, change: VmChange) -> Command {
    Command::Vm { id: id(1), epoch, change }
}

fn report(node: NodeId, epoch: u64, start: u64, phase: Phase) -> Command {
    let observed = Box::new(Observed { phase, ..Observed::nothing(start) });
    Command::RecordReport { id: id(1), node, epoch, observed }
}

fn delete() -> Command {
    Command::DeleteVm { id: id(1), force: true, if_generation: None }
}

/// The plan that a lease of node 1 requires, and the newest plan.
fn lease(cluster: &Cluster) -> (u64, u64) {
    let node = cluster.state.node(NodeId(1)).unwrap();
    (node.lease_from(), node.plan_generation)
}

fn has_volume(cluster: &Cluster, node: NodeId) -> bool {
    plan_for(&cluster.state, node).unwrap().vms.first().unwrap().has_volume
}

#[test]
fn a_lease_requires_only_plans_that_remove_vms_that_now_run_elsewhere() {
    let mut cluster = cluster(3);
    let (first, _) = lease(&cluster);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(Command::PutImage(Box::new(image("other")))).unwrap();
    assert!(lease(&cluster).1 > first && lease(&cluster).0 == first);
    cluster.lose(NodeId(1)).unwrap();
    cluster.run(change(1, VmChange::Place { node: NodeId(2) })).unwrap();
    let (asks, newest) = lease(&cluster);
    assert_eq!(asks, newest);
    assert!(plan_for(&cluster.state, NodeId(1)).unwrap().vms.is_empty());
    cluster.run(Command::PutImage(Box::new(image("another")))).unwrap();
    assert_eq!(lease(&cluster).0, asks);
}

#[test]
fn after_a_confirmed_removal_of_a_vm_a_lease_requires_no_newer_plan() {
    let mut cluster = cluster(2);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(report(NodeId(1), 1, 1, Phase::Running)).unwrap();
    let (first, _) = lease(&cluster);
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Drain { grace_ms: 1 } }).unwrap();
    cluster.run(change(1, VmChange::Evict { why: Departure::Drained, grace_ms: 1 })).unwrap();
    cluster.run(report(NodeId(1), 1, 1, Phase::Stopped)).unwrap();
    let confirmed = cluster.state.vm(id(1)).unwrap().halted_since();
    cluster.run(Command::PutImage(Box::new(image("other")))).unwrap();
    cluster.run(change(1, VmChange::Released)).unwrap();
    assert_eq!(lease(&cluster).0, first, "it is not placed elsewhere yet");
    cluster.run(change(1, VmChange::Place { node: NodeId(2) })).unwrap();
    assert_eq!(lease(&cluster).0, confirmed);
    let gone = cluster.vm(Command::DeleteVm { id: id(1), force: true, if_generation: None });
    cluster.run(Command::ForgetVm { id: id(1), epoch: 2 }).unwrap();
    assert_eq!(cluster.state.node(NodeId(2)).unwrap().lease_from(), gone.unlisted_since, "its name is free");
}

#[test]
fn a_vm_has_a_volume_once_it_has_run_on_its_node() {
    let mut cluster = cluster(2);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(report(NodeId(1), 1, 1, Phase::Preparing)).unwrap();
    assert!(!has_volume(&cluster, NodeId(1)));
    cluster.run(report(NodeId(1), 1, 1, Phase::Starting)).unwrap();
    assert!(has_volume(&cluster, NodeId(1)));
    cluster.lose(NodeId(1)).unwrap();
    cluster.run(change(1, VmChange::Place { node: NodeId(2) })).unwrap();
    assert!(!has_volume(&cluster, NodeId(2)), "the new node has not created one yet");
}

#[test]
fn a_plan_names_its_cluster_and_lists_deleted_vms_until_they_are_forgotten() {
    let mut cluster = cluster(2);
    let removed = |cluster: &Cluster, node| plan_for(&cluster.state, node).unwrap().removed;
    cluster.run(create(1, "a")).unwrap();
    cluster.lose(NodeId(1)).unwrap();
    cluster.run(change(1, VmChange::Place { node: NodeId(2) })).unwrap();
    assert_eq!(removed(&cluster, NodeId(1)), Vec::<VmId>::new(), "it has left, and its volume stays");
    cluster.run(delete()).unwrap();
    assert_eq!((removed(&cluster, NodeId(1)), removed(&cluster, NodeId(2))), (vec![], vec![id(1)]));
    cluster.run(Command::ForgetVm { id: id(1), epoch: 2 }).unwrap();
    assert_eq!(removed(&cluster, NodeId(2)), Vec::<VmId>::new());
    let plan = plan_for(&cluster.state, NodeId(2)).unwrap();
    assert_eq!((plan.cluster, plan.leased), (cluster.state.cluster().unwrap().plan_base, true));
    assert_ne!(plan.cluster, 0);
}

#[test]
fn nodes_with_failed_agents_are_given_up_only_within_the_limit_and_if_others_take_vms() {
    let mut cluster = cluster(3);
    let tell = |cluster: &mut Cluster, node, lost| {
        let trouble = Some(AgentTrouble { lost, stands_still: false, silent: false, reason: "gone".into() });
        cluster.run(Command::Node { node, change: NodeChange::Agent(trouble) }).unwrap();
    };
    let given_up = |cluster: &Cluster| cluster.state.given_up(0).into_iter().collect::<Vec<_>>();
    tell(&mut cluster, NodeId(1), false);
    assert!(given_up(&cluster).is_empty(), "its agent has not been in trouble for long enough");
    assert!(cluster.run(create(1, "a")).is_err(), "but it gets no new VMs");
    tell(&mut cluster, NodeId(1), true);
    tell(&mut cluster, NodeId(2), true);
    assert_eq!(given_up(&cluster), [NodeId(1)]);
    cluster.lose(NodeId(1)).unwrap();
    assert_eq!(given_up(&cluster), [NodeId(1)], "only one node may be down within a minute");
    tell(&mut cluster, NodeId(3), true);
    assert_eq!(given_up(&cluster), [NodeId(1)], "no node is left that could run the VMs of the others");
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Agent(None) }).unwrap();
    assert!(given_up(&cluster).is_empty());
}

#[test]
fn a_host_without_an_agent_keeps_its_vms_until_others_have_room_for_all_of_them() {
    let mut cluster = cluster(3);
    cluster.run(create(1, "a")).unwrap();
    cluster.run(create(2, "b")).unwrap();
    let lost = |cluster: &mut Cluster, node, stands_still| {
        let trouble = Some(AgentTrouble { lost: true, stands_still, silent: false, reason: "gone".into() });
        cluster.run(Command::Node { node, change: NodeChange::Agent(trouble) }).unwrap();
    };
    lost(&mut cluster, NodeId(1), false);
    let room = |cluster: &mut Cluster, node, memory_mib| {
        let capacity = Capacity { cpus: 64, memory_mib, disk_mib: 1 << 40, arch: Default::default() };
        cluster.run(Command::Node { node, change: NodeChange::Capacity(capacity) }).unwrap();
    };
    let one = u64::from(cluster.state.vm(id(1)).unwrap().spec.memory_mib);
    room(&mut cluster, NodeId(2), one + one / 2);
    room(&mut cluster, NodeId(3), one / 2);
    assert!(cluster.state.given_up(0).is_empty(), "one of the two VMs would find no room");
    lost(&mut cluster, NodeId(1), true);
    assert_eq!(cluster.state.given_up(0), BTreeSet::from([NodeId(1)]), "both stand still already");
    lost(&mut cluster, NodeId(1), false);
    room(&mut cluster, NodeId(3), one);
    assert_eq!(cluster.state.given_up(0), BTreeSet::from([NodeId(1)]));
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Suspect }).unwrap();
    room(&mut cluster, NodeId(3), one / 2);
    assert_eq!(
        cluster.state.given_up(0),
        BTreeSet::from([NodeId(1)]),
        "a suspected node may have frozen its VMs"
    );
}

#[test]
fn free_capacity_is_not_counted_for_the_vms_of_two_failed_hosts() {
    let mut cluster = cluster(6);
    for node in 1..=2 {
        let Command::CreateVm { id, project, spec, .. } = create(u128::from(node), "x") else { panic!() };
        let name = format!("vm-{node}");
        cluster
            .run(Command::CreateVm {
                id,
                project,
                name,
                spec,
                node: NodeId(node),
                waits: false,
                attachments: Box::default(),
            })
            .unwrap();
        let trouble =
            Some(AgentTrouble { lost: true, stands_still: false, silent: false, reason: "gone".into() });
        cluster.run(Command::Node { node: NodeId(node), change: NodeChange::Agent(trouble) }).unwrap();
    }
    let one = u64::from(cluster.state.vm(id(1)).unwrap().spec.memory_mib);
    for node in 3..=6 {
        let memory_mib = if node == 3 { one } else { 1 };
        let capacity = Capacity { cpus: 64, memory_mib, disk_mib: 1 << 40, arch: Default::default() };
        cluster.run(Command::Node { node: NodeId(node), change: NodeChange::Capacity(capacity) }).unwrap();
    }
    assert_eq!(cluster.state.given_up(0), BTreeSet::from([NodeId(1)]));
}

#[test]
fn after_a_recovery_leases_require_plans_of_the_new_cluster() {
    let mut cluster = cluster(3);
    let revision = cluster.state.revision() + 1;
    cluster.state.begin_incarnation(revision, 0);
    assert!(cluster.state.nodes().all(|node| node.lease_from() == node.plan_generation));
}

#[test]
fn a_new_start_has_a_higher_number_than_any_that_the_agent_reported() {
    let mut cluster = cluster(1);
    cluster.run(create(1, "a")).unwrap();
    // As after a restore from a backup: the agent knows later starts than the state.
    cluster.run(report(NodeId(1), 1, 11, Phase::Stopped)).unwrap();
    let start = Command::StartVm { id: id(1), if_generation: None };
    assert_eq!(cluster.vm(start).start, 12);
}
