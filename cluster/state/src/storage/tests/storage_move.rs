//! Moves of volumes and disks between storages.

use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::Phase::{Running, Stopped};

use super::*;
use crate::testing::stopped;

fn cancel(project: &str, of: blixard_api::VmId) -> Command {
    StorageCommand::CancelMove { project: project.into(), of }.into()
}

#[test]
fn the_copy_takes_the_place_of_the_original_and_needs_no_quota() {
    let labelled =
        |new: &mut NewVolume| (new.node, new.labels) = (Some(NodeId(1)), [("a".into(), "b".into())].into());
    let mut world = World::with([new_volume(11, "data", labelled), vm(1, NodeId(1), &["data:local"])]);
    world.settled([copy(12, "data@a", id(11)), quota(3072)]);
    let command = move_to(13, id(11), "ceph", None);
    assert!(world.run(command.clone()).unwrap_err().to_string().contains("uses the volume"));
    world.settled([stop(1)]);
    world.run(command.clone()).unwrap();
    world.run(command.clone()).unwrap();
    assert_eq!(
        (world.state().volumes_of("default".into(), None).count(), world.plan(NodeId(1)).copy_by.len()),
        (2, 0)
    );
    let grow =
        Command::Volume(VolumeCommand::Grow { id: volume_id(11), size_mib: 2000, if_generation: None });
    let second = move_to(14, id(11), "fast", None);
    for refused in
        [start(1), grow, second, copy(14, "data@b", id(11)), delete(volume_id(11)), delete(volume_id(13))]
    {
        assert!(matches!(refusal(world.run(refused)), StorageRefusal::Moving(_)));
    }
    world.settle();
    world.settled([command, start(1)]);
    let data = world.volume("data");
    assert_eq!(
        (data.id, data.storage_name(), data.labels.len(), &data.former_ids),
        (volume_id(13), "ceph", 1, &vec![id(11)])
    );
    assert_eq!(world.volume("data@a").copy_of.as_ref().unwrap().id, id(13));
    assert!(world.state().volume(volume_id(11)).is_none() && !world.vm(1).has_local_volumes());
    let restart = update(&world.vm(1), |it| it.spec.placement.on_node_loss = OnNodeLoss::Restart);
    world.settled([stop(1), restart, start(1)]);
    world.lose(NodeId(1));
    world.settle();
    assert_eq!(world.place(1), (NodeId(2), Running));
}

#[test]
fn a_failed_or_cancelled_move_leaves_the_original_even_if_the_copy_ends_later() {
    let mut world = World::with([vm(1, NodeId(1), &["data"]), stop(1)]);
    let before = world.volume("data");
    let report = |exists: bool| {
        let problem = (!exists).then(|| "the pool is full".to_owned());
        Command::Volume(VolumeCommand::Report { id: volume_id(11), node: NodeId(1), exists, problem })
    };
    world.run(move_to(11, before.id.untyped(), "fast", None)).unwrap();
    world.run(report(false)).unwrap();
    assert!(
        world.state().storage_move_of(before.id.untyped()).unwrap().problem.is_some()
            && world.run(start(1)).is_err()
    );
    assert_eq!(refusal(world.run(cancel("other", before.id.untyped()))), StorageRefusal::NotMoving);
    world.run(cancel("default", before.id.untyped())).unwrap();
    assert_eq!(world.plan(NodeId(1)).removed, [id(11)]);
    world.settled([report(true), start(1)]);
    assert_eq!((world.volume("data"), world.state().volumes.len()), (before, 1));
}

#[test]
fn a_move_between_storages_continues_on_another_node_and_one_to_a_host_waits_for_it() {
    let mut world = World::with([vm(1, NodeId(1), &["a", "b"]), remove(1)]);
    world.run(move_to(11, world.id_of("a"), "fast", None)).unwrap();
    world.run(move_to(12, world.id_of("b"), "local", None)).unwrap();
    world.lose(NodeId(1));
    world.settle();
    let places =
        |world: &World| ["a", "b"].map(|name| (world.volume(name).storage.clone(), world.volume(name).node));
    assert_eq!(
        places(&world),
        [(Some("fast".into()), Some(NodeId(2))), (Some("ceph".into()), Some(NodeId(1)))]
    );
    world.regain(NodeId(1));
    world.settle();
    assert_eq!(places(&world)[1], (None, Some(NodeId(1))));
}

