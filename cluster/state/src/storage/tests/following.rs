//! Stored volumes follow their VMs, and leave nodes that are lost, drained or removed.

use blixard_agent_api::Run;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::Phase::{Failed, Running, Stopped};

use super::*;
use crate::job::apply::tests::job;
use crate::testing::job_id;
use crate::vm::disk::{Cause, Tie};
use crate::{JobCommand, VmChange, VolumeRefusal};

fn waiting_vm(number: u128, node: NodeId, volumes: &[&str]) -> Command {
    vm_with(number, node, volumes, |spec| spec.placement.on_node_loss = OnNodeLoss::Wait)
}

fn place(world: &mut World, number: u128, node: NodeId) -> Outcome {
    let epoch = world.vm(number).epoch;
    world.run(Command::Vm { id: id(number), epoch, change: VmChange::Place { node } })
}

#[test]
fn one_command_gives_another_node_the_vm_of_a_lost_node_and_its_volumes() {
    let mut world =
        World::with([vm(1, NodeId(1), &["data", "log:fast"]), vm(2, NodeId(1), &["mixed", "here:local"])]);
    let planned: Vec<_> = world.plan(NodeId(1)).vms.iter().map(|vm| vm.on_lease_end).collect();
    assert_eq!(planned, [OnLeaseEnd::Freeze, OnLeaseEnd::RunOn]);
    let before = world.volume("data");
    assert!(matches!(place(&mut world, 1, NodeId(2)), Err(Refusal::NotReleased(_))));
    world.lose(NodeId(1));
    assert!(place(&mut world, 1, NodeId(3)).unwrap_err().to_string().contains("cannot use its storage"));
    world.cluster.now_ms = 5;
    place(&mut world, 1, NodeId(2)).unwrap();
    let plan = world.plan(NodeId(2));
    assert_eq!((plan.vms[0].run, plan.vms[0].mounts.len()), (Run::Running, 2));
    assert_eq!(plan.storage.volumes[&before.id].number, before.claim + 1, "whatever the clock says");
    assert!(plan.volumes.iter().all(|volume| volume.exists), "a missing image is a loss");
    assert_eq!(world.state().node(NodeId(1)).unwrap().lease_from(), world.plan(NodeId(1)).generation.0);
    world.settle();
    assert_eq!(
        (world.place(2).0, world.volume("mixed").node),
        (NodeId(1), Some(NodeId(1))),
        "it may still run there"
    );
    world.regain(NodeId(1));
    world.settle();
    assert_eq!((world.place(1), world.volume("data").node), ((NodeId(2), Running), Some(NodeId(2))));
}

#[test]
fn a_stopped_vm_is_planned_without_mounts_while_its_volume_is_elsewhere() {
    let mut world = World::with([vm(1, NodeId(1), &["data", "here:local"])]);
    assert!(matches!(
        world.run(vm(2, NodeId(2), &["data"])),
        Err(Refusal::Volume(VolumeRefusal::InUse { .. }))
    ));
    world.run(stop(1)).unwrap();
    assert!(world.run(vm(2, NodeId(2), &["data"])).is_err(), "it has not ended yet");
    world.settle();
    world.settled([vm(2, NodeId(2), &["data"])]);
    assert_eq!((world.volume("data").node, world.plan(NodeId(1)).vms[0].mounts.len()), (Some(NodeId(2)), 0));
    assert!(world.plan(NodeId(1)).vms[0].has_volume && world.run(start(1)).is_err());
    // It has ended, and its restart policy would start it.
    world.settled([stop(2), start(1)]);
    assert_eq!((world.volume("data").node, world.plan(NodeId(1)).vms[0].mounts.len()), (Some(NodeId(1)), 2));
    world.end(1, Stopped);
    world.settle();
    world.settled([start(2), stop(2)]);
    assert_ne!(world.plan(NodeId(1)).vms[0].run, Run::Running);
    world.settled([update(&world.vm(1), |it| {
        it.spec.restart.when = blixard_api::placement::RestartWhen::Always
    })]);
    assert_eq!((world.place(1), world.volume("data").node), ((NodeId(1), Running), Some(NodeId(1))));
}

