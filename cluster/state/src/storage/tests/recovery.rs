//! A cluster that is restored from a backup adopts storages and claims from its hosts.

use blixard_agent_api::{Run, VmPlan};
use blixard_api::restore::FinishRestore;
use blixard_api::vm::Phase::{self, Running};

use super::*;
use crate::plan::plan_for;
use crate::recovery::{RecoveryCommand, compare};
use crate::testing::storage;
use crate::{Observed, State};

/// Compares the host of a node, which has the plan of this state.
fn hear(world: &mut World, node: NodeId, of: &State) {
    let observed = |plan: &VmPlan| {
        let phase = if plan.run == Run::Running { Running } else { Phase::Stopped };
        Some(Observed { phase, guest_ready: phase == Running, ..Observed::nothing(plan.start.0) })
    };
    for command in compare::commands(world.state(), node, &plan_for(of, node).unwrap(), observed) {
        world.run(command.clone()).unwrap();
        world.run(command).unwrap();
    }
}

/// Changes the cluster, and goes back to the state before that. Returns the lost state.
fn lose(world: &mut World, change: impl FnOnce(&mut World)) -> State {
    let backup = world.state().clone();
    change(world);
    let lost = world.state().clone();
    world.cluster.recover(&backup);
    lost
}

fn finish(options: serde_json::Value) -> Command {
    let options: FinishRestore = serde_json::from_value(options).unwrap();
    Command::Recovery(Box::new(RecoveryCommand::Finish(options)))
}

#[test]
fn the_host_with_the_highest_claim_gets_a_volume_in_whatever_order_hosts_answer() {
    for order in [[1, 2, 3], [2, 1, 3]] {
        for is_cut_off in [false, true] {
            let mut world = World::with([stored_vm(1, NodeId(1), &["data"])]);
            let mut first_host = None;
            let lost = lose(&mut world, |world| {
                world.settled([vm(9, NodeId(1), &[]), remove(9)]);
                first_host = is_cut_off.then(|| world.state().clone());
                world.lose(NodeId(1));
                world.settle();
            });
            for node in order {
                hear(&mut world, NodeId(node), first_host.as_ref().filter(|_| node == 1).unwrap_or(&lost));
            }
            assert_eq!(world.plan(NodeId(2)).storage, plan_for(&lost, NodeId(2)).unwrap().storage);
            assert_eq!((world.plan(NodeId(1)).volumes.len(), world.plan(NodeId(1)).vms.len()), (0, 0));
            assert!(world.vm(1).is_portable() && world.plan(NodeId(2)).vms[0].mounts.len() == 2);
            // It is stopped if the host that was cut off has got a plan with it again.
            world.settled([start(1), finish(serde_json::json!({}))]);
            assert_eq!((world.place(1), world.volume("data").node), ((NodeId(2), Running), Some(NodeId(2))));
        }
    }
}

#[test]
fn newer_storages_disks_and_replacements_are_adopted_and_a_stopped_vm_keeps_its_mounts() {
    let mut world = World::with([vm(1, NodeId(1), &["data"]), stop(1)]);
    let lost = lose(&mut world, |world| {
        storage(&mut world.cluster, "new", &[NodeId(2)]);
        storage(&mut world.cluster, "unused", &[NodeId(2)]);
        world.settled([copy(11, "data@a", world.id_of("data"))]);
        world.settled([new_volume(12, "data", |new| (new.copy_of, new.replace) = (Some(id(11)), true))]);
        world.settled([vm_with(2, NodeId(2), &["data"], |spec| spec.storage = Some("new".into()))]);
    });
    for node in [2, 1, 3].map(NodeId) {
        hear(&mut world, node, &lost);
    }
    for node in [1, 2].map(NodeId) {
        let (now, then) = (world.plan(node), plan_for(&lost, node).unwrap());
        assert_eq!(
            (now.storage, now.volumes, &now.vms[0].mounts),
            (then.storage, then.volumes, &then.vms[0].mounts)
        );
    }
    assert_eq!(world.vm(1).attachments.mounts, mounts(&["data"]));
    assert_eq!((world.vm(2).spec.storage.as_deref(), world.vm(2).has_own_volume), (Some("new"), true));
    assert_eq!(world.state().usage("default".into()), lost.usage("default".into()));
}

