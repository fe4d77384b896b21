//! Moves that succeed: their plans, their records and their events.

use blixard_agent_api::{HostPlan, HostReport, Run};
use blixard_api::placement::{OnNodeLoss, RestartWhen};
use blixard_api::removal::AutoRemove;
use blixard_api::service::BackendState;
use serde_json::json;

use super::*;
use crate::testing::{create, network, service};

fn ids(plan: &HostPlan) -> Vec<VmId> {
    plan.vms.iter().map(|vm| vm.vm).chain(plan.volumes.iter().map(|volume| volume.id.untyped())).collect()
}

#[test]
fn a_live_vm_takes_its_volumes_and_snapshots_along_and_the_source_deletes_them_last() {
    let waits = vm_with(1, NodeId(1), &["data:local"], |spec| spec.placement.on_node_loss = OnNodeLoss::Wait);
    let mut world = World::with([waits, vm(2, NodeId(1), &[])]);
    world.settled([copy(10, "data@a", world.id_of("data")), copy(11, "v1@a", id(1)), drain(NodeId(1))]);
    let (usage, data) = (world.state().usage("default".into()), world.id_of("data"));
    world
        .run(MoveCommand::Begin(NewMove { cause: MoveCause::Drain, ..new_move(MOVE, 1, NodeId(2)) }).into())
        .unwrap();
    let (source, target) = (world.plan(NodeId(1)), world.plan(NodeId(2)));
    assert_eq!(source.moves.outgoing, target.moves.incoming);
    assert_eq!(
        (target.moves.incoming[0].live, ids(&target)),
        (Some(id(1)), vec![id(1), id(10), id(11), data])
    );
    assert_eq!((world.used(NodeId(1)), world.used(NodeId(2))), (2, 1));

    world.hand_over();
    let (source, after) = (world.plan(NodeId(1)), world.plan(NodeId(2)));
    assert_eq!(
        (ids(&source), source.removed, source.moves.departed),
        (vec![id(2)], vec![], target.moves.incoming.clone())
    );
    assert_eq!(
        (&after.vms, &after.volumes),
        (&target.vms, &target.volumes),
        "the target has prepared just this"
    );
    assert_eq!(after.disk_images, target.disk_images);
    assert_eq!(
        (world.used(NodeId(1)), world.used(NodeId(2)), world.state().usage("default".into())),
        (1, 1, usage)
    );

    world.deliver(NodeId(2));
    world.report(NodeId(2));
    assert_eq!(world.plan(NodeId(1)).removed, ids(&target));
    let volume = serde_json::from_value(json!({ "id": data, "size_bytes": 1 })).unwrap();
    let report = HostReport {
        generation: world.plan(NodeId(1)).generation,
        volumes: vec![volume],
        ..Default::default()
    };
    assert_eq!(world.state().move_news(NodeId(1), &report), [], "the source has not deleted all of it");
    world.settle();
    assert_eq!((world.record().phase, world.plan(NodeId(1)).removed), (MovePhase::Done, vec![]));
    assert_eq!((world.place(1), world.boots.len()), ((NodeId(2), 1, Phase::Running), 2));
    assert_eq!(
        world.events,
        ["v1 moving to n2, live: its node is drained", "v1 moved from one, live: its node is drained"]
    );
}

#[test]
fn a_live_vm_serves_throughout_and_its_target_has_its_network() {
    let mut new = create(1, "v1");
    let Command::CreateVm { project, spec, .. } = &mut new else { panic!() };
    (*project, spec.labels) = ("shop".into(), [("app".into(), "web".into())].into());
    let mut world = World::with([network("shop"), service("shop", "web", &[]), new]);
    world.settled([Command::Vm { id: id(1), epoch: 1, change: crate::VmChange::Warm { start: 1 } }]);
    let before = world.vm(1);
    world
        .run(MoveCommand::Begin(NewMove { project: "shop".into(), ..new_move(MOVE, 1, NodeId(2)) }).into())
        .unwrap();
    let (target, serves) = (world.plan(NodeId(2)), |world: &World| world.state().backend_state(&world.vm(1)));
    let nic = &target.vms[0].nic.as_ref().unwrap().spec;
    assert!(target.networks.iter().any(|network| network.name == nic.network));
    let report = |node, epoch, observed: Observed| Command::RecordReport {
        id: id(1),
        node,
        epoch,
        observed: observed.into(),
    };
    let paused = Observed { phase: Phase::Paused, ..before.observed.clone() };
    world.run(report(NodeId(1), 1, paused.clone())).unwrap();
    assert_eq!(serves(&world), BackendState::Serving);

    world.hand_over();
    let unready = Observed { guest_ready: false, ..before.observed.clone() };
    let ended = Observed { phase: Phase::Failed, ..before.observed.clone() };
    for late in [
        report(NodeId(1), 1, ended),
        report(NodeId(2), 2, Observed::nothing(1)),
        report(NodeId(2), 2, paused),
        report(NodeId(2), 2, unready),
    ] {
        world.run(late).unwrap();
        assert_eq!((&world.vm(1).observed, serves(&world)), (&before.observed, BackendState::Serving));
    }
    let asleep = Observed { asleep: true, ..before.observed.clone() };
    world.run(report(NodeId(2), 2, asleep.clone())).unwrap();
    assert_eq!(world.vm(1).observed, asleep, "a report about the guest counts before the arrival");
    assert_eq!((&world.vm(1).nic, &world.vm(1).former_nodes), (&before.nic, &vec![NodeId(1)]));
    world.settled([stop(1), start(1)]);
    assert!(world.vm(1).former_nodes.is_empty());
}