#[test]
fn a_volume_becomes_local_only_on_the_node_of_all_its_vms_which_then_wait_for_it() {
    let mut world = World::with([vm(1, NodeId(1), &["data"]), stop(1), vm(2, NodeId(2), &["data"]), stop(2)]);
    let of = world.id_of("data");
    assert!(matches!(
        refusal(world.run(move_to(11, of, "local", None))),
        StorageRefusal::UserElsewhere { .. }
    ));
    world.settled([remove(2)]);
    assert!(matches!(
        refusal(world.run(move_to(11, of, "local", Some(NodeId(3))))),
        StorageRefusal::UserElsewhere { .. }
    ));
    assert!(matches!(refusal(world.run(move_to(11, of, "ceph", None))), StorageRefusal::Arrived { .. }));
    world.settled([move_to(11, of, "local", None), start(1)]);
    assert_eq!(
        (world.volume("data").node, world.vm(1).spec.placement.on_node_loss),
        (Some(NodeId(1)), OnNodeLoss::Wait)
    );
    assert_eq!(world.vm(1).attachments.mounts, mounts(&["data:any"]));
}

#[test]
fn the_disk_of_a_vm_moves_to_a_storage_and_back() {
    let mut world = World::with([vm(1, NodeId(1), &[]), quota(1024)]);
    let command = move_to(11, id(1), "ceph", None);
    assert!(matches!(world.run(command.clone()), Err(Refusal::Update(_))));
    world.end(1, Stopped);
    world.settle();
    world.run(command).unwrap();
    for refused in [start(1), remove(1), update(&world.vm(1), |it| it.spec.disk_mib = 1024)] {
        assert_eq!(refusal(world.run(refused)), StorageRefusal::Moving("vm:v1".into()));
    }
    world.settle();
    let moved = world.vm(1);
    assert_eq!(
        (moved.is_portable(), moved.epoch, world.place(1)),
        (true, 2, (NodeId(1), Stopped)),
        "it does not run again"
    );
    assert!(world.state().own_disk(&moved).unwrap().base_image().is_some());
    assert_eq!(world.state().kept_disks().map(|kept| kept.of).collect::<Vec<_>>(), [id(1)]);
    world.settled([drain(NodeId(1)), start(1), stop(1), move_to(12, id(1), "local", None), start(1)]);
    let (vm, own) = (world.vm(1), world.plan(NodeId(2)).vms[0].mounts[0].volume);
    assert_eq!(
        (world.place(1), own, vm.spec.storage.clone(), vm.is_portable()),
        ((NodeId(2), Running), volume_id(12), None, false)
    );
    assert_eq!(world.state().view().node(NodeId(2)).unwrap().used.disk_mib, 1024);
    world.settled([remove(1)]);
    assert_eq!(world.state().volumes.len(), 0);
}

#[test]
fn what_has_no_data_moves_at_once() {
    let mut world = World::with([new_volume(11, "data", |_| {}), stopped(vm(1, NodeId(1), &[]))]);
    for command in [move_to(12, id(11), "ceph", None), move_to(13, id(1), "ceph", None)] {
        world.run(command.clone()).unwrap();
        world.run(command).unwrap();
    }
    assert_eq!((world.volume("data").storage_name(), world.vm(1).is_portable()), ("ceph", true));
    assert_eq!((world.state().volumes.len(), world.state().kept_disks().count()), (2, 0));
}

#[test]
fn a_move_to_a_host_is_refused_while_its_vm_is_on_a_lost_node_or_leaves_its_node() {
    let mut world =
        World::with([vm(1, NodeId(1), &["a"]), stored_vm(2, NodeId(2), &["b"]), stop(2), drain(NodeId(2))]);
    world.lose(NodeId(1));
    for command in [stop(1), start(2), stop(2)] {
        world.run(command).unwrap();
    }
    assert_eq!(
        refusal(world.run(move_to(11, world.id_of("a"), "local", None))),
        StorageRefusal::NodeAway("one".into())
    );
    let leaving = refusal(world.run(move_to(11, world.id_of("b"), "local", None)));
    assert!(matches!(leaving, StorageRefusal::UserElsewhere { .. }));
}

#[test]
fn the_move_of_a_disk_survives_a_late_report_and_does_not_take_the_name_of_a_volume() {
    let unless_stopped = |spec: &mut VmSpec| {
        (spec.restart.when, spec.restart.limit) = (blixard_api::placement::RestartWhen::Always, Some(0));
    };
    let mut world = World::with([vm_with(1, NodeId(1), &[], unless_stopped)]);
    world.end(1, Stopped);
    world.settle();
    world.run(move_to(11, id(1), "ceph", None)).unwrap();
    let observed = Box::new(crate::Observed { interrupted: true, ..world.vm(1).observed.clone() });
    world.run(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }).unwrap();
    assert_eq!(world.vm(1).start, 1);
    world.run(new_volume(12, &crate::storage::own_volume_name(id(1)), |_| {})).unwrap();
    world.deliver(NodeId(1));
    world.report_volumes(NodeId(1));
    assert!(!world.vm(1).has_own_volume && world.state().storage_move_of(id(1)).is_none());
    assert_eq!(world.plan(NodeId(1)).removed, [id(11)]);
}
