//! Saved memory continues on another node if its own is full.

use blixard_api::placement::{AntiAffinity, Scope};
use blixard_vmm_api::cpu::{CpuBaseline, CpuFeatures};

use super::*;
use crate::upgrade::{self, SHARED_LEVEL};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// The first VM is suspended on a full node. The other nodes have room for one VM each.
fn suspended() -> World {
    World::with([vm(1, N1, &[]), suspend(1), room_for(N1, 0), room_for(N2, 1), room_for(N3, 1)])
}

/// Lets the leader begin the move of the first VM, and fails it.
fn fail_next_move(world: &mut World, kind: MoveFailure) -> NodeId {
    world.lead();
    world.lead();
    let record = Arc::clone(world.state().moving(id(1)).unwrap());
    world.run(MoveCommand::Fail { id: record.id, reason: "it broke".into(), kind }.into()).unwrap();
    record.to
}

#[test]
fn a_vm_continues_where_there_is_room_and_no_other_vm_takes_that_meanwhile() {
    for command in [set(1, None), start(1)] {
        let mut world = suspended();
        for _ in 0..2 {
            world.run(anywhere(command.clone())).unwrap();
            assert_eq!([N1, N2, N3].map(|node| world.used(node)), [0, 1, 0]);
        }
        assert!(matches!(world.run(vm(2, N2, &[])), Err(Refusal::NoRoom { .. })));
        world.settle();
        assert_eq!((world.place(1), world.boots.len()), ((N2, 1, Phase::Running), 1));
        assert_eq!((world.used(N2), &world.vm(1).upkeep.resumption), (1, &None));
        assert_eq!(world.events.last().unwrap(), "v1 resumed");
    }
}

#[test]
fn a_vm_stays_if_its_node_has_room_or_gets_it_before_the_move() {
    for is_early in [true, false] {
        let mut world = suspended();
        let mut commands = [anywhere(start(1)), room_for(N1, 1)];
        commands.rotate_left(is_early.into());
        for command in commands {
            world.run(command).unwrap();
        }
        world.settle();
        assert_eq!((world.place(1), world.used(N2)), ((N1, 1, Phase::Running), 0));
        assert_eq!(world.state().moves().count(), 0);
    }
}

#[test]
fn forks_spread_over_the_nodes_until_all_are_full() {
    let mut world = World::with([vm(1, N1, &[]), room_for(N1, 2), room_for(N2, 1), room_for(N3, 1)]);
    for number in 2..5 {
        world.run(anywhere(fork(number, 1, false))).unwrap();
    }
    assert_eq!([N1, N2, N3].map(|node| world.used(node)), [2, 1, 1]);
    assert!(matches!(world.run(anywhere(fork(5, 1, false))), Err(Refusal::NoRoom { .. })));
    let why = world.state().hosts_to_fork(&world.vm(1)).unwrap_err();
    assert_eq!(why, "no other node can take it: n2, n3: not enough memory");
    world.settle();
    assert_eq!([2, 3, 4].map(|it| world.place(it)), [N1, N2, N3].map(|node| (node, 1, Phase::Running)));
}

#[test]
fn a_fork_leaves_a_cordoned_node_that_has_room() {
    let cordon = crate::MemberCommand::Cordon { node: N1, cordoned: true };
    let cordon = Command::Member(Box::new(cordon));
    let world = World::with([vm(1, N1, &[]), cordon, anywhere(fork(2, 1, false))]);
    assert_eq!(world.place(2), (N2, 1, Phase::Running));
}

#[test]
fn a_vm_is_restored_on_another_node_and_takes_its_snapshot_along() {
    let mut world = World::with([vm(1, N1, &[]), fork(2, 1, true), stop(1), room_for(N1, 0)]);
    assert!(matches!(world.run(anywhere(start(1))), Err(Refusal::NoRoom { .. })), "it has no memory");
    world.run(anywhere(Command::RestoreVm { id: id(1), snapshot: id(2), if_generation: None })).unwrap();
    assert_eq!((world.vm(1).shown_phase(), world.events.len()), (Phase::Pending, 0));
    world.settle();
    assert_eq!([1, 2].map(|it| world.place(it)), [(N2, 2, Phase::Running), (N2, 0, Phase::Suspended)]);
    assert!(world.events.contains(&"v1 restored from v2".to_owned()), "{:?}", world.events);
}