#[test]
fn each_step_can_be_repeated_and_a_handover_excludes_a_failure() {
    let mut world = World::with([vm(1, NodeId(1), &[]), vm(2, NodeId(1), &[])]);
    world.run(begin(1, NodeId(2))).unwrap();
    assert_eq!(refusal(world.run(begin(2, NodeId(2)))), MoveRefusal::IdTaken(move_id(MOVE)));
    assert!(refusal(world.run(MoveCommand::Begin(new_move(901, 1, NodeId(3))).into())).passes());
    let id = move_id(MOVE);
    let repeat = |world: &mut World, commands: &[MoveCommand]| {
        let before = world.record();
        for command in commands {
            world.run(command.clone().into()).unwrap();
            assert_eq!(world.record(), before, "{command:?}");
        }
    };
    let again = MoveCommand::Begin(new_move(MOVE, 1, NodeId(2)));
    repeat(&mut world, &[again.clone(), MoveCommand::Arrived { id }, MoveCommand::Cleaned { id }]);
    world.hand_over();
    repeat(&mut world, &[again.clone(), MoveCommand::HandOver { id }, MoveCommand::Cleaned { id }]);
    assert_eq!(refusal(world.run(cancel(id))), MoveRefusal::HandedOver("n2".into()));
    world.settled([MoveCommand::Measured { id, pause_us: 7 }.into()]);
    repeat(&mut world, &[again, MoveCommand::HandOver { id }, MoveCommand::Arrived { id }]);
    assert_eq!((world.record().pause_us, world.vm(1).epoch), (Some(7), 2));
}

#[test]
fn a_restart_is_no_end_of_the_vms_and_keeps_their_room() {
    let reader = |number| {
        vm_with(number, NodeId(1), &["data:ro:local"], |spec| {
            (spec.restart.when, spec.auto_remove) = (RestartWhen::Always, Some(AutoRemove::default()));
        })
    };
    let mut world = World::with([reader(1), reader(2), reader(3), stop(3)]);
    assert!(matches!(refusal(world.run(begin(1, NodeId(2)))), MoveRefusal::NeedsRestart { .. }));
    world
        .run(MoveCommand::Begin(NewMove { may_restart: true, ..new_move(MOVE, 1, NodeId(2)) }).into())
        .unwrap();
    assert_eq!(world.record().group.reason.as_deref(), Some("the VMs v1 and v2 use the same volumes"));
    assert_eq!(refusal(world.run(MoveCommand::HandOver { id: move_id(MOVE) }.into())), MoveRefusal::Stopping);
    assert!(world.plan(NodeId(1)).moves.outgoing.is_empty());
    world.sync();
    assert_eq!(
        (world.record().phase, world.used(NodeId(1)), world.used(NodeId(2))),
        (MovePhase::Copying, 2, 2)
    );
    for vm in [world.vm(1), world.vm(2)] {
        assert!(!vm.is_over() && !vm.restarts_by_itself() && vm.ending().is_none() && vm.holds_volumes());
        assert!(!world.state().may_be_placed(&vm));
    }
    world.settle();
    let places = [1, 2, 3].map(|number| world.place(number));
    assert_eq!(
        places,
        [(NodeId(2), 2, Phase::Running), (NodeId(2), 2, Phase::Running), (NodeId(2), 1, Phase::Stopped)]
    );
    assert!(world.plan(NodeId(2)).vms.iter().all(|vm| vm.has_volume));
}