#[test]
fn the_readers_of_a_volume_are_on_one_node_and_fail_over_together() {
    let mut world = World::with([vm(1, NodeId(1), &["data:ro"]), vm(2, NodeId(1), &["data:ro"])]);
    assert!(matches!(world.run(vm(3, NodeId(2), &["data:ro"])), Err(Refusal::NoRoom { .. })));
    assert_eq!(world.state().may_give_up_disk(&world.vm(1), Cause::Drain), Err(Tie::Readers));
    world.lose(NodeId(1));
    place(&mut world, 1, NodeId(3)).unwrap();
    assert!(matches!(refusal(place(&mut world, 2, NodeId(2))), StorageRefusal::Held { .. }));
    world.regain(NodeId(1));
    world.settle();
    assert_eq!([world.place(1), world.place(2)], [(NodeId(3), Running); 2]);

    world.settled([waiting_vm(3, NodeId(3), &["data:ro"])]);
    world.lose(NodeId(3));
    world.settle();
    assert_eq!(
        (world.place(1).0, world.volume("data").node),
        (NodeId(3), Some(NodeId(3))),
        "the third one may still read"
    );
}

#[test]
fn a_vm_that_was_stopped_on_a_lost_node_gives_up_its_volume_only_if_it_cannot_run() {
    let mut world = World::with([vm(1, NodeId(1), &["a"]), waiting_vm(2, NodeId(1), &["b"])]);
    world.lose(NodeId(1));
    world.run(remove(1)).unwrap();
    world.settled([stop(2), vm(3, NodeId(2), &["a"])]);
    assert!(world.run(vm(4, NodeId(2), &["b"])).is_err());
    assert_eq!([world.volume("a").node, world.volume("b").node], [Some(NodeId(2)), Some(NodeId(1))]);
    // The model has no operator, who would have switched the host off.
    world.end(2, Stopped);
    world.settled([
        Command::Node { node: NodeId(1), change: NodeChange::ForceDown },
        vm(4, NodeId(2), &["b"]),
    ]);
    assert_eq!(world.place(4), (NodeId(2), Running));
}

#[test]
fn a_copy_keeps_its_original_on_a_live_node_but_does_not_delay_a_failover() {
    let mut world = World::with([vm(1, NodeId(1), &["data"]), stop(1)]);
    let of = world.id_of("data");
    world.run(copy(11, "data@a", of)).unwrap();
    world
        .run(new_volume(12, "clone", |new| (new.copy_of, new.storage) = (Some(of), Some("local".into()))))
        .unwrap();
    assert!(world.run(vm(2, NodeId(2), &["data"])).is_err());
    world.run(start(1)).unwrap();
    assert_eq!(world.state().may_give_up_disk(&world.vm(1), Cause::Drain), Err(Tie::Copy));
    world.lose(NodeId(1));
    place(&mut world, 1, NodeId(2)).unwrap();
    world.regain(NodeId(1));
    world.settle();
    assert_eq!((world.volume("data@a").node, world.volume("data@a").exists), (Some(NodeId(2)), true));
    let clone = world.volume("clone");
    assert!(!clone.exists && clone.problem.is_some() && world.plan(NodeId(1)).volumes[0].import);
}

#[test]
fn idle_volumes_leave_a_lost_or_drained_node_so_that_copies_and_deletions_go_on() {
    for is_lost in [true, false] {
        let mut world = World::with([
            vm(1, NodeId(1), &["idle", "gone"]),
            remove(1),
            waiting_vm(2, NodeId(1), &["used"]),
        ]);
        world.settled([copy(11, "idle@a", world.id_of("idle")), vm(3, NodeId(1), &["here:local"])]);
        assert_eq!(world.state().storage_upkeep(), []);
        if is_lost {
            world.lose(NodeId(1))
        } else {
            drop(world.run(drain(NodeId(1))))
        }
        let gone = world.volume("gone").id;
        world.settled([delete(gone), copy(12, "clone", id(11))]);
        let nodes = ["idle", "idle@a", "clone", "used", "here"]
            .map(|name| world.volume(name).node == Some(NodeId(1)));
        assert_eq!(nodes, [false, false, false, true, true]);
        assert!(world.volume("clone").exists && world.state().volume(gone).is_none());
        assert_eq!(world.state().storage_upkeep(), []);
    }
}

#[test]
fn a_removed_node_leaves_its_stored_volumes_and_stopped_portable_vms_to_others() {
    let mut world =
        World::with([stored_vm(1, NodeId(1), &["data"]), vm(2, NodeId(1), &["old:fast"]), remove(2)]);
    assert!(matches!(world.run(remove_node(NodeId(1))), Err(Refusal::InUse { .. })));
    world.end(1, Stopped);
    world.settle();
    world.settled([remove_node(NodeId(1))]);
    assert_eq!(
        (world.vm(1).has_node(), world.place(1).1, world.volume("old").node),
        (true, Stopped, Some(NodeId(2)))
    );
    world.settled([start(1)]);
    assert_eq!((world.place(1).1, world.volume("data").node), (Running, Some(world.vm(1).node)));
    world.settled([stop(1)]);
    let last = world.run(remove_node(NodeId(2))).unwrap_err().to_string();
    assert!(last.contains("the volume \"old\""), "no other node has its storage: {last}");
}