#[test]
fn other_nodes_are_tried_and_the_last_failure_leaves_the_vm_suspended_with_the_causes() {
    let mut world = suspended();
    world.run(anywhere(start(1))).unwrap();
    let kinds = [MoveFailure::Changed, MoveFailure::Other, MoveFailure::Other, MoveFailure::NoRoom];
    assert_eq!(kinds.map(|kind| fail_next_move(&mut world, kind)), [N2, N2, N2, N3]);
    world.settle();
    assert_eq!(world.vm(1).why_not_resumed(), Some("no other node can take it: n2, n3: it broke"));
    assert_eq!((world.place(1), world.used(N2), world.used(N3)), ((N1, 1, Phase::Suspended), 0, 0));
    assert!(world.events.last().unwrap().starts_with("v1 not-resumed no other node"));
    world.settled([anywhere(start(1))]);
    assert_eq!((world.place(1), world.vm(1).why_not_resumed()), ((N2, 1, Phase::Running), None));
}

#[test]
fn a_vm_goes_to_a_third_node_if_its_target_is_lost_or_removed() {
    for is_removed in [false, true] {
        let mut world = suspended();
        world.run(anywhere(start(1))).unwrap();
        world.lead();
        world.lose(N2);
        if is_removed {
            world.run(remove_node(N2)).unwrap();
        }
        world.settle();
        assert_eq!(world.place(1), (N3, 1, Phase::Running));
    }
}

#[test]
fn a_suspension_a_stop_a_removal_or_a_cancelled_move_withdraws_the_request() {
    for command in [Some(suspend(1)), Some(stop(1)), Some(remove(1)), None] {
        let mut world = suspended();
        world.run(anywhere(start(1))).unwrap();
        world.lead();
        let cancelled = cancel(world.state().moving(id(1)).unwrap().id);
        world.run(command.unwrap_or(cancelled)).unwrap();
        world.settle();
        assert!(world.state().view().node(N2).unwrap().vms.is_empty());
        assert!(
            world.state().vm(id(1)).is_none_or(|vm| vm.node == N1 && vm.observed.phase != Phase::Running)
        );
    }
}

#[test]
fn the_room_that_a_vm_holds_does_not_count_against_its_own_anti_affinity() {
    let apart = vm_with(1, N1, &[], |spec| {
        spec.placement.anti_affinity =
            vec![AntiAffinity { group: "g".into(), scope: Scope::Node, soft: false }];
    });
    let world = World::with([apart, suspend(1), room_for(N1, 0), anywhere(start(1))]);
    assert_eq!(world.place(1), (N2, 1, Phase::Running));
}

#[test]
fn a_node_whose_processor_may_lack_features_of_the_guest_is_not_chosen() {
    let processor = |node, vendor: &str, ecx| {
        let features = vec![CpuFeatures { leaf: 1, subleaf: 0, bits: [0, 0, ecx, 0] }];
        let cpu = Some(CpuBaseline { name: None, vendor: vendor.into(), features, arch_capabilities: None });
        Command::Node { node, change: NodeChange::Mobility { has_moves: true, cpu } }
    };
    let mut world = suspended();
    world.settled([processor(N1, "a", 3), processor(N2, "a", 1), processor(N3, "b", 3)]);
    let why = world.state().hosts_to_resume(&world.vm(1)).unwrap_err();
    assert!(why.contains("n2: its processor lacks PCLMULQDQ, which the guest may use on one"), "{why}");
    assert!(why.contains("n3: its processor is of another vendor"), "{why}");

    let booted = Observed { started_at_ms: Some(u64::MAX), ..world.vm(1).observed.clone() };
    world.run(Command::RecordReport { id: id(1), node: N1, epoch: 1, observed: booted.into() }).unwrap();
    assert_eq!(world.state().hosts_to_resume(&world.vm(1)), Ok(vec![N2]), "it has booted after the join");
}

#[test]
fn a_suspended_fork_takes_no_memory_while_it_is_saved() {
    let mut world = World::with([vm(1, N1, &[]), room_for(N1, 2)]);
    let mut command = fork(2, 1, true);
    let Command::ForkVm { own, .. } = &mut command else { panic!() };
    own.needs_only_disk = true;
    let old = crate::testing::Cluster::at_level(16, SHARED_LEVEL).state;
    assert!(upgrade::check(&old, &command).is_err() && upgrade::check(&old, &fork(2, 1, true)).is_ok());
    world.run(command).unwrap();
    assert_eq!((world.vm(2).observed.phase, world.used(N1)), (Phase::Pending, 1));
    world.run(vm(3, N1, &[])).unwrap();
    assert!(matches!(world.run(start(2)), Err(Refusal::NoRoom { .. })));
    world.settled([stop(3), start(2)]);
    assert_eq!((world.place(2), world.used(N1)), ((N1, 1, Phase::Running), 2));
}
