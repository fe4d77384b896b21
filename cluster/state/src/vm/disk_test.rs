//! Tests that no command of a stale leader costs a disk.

use blixard_api::vm::Phase;

use crate::plan::plan_for;
use crate::testing::{Cluster, create, id, stopped, tell};
use crate::{Command, Departure, MemberCommand, NodeChange, NodeId, Observed, VmChange};

fn change(change: VmChange) -> Command {
    Command::Vm { id: id(1), epoch: 1, change }
}

fn report(phase: Phase) -> Command {
    let observed = Box::new(Observed { phase, ..Observed::nothing(1) });
    Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }
}

fn drain() -> Command {
    Command::Node { node: NodeId(1), change: NodeChange::Drain { grace_ms: 1 } }
}

/// Two nodes, and a VM that runs on the first.
fn running() -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 2);
    for command in [tell(NodeId(2)), create(1, "a"), report(Phase::Running)] {
        cluster.run(command).unwrap();
    }
    cluster
}

fn eviction(why: Departure) -> [Command; 3] {
    [change(VmChange::Evict { why, grace_ms: 1 }), report(Phase::Stopped), change(VmChange::Released)]
}

#[test]
fn after_a_stop_or_an_uncordon_at_any_step_of_a_drain_the_vm_keeps_its_disk() {
    let stop = Command::StopVm { id: id(1), grace_ms: 1, if_generation: None };
    let uncordon = Command::Member(Box::new(MemberCommand::Cordon { node: NodeId(1), cordoned: false }));
    let start = Command::StartVm { id: id(1), if_generation: None };
    for (interruption, next) in [(stop, start), (uncordon, change(VmChange::Place { node: NodeId(1) }))] {
        for at in 1..=3 {
            let mut cluster = running();
            cluster.run(drain()).unwrap();
            let mut commands = eviction(Departure::Drained).to_vec();
            commands.insert(at, interruption.clone());
            for command in commands {
                cluster.run(command).unwrap();
                assert_eq!(plan_for(&cluster.state, NodeId(1)).unwrap().vms.len(), 1);
            }
            assert!(cluster.run(change(VmChange::Place { node: NodeId(2) })).is_err());
            let vm = cluster.vm(next.clone());
            assert_eq!((vm.epoch, vm.start, vm.has_volume, vm.upkeep.leaving), (1, 2, true, None));
        }
    }
}

#[test]
fn a_preempted_vm_moves_only_when_its_node_is_lost() {
    let mut cluster = running();
    for command in eviction(Departure::Preempted) {
        cluster.run(command).unwrap();
    }
    assert!(cluster.run(change(VmChange::Place { node: NodeId(2) })).is_err());
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::ForceDown }).unwrap();
    assert!(!cluster.vm(change(VmChange::Place { node: NodeId(2) })).is_parked());
}

#[test]
fn a_vm_with_a_disk_stays_on_a_node_that_refuses_its_start() {
    let mut cluster = running();
    let vm = cluster.state.vm(id(1)).unwrap();
    assert!(!cluster.state.goes_elsewhere(vm, 1));
    assert_eq!(cluster.vm(change(VmChange::Refused { start: 1 })).upkeep.leaving, None);
}

#[test]
fn a_created_vm_that_was_given_a_disk_does_not_start_elsewhere() {
    let mut cluster = Cluster::with_nodes(16, 2);
    for command in [tell(NodeId(2)), stopped(create(1, "a")), change(VmChange::GivenDisk)] {
        cluster.run(command).unwrap();
    }
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Capacity(Default::default()) }).unwrap();
    assert!(cluster.run(Command::StartVm { id: id(1), if_generation: None }).is_err());
}
