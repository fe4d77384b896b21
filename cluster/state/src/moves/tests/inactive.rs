//! VMs that are paused, suspended or asleep.

use blixard_api::placement::RestartWhen;
use blixard_api::removal::AutoRemove;
use blixard_api::service::BackendState;
use blixard_vmm_api::guest::secret::SECRETS_WORD;
use serde_json::json;

use super::*;
use crate::secret::{Sealed, SecretChange, SecretCommand};
use crate::{KernelRecord, VolumeRefusal};

fn report(observed: Observed) -> Command {
    Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed: observed.into() }
}

#[test]
fn a_suspended_vm_has_not_ended_and_needs_room_only_to_continue() {
    let first = vm_with(1, NodeId(1), &["data:local"], |spec| {
        (spec.restart.when, spec.auto_remove) = (RestartWhen::Always, Some(AutoRemove::default()));
    });
    let mut world = World::with([room_for(NodeId(1), 1), first]);
    world.run(suspend(1)).unwrap();
    assert_eq!(world.used(NodeId(1)), 1, "its memory is not written yet");
    world.settled([suspend(1)]);
    let vm1 = world.vm(1);
    assert_eq!((world.place(1), world.used(NodeId(1))), ((NodeId(1), 1, Phase::Suspended), 0));
    assert!(!vm1.is_over() && vm1.ending().is_none());
    assert!(matches!(
        world.run(vm(2, NodeId(1), &["data:local"])),
        Err(Refusal::Volume(VolumeRefusal::InUse { .. }))
    ));
    let removal = Command::DeleteVm { id: id(1), force: false, if_generation: None };
    assert_eq!(world.run(removal), Err(Refusal::Runs("v1".into())));

    world.settled([vm(2, NodeId(1), &[])]);
    let restart = Command::RestartVm { id: id(1), grace_ms: 1, if_generation: None };
    let larger = update(&vm1, |it| (it.spec.vcpus, it.restart_grace_ms) = (2, Some(1)));
    for command in [set(1, None), start(1), restart, larger] {
        assert!(matches!(world.run(command), Err(Refusal::NoRoom { .. })));
    }
    world.settled([stop(2), start(1)]);
    assert_eq!((world.place(1), world.used(NodeId(1))), ((NodeId(1), 1, Phase::Running), 1));
    world.events.retain(|event| event.starts_with("v1"));
    assert_eq!(world.events, ["v1 suspended", "v1 resumed"]);
}

#[test]
fn a_suspended_vm_waits_for_a_lost_node_and_can_continue_on_another_one() {
    let mut world =
        World::with([vm(1, NodeId(1), &[]), vm(2, NodeId(2), &[]), suspend(1), room_for(NodeId(3), 0)]);
    world.lose(NodeId(1));
    world.settle();
    assert_eq!(world.place(1), (NodeId(1), 1, Phase::Suspended));
    world.regain(NodeId(1));
    assert_eq!(
        world.state().targets(&world.group(1).unwrap()),
        [NodeId(2), NodeId(3)],
        "it could not run on the third"
    );
    world.settled([begin(1, NodeId(2))]);
    assert_eq!((world.place(1), world.used(NodeId(2))), ((NodeId(2), 1, Phase::Suspended), 1));
    world.settled([set(1, None)]);
    assert_eq!((world.place(1), world.boots.len()), ((NodeId(2), 1, Phase::Running), 2));
}

#[test]
fn a_paused_vm_is_no_backend_and_is_not_restarted_for_its_health() {
    let mut world = World::with([vm_with(1, NodeId(1), &[], |spec| spec.restart.when = RestartWhen::Always)]);
    let health = serde_json::from_value(json!({ "state": "unhealthy", "output": "" })).unwrap();
    world.run(report(Observed { health, ..world.vm(1).observed.clone() })).unwrap();
    assert!(world.vm(1).restarts_for_health());
    world.run(set(1, Some(Inactive::Paused))).unwrap();
    assert!(!world.vm(1).restarts_for_health());
    assert_eq!(world.state().backend_state(&world.vm(1)), BackendState::Unreachable);
    world.settle();
    assert_eq!((world.place(1), world.used(NodeId(1))), ((NodeId(1), 1, Phase::Paused), 1));
    assert!(matches!(refusal(world.run(suspend(1))), MoveRefusal::Inactive { .. }));
}

#[test]
fn a_pause_or_suspension_ends_with_its_start() {
    let restart = Command::RestartVm { id: id(1), grace_ms: 1, if_generation: None };
    for inactive in [Inactive::Paused, Inactive::Suspended] {
        for commands in [vec![stop(1), start(1)], vec![restart.clone()]] {
            let mut world = World::with([vm(1, NodeId(1), &[]), set(1, Some(inactive))]);
            world.settled(commands);
            assert_eq!(
                (world.place(1), world.plan(NodeId(1)).vms[0].inactive),
                ((NodeId(1), 2, Phase::Running), None)
            );
        }
    }
    let mut world = World::with([vm(1, NodeId(1), &[]), stop(1)]);
    for command in [suspend(1), set(1, None)] {
        assert_eq!(refusal(world.run(command)), MoveRefusal::NotRunning("v1".into()));
    }
}

