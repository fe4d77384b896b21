//! The own disk of a VM on a storage.

use blixard_api::removal::KeepDisk;
use blixard_api::vm::Phase::{Running, Stopped};

use super::*;
use crate::storage::{Space, own_volume_name};
use crate::vm::growth::Filling;
use crate::{Answer, Capacity, VmChange};

fn disk(world: &World, number: u128) -> Arc<crate::VolumeRecord> {
    world.volume(&own_volume_name(id(number)))
}

fn keep(number: u128, keep: KeepDisk) -> Command {
    Command::DeleteVmKeepingDisk { id: id(number), force: true, keep, if_generation: None }
}

#[test]
fn it_counts_once_for_the_quota_and_takes_no_room_on_the_node() {
    let capacity = Capacity { cpus: 8, memory_mib: 8192, disk_mib: 1, arch: Default::default() };
    let mut world =
        World::with([Command::Node { node: NodeId(1), change: NodeChange::Capacity(capacity) }, quota(2048)]);
    world.settled([stored_vm(1, NodeId(1), &["data:any"])]);
    assert!(matches!(
        world.run(stored_vm(1, NodeId(1), &["data:any"])),
        Ok(Answer::Vm { created: false, .. })
    ));
    assert!(matches!(world.run(stored_vm(2, NodeId(1), &[])), Err(Refusal::OverQuota { .. })));
    assert_eq!((world.volume("data").storage_name(), world.vm(1).is_portable()), ("ceph", true));
    assert_eq!(world.vm(1).shown_attachments().mounts, mounts(&["data:any"]));
    let larger =
        |world: &World| update(&world.vm(1), |it| (it.spec.disk_mib, it.spec.storage) = (3000, None));
    assert!(matches!(world.run(larger(&world)), Err(Refusal::OverQuota { .. })));
    world.settled([quota(4024), larger(&world)]);
    assert_eq!((disk(&world, 1).size_mib, world.state().usage("default".into()).disk_mib), (3000, 4024));
    assert_eq!(world.plan(NodeId(1)).vms[0].mounts[0].path, "/");
    let other = update(&world.vm(1), |it| it.spec.storage = Some("fast".into()));
    assert_eq!(refusal(world.run(other)).next_step().unwrap(), "blixard volume move vm:v1 --storage fast");
    world.settled([remove(1)]);
    assert_eq!((world.state().volumes.len(), world.state().usage("default".into()).disk_mib), (1, 1024));
}