#[test]
fn only_a_start_after_a_failure_raises_the_claim() {
    let mut world = World::with([vm(1, NodeId(1), &["data"])]);
    let first = world.volume("data").claim;
    world.settled([stop(1), start(1)]);
    assert_eq!(world.volume("data").claim, first);
    world.end(1, Failed);
    world.settle();
    world.cluster.now_ms += 60_000;
    world.settled([start(1)]);
    assert_eq!(world.volume("data").claim, first + 60_000);
}

#[test]
fn an_attempt_reads_a_snapshot_on_any_node_unless_the_writer_runs() {
    let mut world = World::with([vm(1, NodeId(1), &["data"])]);
    let mut new = job(|settings| settings.schedule = None);
    new.attachments.mounts = mounts(&["data:ro"]);
    world.run(Command::Job(JobCommand::Put(Box::new(new)))).unwrap();
    let needed =
        |world: &World| world.state().attempt_needs(world.state().jobs().next().unwrap()).unwrap().node;
    assert_eq!(needed(&world), Some(NodeId(1)));
    world.settled([stop(1)]);
    assert_eq!(needed(&world), None);
    world.settled([Command::Job(JobCommand::Begin {
        id: job_id(100),
        run: 1,
        attempt: 1,
        node: NodeId(2),
        waits: false,
    })]);
    let plan = world.plan(NodeId(2));
    assert!(
        plan.vms[0].mounts[0].private && plan.vms[0].run == Run::Running && plan.storage.volumes.len() == 2
    );
    world.settled([start(1)]);
    assert_eq!(
        (world.volume("data").node, world.plan(NodeId(2)).storage.volumes.len()),
        (Some(NodeId(1)), 1)
    );
}

#[test]
fn a_failed_snapshot_neither_ties_its_original_nor_is_taken_later_on_another_node() {
    let mut world = World::with([stored_vm(1, NodeId(1), &["data"]), drain(NodeId(3))]);
    world.run(copy(11, "data@a", world.id_of("data"))).unwrap();
    let report = |node, problem: Option<&str>| {
        let problem = problem.map(Into::into);
        Command::Volume(VolumeCommand::Report { id: volume_id(11), node, exists: false, problem })
    };
    world.run(report(NodeId(1), Some("too late"))).unwrap();
    assert_eq!(world.state().may_give_up_disk(&world.vm(1), Cause::Drain), Ok(()));
    world.lose(NodeId(1));
    place(&mut world, 1, NodeId(2)).unwrap();
    world.settle();
    world.settled([report(NodeId(2), None)]);
    let snapshot = world.volume("data@a");
    assert_eq!(
        (snapshot.node, snapshot.exists, snapshot.problem.as_deref()),
        (Some(NodeId(2)), false, Some("too late"))
    );
}

#[test]
fn a_copy_does_not_take_a_vm_off_its_lost_node() {
    let mut world = World::with([vm(1, NodeId(1), &["data"])]);
    world.lose(NodeId(1));
    let of = Some(world.id_of("data"));
    let elsewhere = new_volume(11, "clone", |new| (new.copy_of, new.node) = (of, Some(NodeId(2))));
    assert!(matches!(refusal(world.run(elsewhere)), StorageRefusal::Held { .. }));
}

#[test]
fn a_stopped_vm_waits_for_the_agent_of_a_node_that_is_up() {
    let mut world = World::with([stored_vm(1, NodeId(1), &[])]);
    world.settled([stop(1)]);
    let trouble = serde_json::from_str(r#"{"lost": false, "reason": "it does not answer"}"#).unwrap();
    world.run(Command::Node { node: NodeId(1), change: NodeChange::Agent(Some(trouble)) }).unwrap();
    world.run(start(1)).unwrap();
    assert!(!world.vm(1).is_released(), "the node's lease would need a plan that its agent cannot get");
}

#[test]
fn a_vm_whose_disk_has_left_a_storage_has_no_disk_for_a_snapshot_with_memory() {
    let mut world = World::with([stored_vm(1, NodeId(1), &[])]);
    world.settled([stop(1)]);
    world.settled([move_to(9, id(1), "local", None)]);
    world.settled([start(1)]);
    let (project, name) = ("default".into(), "f".into());
    let fork = Command::ForkVm {
        id: id(3),
        project,
        name,
        of: id(1),
        with: id(3),
        suspended: true,
        own: Box::default(),
    };
    assert!(matches!(refusal(world.run(fork)), StorageRefusal::Memory(_)));
}