#[test]
fn a_suspension_that_fails_is_given_up_and_can_be_tried_again() {
    let mut world = World::with([vm(1, NodeId(1), &[])]);
    let reason = Some("it cannot be suspended: the disk is full".to_owned());
    let failed = report(Observed {
        reason: reason.clone(),
        cause: Some(blixard_agent_api::report::ReasonKind::SuspensionFailed),
        ..world.vm(1).observed.clone()
    });
    for _ in 0..2 {
        world.run(suspend(1)).unwrap();
        assert_eq!((world.vm(1).inactive, &world.vm(1).observed.reason), (Some(Inactive::Suspended), &None));
        world.run(failed.clone()).unwrap();
        assert_eq!((world.plan(NodeId(1)).vms[0].inactive, &world.vm(1).observed.reason), (None, &reason));
    }
    assert_eq!(world.events, ["v1 not-suspended it cannot be suspended: the disk is full"; 2]);
}

#[test]
fn a_sleeping_vm_keeps_its_room_and_its_idle_time_changes_without_a_restart() {
    let mut world = World::with([vm(1, NodeId(1), &[])]);
    let change = update(&world.vm(1), |it| {
        (it.attachments.idle_suspend_ms, it.restart_grace_ms) = (Some(5000), Some(1));
    });
    world.settled([change]);
    assert_eq!((world.plan(NodeId(1)).vms[0].idle_suspend_ms, world.vm(1).start), (Some(5000), 1));
    world.run(report(Observed { asleep: true, can_migrate: false, ..world.vm(1).observed.clone() })).unwrap();
    assert_eq!((world.used(NodeId(1)), world.group(1).unwrap().live), (1, Some(id(1))));
    world.settle();
    assert_eq!(world.events, ["v1 changed", "v1 asleep", "v1 awake"]);
}

#[test]
fn vms_with_secrets_or_shared_volumes_are_suspended_and_the_agent_knows_of_the_secrets() {
    let change = SecretChange::Set(Sealed { key: "k".into(), data: "d".into() });
    let secret = SecretCommand { project: "default".into(), name: "db".into(), if_generation: None, change };
    let kernel =
        KernelRecord { takes_secrets: true, stacks_mounts: true, ..crate::testing::kernel("default") };
    let sharing = blixard_vmm_api::share::Sharing { has_virtiofsd: true, ..Default::default() };
    let mut with_secret = vm(1, NodeId(1), &[]);
    let Command::CreateVm { attachments, .. } = &mut with_secret else { panic!() };
    attachments.secrets = vec![serde_json::from_value(json!({ "name": "db" })).unwrap()];
    let mut world = World::with([
        Command::Secret(Box::new(secret)),
        Command::PutKernel(Box::new(kernel)),
        Command::Node { node: NodeId(1), change: NodeChange::Sharing(sharing) },
        new_volume(10, "files", |new| new.shared = true),
        with_secret,
        vm(2, NodeId(1), &["files:any"]),
    ]);
    for number in [1, 2] {
        world.run(update(&world.vm(number), |it| it.attachments.idle_suspend_ms = Some(5000))).unwrap();
        world.run(suspend(number)).unwrap();
    }
    let without = update(&world.vm(1), |it| it.attachments.secrets.clear());
    world.run(without).unwrap();
    let plan = world.plan(NodeId(1));
    assert!(
        plan.vms
            .iter()
            .all(|vm| (vm.inactive, vm.idle_suspend_ms) == (Some(Inactive::Suspended), Some(5000)))
    );
    assert!(plan.vms[0].cmdline.contains(SECRETS_WORD), "its guest still has them");
}

#[test]
fn a_shared_volume_needs_virtiofsd_on_the_target_and_a_restart_of_its_running_vms() {
    let sharing = blixard_vmm_api::share::Sharing { has_virtiofsd: true, ..Default::default() };
    let kernel = KernelRecord { stacks_mounts: true, ..crate::testing::kernel("default") };
    let mut world = World::with([
        Command::PutKernel(Box::new(kernel)),
        Command::Node { node: NodeId(1), change: NodeChange::Sharing(sharing) },
        new_volume(10, "files", |new| new.shared = true),
        vm(1, NodeId(1), &["files:any"]),
    ]);
    let shared = world.group(1).unwrap();
    assert_eq!(shared.reason.as_deref(), Some("it has a shared volume"));
    assert!(world.state().why_no_target(&shared).starts_with("n2, n3: shared volumes need virtiofsd"));
    world.settled([suspend(1)]);
    assert_eq!(world.group(1).unwrap().reason, None, "alone it moves with its memory");
    world.settled([vm(2, NodeId(1), &["files:any"])]);
    assert_eq!(
        world.group(2).unwrap_err(),
        MoveRefusal::Inactive { vm: "v1".into(), is: "suspended".into() }
    );
}
