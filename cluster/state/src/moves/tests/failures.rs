//! Moves that fail, lose a node, or meet a restore of the cluster.

use blixard_agent_api::{Epoch, HostReport, Phase as AgentPhase, Run, Start, VmReport};
use blixard_api::placement::OnNodeLoss;
use blixard_api::removal::KeepDisk;

use super::*;
use crate::recovery::tests::hear;
use crate::{VmChange, VolumeCommand};

fn with_volume() -> World {
    World::with([vm(1, NodeId(1), &["data:local"])])
}

#[test]
fn any_change_of_the_group_or_its_nodes_fails_the_move_in_the_same_command() {
    let world = with_volume();
    let data = world.id_of("data");
    let grow =
        VolumeCommand::Grow { id: VolumeId::from_untyped(data), size_mib: 1 << 20, if_generation: None };
    let ended = Observed { phase: Phase::Stopped, ..Observed::nothing(1) }.into();
    let old_agent = NodeChange::Mobility { has_moves: false, cpu: None };
    for (command, reason) in [
        (stop(1), "the VM v1 was stopped"),
        (remove(1), "the VM v1 was removed"),
        (suspend(1), "the VM v1 was changed"),
        (update(&world.vm(1), |it| it.spec.disk_mib += 16), "the VM v1 was changed"),
        (Command::RestartVm { id: id(1), grace_ms: 1, if_generation: None }, "the VM v1 was started again"),
        (
            Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed: ended },
            "the VM v1 has ended",
        ),
        (Command::Volume(grow), "one of its volumes was changed"),
        (copy(10, "data@a", data), "its VMs, volumes or snapshots have changed"),
        (copy(10, "clone", id(1)), r#""v1" cannot move until its copy "clone" is complete"#),
        (fork(2, 1, true), r#""v1" cannot move until the fork "v2" is complete"#),
        (Command::Node { node: NodeId(2), change: NodeChange::ForceDown }, "node n2 is down"),
        (Command::Node { node: NodeId(1), change: NodeChange::ForceDown }, "node one is down"),
        (remove_node(NodeId(2)), "one of its nodes was removed"),
        (
            Command::Node { node: NodeId(2), change: old_agent },
            "the agent of node n2 is too old to move, pause or suspend VMs",
        ),
    ] {
        let mut world = with_volume();
        world.run(begin(1, NodeId(2))).unwrap();
        world.run(command).unwrap();
        assert_eq!(world.record().failure, Some((MoveFailure::Changed, reason.into())));
        assert!(world.plan(NodeId(1)).moves.is_empty() && world.state().moving(id(1)).is_none());
        assert!(world.state().view().node(NodeId(2)).is_none_or(|node| node.vms.is_empty()), "{reason}");
        assert!(world.events.last().unwrap().starts_with("v1 move-failed to "), "{:?}", world.events);
        let late = world.run(MoveCommand::HandOver { id: move_id(MOVE) }.into());
        assert_eq!(refusal(late), MoveRefusal::Failed(reason.into()));
    }
}

#[test]
fn other_vms_evictions_and_a_full_disk_do_not_disturb_a_move() {
    let grows = vm_with(1, NodeId(1), &[], |spec| spec.default_sizes.disk_mib = Some(spec.disk_mib));
    let mut world = World::with([grows]);
    let capacity_mib = world.vm(1).spec.disk_mib.try_into().unwrap();
    let filling =
        crate::vm::growth::Filling { disk: id(1), capacity_mib, stored_mib: None, free_mib: 1 << 30 };
    assert!(world.state().growth(&world.vm(1), filling).is_some());
    world.run(begin(1, NodeId(2))).unwrap();
    let before = world.vm(1);
    for change in
        [VmChange::Filling(filling), VmChange::Evict { why: crate::Departure::Preempted, grace_ms: 1 }]
    {
        world.run(Command::Vm { id: id(1), epoch: 1, change }).unwrap();
    }
    world.run(vm(2, NodeId(1), &[])).unwrap();
    assert_eq!((world.record().phase, world.vm(1)), (MovePhase::Copying, before));
}

#[test]
fn a_suspected_target_gets_no_handover() {
    let mut world = with_volume();
    world.run(begin(1, NodeId(2))).unwrap();
    world.run(Command::Node { node: NodeId(2), change: NodeChange::Suspect }).unwrap();
    let outcome = world.run(MoveCommand::HandOver { id: move_id(MOVE) }.into());
    assert_eq!(refusal(outcome), MoveRefusal::NodeAway("n2".into()));
}

#[test]
fn the_vms_of_a_failed_restart_start_on_the_source_unless_a_user_has_stopped_them() {
    for has_stopped in [false, true] {
        let mut world =
            World::with([vm(1, NodeId(1), &["data:ro:local"]), vm(2, NodeId(1), &["data:ro:local"])]);
        world.run(begin_with_restart(1, NodeId(2))).unwrap();
        world.deliver(NodeId(1));
        if has_stopped {
            world.report(NodeId(1));
        }
        world.settled([stop(2)]);
        assert_eq!(
            (world.place(1), world.place(2)),
            ((NodeId(1), 2, Phase::Running), (NodeId(1), 1, Phase::Stopped))
        );
        assert!(world.events.contains(&"v1 restarted on its node, because its move has failed".into()));
    }
}

#[test]
fn a_failover_to_the_target_is_another_placement_than_the_failed_move() {
    let mut world = World::with([vm(1, NodeId(1), &[]), drain(NodeId(3))]);
    world.run(begin(1, NodeId(2))).unwrap();
    let prepared = world.plan(NodeId(2)).vms[0].epoch;
    world.lose(NodeId(1));
    world.settle();
    assert_eq!(world.place(1), (NodeId(2), 2, Phase::Running));
    assert!(world.plan(NodeId(2)).vms[0].epoch > prepared);
}

#[test]
fn the_source_keeps_its_copy_if_the_group_leaves_the_target_before_its_arrival() {
    let keep =
        Command::DeleteVmKeepingDisk { id: id(1), force: true, keep: KeepDisk::Stays, if_generation: None };
    for command in [Some(keep), None] {
        let mut world = World::with([vm(1, NodeId(1), &[])]);
        world.run(begin(1, NodeId(2))).unwrap();
        world.hand_over();
        match command {
            Some(command) => assert!(world.run(command).is_ok() && may_not_have_arrived(&world.vm(1))),
            None => world.lose(NodeId(2)),
        }
        world.lead();
        world.run(MoveCommand::Arrived { id: move_id(MOVE) }.into()).unwrap();
        let source = world.plan(NodeId(1));
        assert_eq!(
            (world.record().phase, source.removed, source.moves.departed),
            (MovePhase::Done, vec![], vec![])
        );
    }
}

#[test]
fn the_source_deletes_its_copy_only_if_the_target_shows_the_data() {
    let mut world = with_volume();
    world.run(begin(1, NodeId(2))).unwrap();
    world.hand_over();
    world.deliver(NodeId(2));
    let news = |change: &dyn Fn(&mut HostReport)| {
        let mut report = world.host_report(NodeId(2));
        change(&mut report);
        world.state().move_news(NodeId(2), &report)
    };
    let without_disk =
        |phase, start| VmReport { phase, start: Start(start), ..VmReport::pending(id(1), Epoch(2)) };
    let [arrived, unconfirmed] =
        [MoveCommand::Arrived { id: move_id(MOVE) }, MoveCommand::Unconfirmed { id: move_id(MOVE) }]
            .map(Command::Move);
    assert_eq!(news(&|_| ()), std::slice::from_ref(&arrived));
    for open in [
        news(&|it| it.vms.clear()),
        news(&|it| it.vms[0].epoch = Epoch(1)),
        news(&|it| it.vms[0] = without_disk(AgentPhase::Preparing, 1)),
        news(&|it| it.volumes.clear()),
        news(&|it| it.volumes[0].size_bytes = 1),
    ] {
        assert_eq!(open, []);
    }
    for lacking in [
        news(&|it| it.vms[0] = without_disk(AgentPhase::Failed, 1)),
        news(&|it| it.vms[0] = without_disk(AgentPhase::Stopped, 0)),
        news(&|it| {
            it.vms.clear();
            (it.volumes[0].size_bytes, it.volumes[0].lost) = (0, true);
        }),
    ] {
        assert_eq!(lacking, std::slice::from_ref(&unconfirmed));
    }
    for command in [unconfirmed.clone(), unconfirmed, arrived] {
        world.run(command).unwrap();
        let source = world.plan(NodeId(1));
        assert!(source.removed.is_empty() && source.moves.is_empty());
        assert!(world.record().phase == MovePhase::Done && may_not_have_arrived(&world.vm(1)));
    }
}

#[test]
fn a_vm_that_waits_for_its_lost_target_continues_when_that_returns() {
    let mut world =
        World::with([vm_with(1, NodeId(1), &[], |spec| spec.placement.on_node_loss = OnNodeLoss::Wait)]);
    world.run(begin(1, NodeId(2))).unwrap();
    world.hand_over();
    world.lose(NodeId(2));
    world.settle();
    assert_eq!((world.record().phase, world.plan(NodeId(1)).removed), (MovePhase::HandedOver, vec![]));
    world.regain(NodeId(2));
    world.settle();
    assert_eq!((world.record().phase, world.place(1)), (MovePhase::Done, (NodeId(2), 1, Phase::Running)));
}

#[test]
fn a_lost_source_does_not_hold_the_vm_and_never_deletes_a_later_disk() {
    let mut world = World::with([vm(1, NodeId(1), &[])]);
    world.run(begin(1, NodeId(2))).unwrap();
    world.hand_over();
    world.deliver(NodeId(2));
    world.report(NodeId(2));
    assert_eq!(world.record().phase, MovePhase::Cleaning);
    assert_eq!(world.state().targets(&world.group(1).unwrap()), [NodeId(3)], "the source is still deleting");
    world.run(drain(NodeId(3))).unwrap();
    world.lose(NodeId(2));
    world.lead();
    assert_eq!((world.vm(1).node, world.plan(NodeId(1)).removed), (NodeId(1), vec![]));
    world
        .run(Command::Member(Box::new(crate::MemberCommand::Cordon { node: NodeId(3), cordoned: false })))
        .unwrap();
    world.lose(NodeId(1));
    world.lead();
    assert_eq!((world.vm(1).node, world.plan(NodeId(1)).removed), (NodeId(3), vec![]));
    world.run(remove_node(NodeId(1))).unwrap();
    assert_eq!(world.record().phase, MovePhase::Done);
}

#[test]
fn no_move_survives_a_restore_and_none_deletes_data_after_it() {
    let mut world = with_volume();
    let mut states = vec![world.state().clone()];
    world.run(begin(1, NodeId(2))).unwrap();
    states.push(world.state().clone());
    world.hand_over();
    states.push(world.state().clone());
    world.deliver(NodeId(2));
    world.report(NodeId(2));
    states.push(world.state().clone());
    for (older, backup) in states.iter().enumerate() {
        for (lost, order) in states[older..].iter().flat_map(|lost| [(lost, [1, 2]), (lost, [2, 1])]) {
            let cluster = &mut world.cluster;
            cluster.recover(backup);
            assert!(cluster.state.unfinished_moves().next().is_none());
            assert_eq!(cluster.state.group_of(Subject::Vm(id(1)), false), Err(MoveRefusal::Restored));
            order.into_iter().chain([3]).for_each(|node| drop(hear(cluster, NodeId(node), lost)));
            let (home, other) = if lost.vm(id(1)).unwrap().node == NodeId(1) { (1, 2) } else { (2, 1) };
            let (home, other) = (world.plan(NodeId(home)), world.plan(NodeId(other)));
            assert_eq!((home.vms[0].run, home.vms[0].mounts.len()), (Run::Running, 1));
            assert!(other.vms.is_empty() && other.volumes.is_empty());
            assert!([home, other].iter().all(|plan| plan.removed.is_empty() && plan.moves.is_empty()));
        }
    }
}

/// A world after a handover that the source has missed, and its states before the move, during it, and now.
fn missed_handover() -> (World, [State; 3]) {
    let mut world = with_volume();
    world.settled([copy(10, "data@a", world.id_of("data"))]);
    let before = world.state().clone();
    world.run(begin(1, NodeId(2))).unwrap();
    let copying = world.state().clone();
    world.hand_over();
    let handed_over = world.state().clone();
    (world, [before, copying, handed_over])
}

/// Restores a state, and hears all hosts but the target.
fn hear_source_first(world: &mut World, backup: &State, copying: &State) {
    world.cluster.recover(backup);
    let outgoing = hear(&mut world.cluster, NodeId(1), copying).moves.outgoing;
    assert_eq!((outgoing[0].id, outgoing[0].live), (move_id(MOVE), Some(id(1))));
    hear(&mut world.cluster, NodeId(3), copying);
    assert_eq!(world.plan(NodeId(1)).moves.outgoing, outgoing, "the guest stays sealed");
}

#[test]
fn a_source_that_has_missed_the_handover_yields_its_group_to_the_target_after_a_restore() {
    let (mut world, [before, copying, handed_over]) = missed_handover();
    for (backup, meanwhile, runs) in [&before, &copying].into_iter().flat_map(|backup| {
        let give_up = Command::Node { node: NodeId(2), change: NodeChange::ForceDown };
        [(backup, None, true), (backup, Some(stop(1)), false), (backup, Some(give_up), false)]
    }) {
        hear_source_first(&mut world, backup, &copying);
        if let Some(command) = meanwhile {
            world.cluster.run(command).unwrap();
        }
        let target = hear(&mut world.cluster, NodeId(2), &handed_over);
        let (source, vm) = (world.plan(NodeId(1)), &target.vms[0]);
        assert_eq!((vm.run == Run::Running, vm.epoch.0, vm.mounts.len()), (runs, 2, 1));
        assert_eq!((target.volumes.len(), source.vms.len(), source.volumes.len()), (2, 0, 0));
        assert!([source, target].iter().all(|plan| plan.removed.is_empty() && plan.moves.is_empty()));
    }
}

#[test]
fn a_source_continues_after_a_restore_if_its_target_was_still_receiving_or_is_given_up() {
    let (mut world, [before, copying, _]) = missed_handover();
    for (backup, answers) in [(&before, true), (&before, false), (&copying, true), (&copying, false)] {
        hear_source_first(&mut world, backup, &copying);
        let held = world.plan(NodeId(1)).generation;
        if answers {
            let target = hear(&mut world.cluster, NodeId(2), &copying);
            assert!(target.vms.is_empty() && target.volumes.is_empty());
        } else {
            world.cluster.run(Command::Node { node: NodeId(2), change: NodeChange::ForceDown }).unwrap();
        }
        let source = world.plan(NodeId(1));
        assert!(source.moves.is_empty() && source.generation > held);
        assert_eq!((source.vms[0].run, source.volumes.len()), (Run::Running, 2));
    }
}

fn may_not_have_arrived(vm: &crate::VmRecord) -> bool {
    vm.moved().is_some_and(|moved| moved.arrival != crate::moves::Arrival::Confirmed)
}