#[test]
fn nothing_else_can_mount_grow_delete_or_fork_it() {
    let mut world = World::with([stored_vm(1, NodeId(1), &[]), vm(2, NodeId(1), &["data"])]);
    for of in [1, 2] {
        let (project, name) = ("default".into(), "f".into());
        let fork = Command::ForkVm {
            id: id(3),
            project,
            name,
            of: id(of),
            with: id(3),
            suspended: true,
            own: Box::default(),
        };
        assert!(matches!(refusal(world.run(fork)), StorageRefusal::Memory(_)));
    }
    world.settled([stop(1)]);
    let own = disk(&world, 1);
    let grow = Command::Volume(VolumeCommand::Grow { id: own.id, size_mib: 5000, if_generation: None });
    for command in [vm(3, NodeId(1), &[&own.name]), grow] {
        assert!(matches!(refusal(world.run(command)), StorageRefusal::OwnDisk { .. }));
    }
    assert!(world.run(delete(own.id)).is_err());
    let names: Vec<String> = (0..13).map(|number| format!("m{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    assert_eq!(refusal(world.run(stored_vm(3, NodeId(1), &names))), StorageRefusal::TooManyMounts(12));
}

#[test]
fn a_kept_disk_is_an_ordinary_volume_which_stays() {
    let mut world = World::with((1..=3).map(|number| stored_vm(number, NodeId(1), &[])));
    world.run(keep(1, KeepDisk::Stays)).unwrap();
    assert_eq!(
        (world.plan(NodeId(1)).keep.len(), world.plan(NodeId(1)).removed),
        (0, vec![id(1)]),
        "its local disk is empty"
    );
    world.settled([keep(2, KeepDisk::Fallback), keep(3, KeepDisk::Fallback)]);
    assert!(disk(&world, 1).base_image().is_some());
    assert_eq!(
        world.run(stored_vm(1, NodeId(1), &[])),
        Err(Refusal::IdTaken(id(1))),
        "its removal would delete that"
    );
    world.settled([vm(4, NodeId(2), &[&own_volume_name(id(3))]), remove(4)]);
    let left = |world: &mut World, days: u64| {
        world.cluster.now_ms += days * 86_400_000;
        world.settle();
        [1, 2, 3].map(|number| {
            world.state().volume_named("default".into(), &own_volume_name(id(number))).is_some()
        })
    };
    assert_eq!([left(&mut world, 6), left(&mut world, 1)], [[true; 3]; 2]);
}

#[test]
fn a_stopped_vm_starts_elsewhere_if_its_node_is_lost_drained_or_full() {
    let small = Capacity { cpus: 8, memory_mib: 1, disk_mib: 100_000, arch: Default::default() };
    for trouble in [
        None,
        Some(drain(NodeId(1))),
        Some(Command::Node { node: NodeId(1), change: NodeChange::Capacity(small) }),
    ] {
        let waits = |spec: &mut VmSpec| {
            (spec.storage, spec.placement.on_node_loss) =
                (Some("ceph".into()), blixard_api::placement::OnNodeLoss::Wait);
        };
        let mut world = World::with([
            vm_with(1, NodeId(1), &["data"], waits),
            vm(2, NodeId(1), &["other"]),
            stop(1),
            stop(2),
        ]);
        let (own, is_lost) = (disk(&world, 1).id, trouble.is_none());
        trouble.map_or_else(|| None, |command| world.run(command).ok());
        if is_lost {
            world.lose(NodeId(1));
        }
        world.settle();
        assert_eq!(world.place(1), (NodeId(1), Stopped));
        world.settled([start(1)]);
        let (node, phase) = world.place(1);
        assert_eq!(
            (node == NodeId(1), phase, disk(&world, 1).id, disk(&world, 1).node),
            (false, Running, own, Some(node))
        );
        if !is_lost {
            world.run(start(2)).ok();
            world.settle();
            assert_eq!(world.place(2).0, NodeId(1), "its disk is there");
        }
    }
}

#[test]
fn its_snapshots_belong_to_the_vm_and_a_restore_keeps_the_replaced_disk() {
    let mut world = World::with([stored_vm(1, NodeId(1), &[])]);
    let own = disk(&world, 1);
    world.run(copy(11, "v1@a", id(1))).unwrap();
    assert!(world.plan(NodeId(1)).volumes.iter().any(|volume| volume.copy_of == Some(own.id.untyped())));
    assert!(world.run(remove(1)).is_err(), "the copy needs it");
    world.settle();
    let back = new_volume(12, &own.name, |new| (new.copy_of, new.replace) = (Some(id(11)), true));
    assert!(world.run(back.clone()).is_err());
    world.settled([stop(1), back, start(1)]);
    assert_eq!(world.plan(NodeId(1)).vms[0].mounts[0].volume, volume_id(12));
    for snapshot in [world.volume("v1@a"), Arc::clone(world.state().volume(own.id).unwrap())] {
        let of = snapshot.copy_of.clone().unwrap();
        assert!(
            snapshot.name.starts_with("v1@") && of.is_vm && of.id == id(1) && of.image.is_some(),
            "{of:?}"
        );
    }
    world.settled([remove(1)]);
    assert_eq!(world.state().volumes.len(), 2);
}

#[test]
fn it_grows_by_the_room_of_its_pool() {
    let unsized_disk = |spec: &mut VmSpec| {
        (spec.storage, spec.default_sizes.disk_mib) = (Some("ceph".into()), Some(spec.disk_mib));
    };
    let mut world = World::with([vm_with(1, NodeId(1), &[], unsized_disk)]);
    let (name, revision) = ("ceph".to_owned(), world.state().storage("ceph").unwrap().revision);
    let access = world.state().node(NodeId(1)).unwrap().offer.storages["ceph"].clone();
    let space = Some(Space { used_bytes: 0, free_bytes: 2024 << 20 });
    let filling =
        Filling { disk: disk(&world, 1).id.untyped(), capacity_mib: 1000, stored_mib: None, free_mib: 0 };
    world.settled([
        StorageCommand::Report { name, revision, node: NodeId(1), access, space }.into(),
        Command::Vm { id: id(1), epoch: 1, change: VmChange::Filling(filling) },
    ]);
    let sizes =
        [disk(&world, 1).size_mib, world.vm(1).spec.disk_mib, world.state().usage("default".into()).disk_mib];
    assert_eq!(sizes, [1524; 3]);
}

#[test]
fn a_node_that_returns_gets_no_lease_for_a_plan_with_a_vm_that_starts_elsewhere() {
    let mut world = World::with([stored_vm(1, NodeId(1), &[])]);
    world.lose(NodeId(1));
    world.run(stop(1)).unwrap();
    world.run(start(1)).unwrap();
    assert!(world.vm(1).is_released());
    assert_eq!(world.state().node(NodeId(1)).unwrap().lease_from(), world.plan(NodeId(1)).generation.0);
}

#[test]
fn a_refused_start_goes_elsewhere_only_if_another_node_has_its_storages() {
    let mut world = World::with([drain(NodeId(2))]);
    world.run(stored_vm(1, NodeId(1), &[])).unwrap();
    world.run(stored_vm(2, NodeId(1), &["data:fast"])).unwrap();
    assert_eq!([1, 2].map(|number| world.state().goes_elsewhere(&world.vm(number), 1)), [true, false]);
}