#[test]
fn a_vm_that_has_ended_does_not_run_again_on_the_target() {
    let mut world = World::with([vm(1, NodeId(1), &[])]);
    world.end(1, Phase::Failed);
    world.settle();
    let before = world.vm(1);
    world.settled([begin(1, NodeId(2))]);
    assert_eq!((world.record().group.method, world.vm(1).node), (MoveMethod::Idle, NodeId(2)));
    assert_eq!((&world.vm(1).observed, world.vm(1).desired), (&before.observed, before.desired));
    assert_ne!(world.plan(NodeId(2)).vms[0].run, Run::Running);
    world.settled([start(1)]);
    assert_eq!(world.place(1), (NodeId(2), 2, Phase::Running));
}

#[test]
fn stored_volumes_get_a_higher_claim_and_are_never_removed() {
    let mut world = World::with([stored_vm(1, NodeId(1), &["far", "near:local"])]);
    let before = world.plan(NodeId(1)).storage;
    assert!(
        matches!(refusal(world.run(begin(1, NodeId(3)))), MoveRefusal::Target { why, .. } if why.contains("storage"))
    );
    world.run(begin(1, NodeId(2))).unwrap();
    let incoming = world.plan(NodeId(2)).storage;
    assert_eq!((world.record().group.stored.len(), &world.plan(NodeId(1)).storage), (2, &before));
    world.hand_over();
    assert_eq!((&world.plan(NodeId(2)).storage, &incoming.diskless), (&incoming, &before.diskless));
    assert!(before.volumes.iter().all(|(id, claim)| incoming.volumes[id].number > claim.number));
    world.sync();
    assert_eq!(world.plan(NodeId(1)).removed, [id(1), world.id_of("near")]);
}

#[test]
fn only_a_fork_that_has_not_run_names_its_snapshot_on_the_target() {
    let mut world =
        World::with([vm(1, NodeId(1), &[]), fork(2, 1, true), fork(3, 1, false), fork(4, 1, true)]);
    assert_eq!(world.group(1).unwrap().vms, [id(1), id(2), id(4)]);
    let snapshot = world.plan(NodeId(1)).vms[1].fork;
    world.settled([begin(2, NodeId(2)), MoveCommand::Begin(new_move(901, 3, NodeId(2))).into()]);
    assert_eq!(world.plan(NodeId(2)).vms.iter().map(|vm| vm.fork).collect::<Vec<_>>(), [snapshot, None]);
    world.settled([start(2)]);
    assert_eq!((world.place(2), world.vm(1).node), ((NodeId(2), 1, Phase::Running), NodeId(1)));
}

#[test]
fn a_suspended_fork_needs_memory_only_on_the_node_where_it_starts() {
    let mut world = World::with([room_for(NodeId(1), 1), vm(1, NodeId(1), &[])]);
    assert!(matches!(world.run(fork(2, 1, false)), Err(Refusal::NoRoom { .. })));
    world.run(fork(2, 1, true)).unwrap();
    for _ in 0..2 {
        assert!(matches!(world.run(start(2)), Err(Refusal::NoRoom { .. })));
        world.settle();
    }
    world.settled([begin(2, NodeId(2)), start(2)]);
    assert_eq!((world.place(2), world.used(NodeId(1))), ((NodeId(2), 1, Phase::Running), 1));
}

#[test]
fn a_volume_moves_alone_or_with_the_vms_that_mount_it() {
    let alone = new_volume(10, "alone", |new| new.node = Some(NodeId(1)));
    let mut world = World::with([alone, vm(1, NodeId(1), &["data:local"]), stop(1)]);
    for (number, name) in [(MOVE, "alone"), (901, "data")] {
        let subject = Subject::Volume(VolumeId::from_untyped(world.id_of(name)));
        world.settled([MoveCommand::Begin(NewMove::new(
            move_id(number),
            "default".into(),
            subject,
            NodeId(3),
        ))
        .into()]);
    }
    assert_eq!((ids(&world.plan(NodeId(1))).len(), ids(&world.plan(NodeId(3))).len()), (0, 3));
    assert_eq!(
        world.events[..2],
        ["alone moving to n3, with its data: requested", "alone moved from one, with its data: requested"]
    );
}

#[test]
fn only_the_newest_ended_moves_are_kept_and_failures_displace_no_complete_one() {
    let mut world = World::with([vm(1, NodeId(1), &[]), begin(1, NodeId(2))]);
    for number in (1000..).take(ENDED_MAX + 2) {
        world.cluster.run(MoveCommand::Begin(new_move(number, 1, NodeId(1))).into()).unwrap();
        world.cluster.run(cancel(move_id(number))).unwrap();
    }
    let kept: Vec<MoveId> = world.state().moves().map(|record| record.id).collect();
    assert_eq!((kept.len(), &kept[..2]), (ENDED_MAX + 1, &[move_id(MOVE), move_id(1002)][..]));
}