#[test]
fn a_volume_whose_host_never_answers_is_not_claimed_early_and_not_deleted() {
    let mut world = World::with([vm(1, NodeId(1), &["data"]), stop(1)]);
    let lost = lose(&mut world, |world| world.settled([vm(2, NodeId(2), &["data"]), remove(2)]));
    hear(&mut world, NodeId(1), &lost);
    hear(&mut world, NodeId(3), &lost);
    let claim = lost.volume_named("default".into(), "data").unwrap().claim;
    assert!(world.run(vm(3, NodeId(3), &["data"])).is_err() && world.volume("data").claim < claim);
    let host = world.state().node_name(NodeId(2));
    world.settled([finish(serde_json::json!({ "without": [host] })), start(1)]);
    assert!(world.volume("data").claim > claim && world.place(1) == (NodeId(1), Running));
}

#[test]
fn a_move_of_the_backup_deletes_nothing() {
    let mut world = World::with([vm(1, NodeId(1), &["data:local"]), stop(1)]);
    let original = world.id_of("data");
    world.run(move_to(11, original, "ceph", None)).unwrap();
    let lost = lose(&mut world, |world| {
        world.settled([
            StorageCommand::CancelMove { project: "default".into(), of: original }.into(),
            start(1),
        ]);
    });
    for node in [1, 2, 3].map(NodeId) {
        hear(&mut world, node, &lost);
    }
    world.settled([Command::Volume(VolumeCommand::Report {
        id: volume_id(11),
        node: NodeId(1),
        exists: true,
        problem: None,
    })]);
    assert_eq!((world.id_of("data"), world.place(1)), (original, (NodeId(1), Running)));
}

#[test]
fn a_vm_waits_for_the_host_of_a_replacement_instead_of_mounting_the_replaced_volume() {
    let mut world = World::with([vm(1, NodeId(1), &["data"]), stop(1)]);
    let lost = lose(&mut world, |world| {
        world.settled([copy(11, "data@a", world.id_of("data"))]);
        world.settled([new_volume(12, "data", |new| (new.copy_of, new.replace) = (Some(id(11)), true))]);
        world.settled([vm(2, NodeId(2), &["data"]), remove(2)]);
    });
    hear(&mut world, NodeId(1), &lost);
    assert_eq!(world.run(start(1)), Err(crate::VolumeRefusal::Unknown("data".into()).into()));
    hear(&mut world, NodeId(2), &lost);
    hear(&mut world, NodeId(3), &lost);
    world.settled([start(1)]);
    assert_eq!(world.plan(NodeId(1)).vms[0].mounts[0].volume, volume_id(12));
}

#[test]
fn a_disk_that_was_to_expire_stays_because_a_vm_may_have_mounted_it() {
    let keep = blixard_api::removal::KeepDisk::Fallback;
    let removal = Command::DeleteVmKeepingDisk { id: id(1), force: true, keep, if_generation: None };
    let mut world = World::with([stored_vm(1, NodeId(1), &[]), removal]);
    let name = crate::storage::own_volume_name(id(1));
    let lost = lose(&mut world, |world| world.settled([vm(2, NodeId(2), &[&name])]));
    hear(&mut world, NodeId(1), &lost);
    hear(&mut world, NodeId(3), &lost);
    world.cluster.now_ms += 8 * 86_400_000;
    world.settled([finish(serde_json::json!({ "without": ["n2"] }))]);
    assert!(!world.state().awaits_operator() && world.volume(&name).exists);
}
