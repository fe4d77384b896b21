//! Tests which ends of a VM lead to its automatic removal.

use blixard_api::removal::AutoRemove;
use blixard_api::vm::VmSpec;
use blixard_vmm_api::ExitReason;

use super::*;
use crate::plan::plan_for;
use crate::testing::{Cluster, create, create_with_volume, id};
use crate::{Command, Departure, NodeId, Observed, VmChange, VmUpdate, VolumeCommand};

fn running(mut command: Command) -> Cluster {
    let Command::CreateVm { spec, .. } = &mut command else { panic!() };
    spec.auto_remove = Some(AutoRemove::default());
    let mut cluster = Cluster::new(16);
    cluster.run(command).unwrap();
    assert_eq!(report(&mut cluster, seen(1, Phase::Running)), None);
    cluster
}

fn seen(start: u64, phase: Phase) -> Observed {
    Observed { phase, guest_ready: true, ..Observed::nothing(start) }
}

fn report(cluster: &mut Cluster, observed: Observed) -> Option<Ending> {
    cluster
        .run(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed: observed.into() })
        .unwrap();
    cluster.state.vm(id(1)).unwrap().ending()
}

fn change(change: VmChange) -> Command {
    Command::Vm { id: id(1), epoch: 1, change }
}

/// Like `update --now`.
fn update(edit: fn(&mut VmSpec)) -> Command {
    let json = r#"{"name":"a","spec":{"image":"img","auto_remove":{}},"restart_grace_ms":0}"#;
    let mut update: Box<VmUpdate> = serde_json::from_str(json).unwrap();
    edit(&mut update.spec);
    Command::UpdateVm { id: id(1), update, if_generation: None }
}

#[test]
fn an_end_a_failure_and_a_boot_of_the_host_remove_the_vm_but_not_its_named_volume() {
    let interrupted = Observed { interrupted: true, ..seen(1, Phase::Stopped) };
    for end in [seen(1, Phase::Stopped), seen(1, Phase::Failed), interrupted] {
        let mut cluster = running(create_with_volume(1, "a"));
        let remove = change(VmChange::Remove(report(&mut cluster, end).unwrap()));
        assert_eq!(cluster.vm(remove.clone()), cluster.vm(remove), "a repetition changes nothing");
        let plan = plan_for(&cluster.state, NodeId(1)).unwrap();
        assert_eq!((plan.removed, plan.volumes.len()), (vec![id(1)], 1));
        cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
        assert_eq!(cluster.state.usage("default".into()).vms, 0);
    }
}

#[test]
fn a_stopped_vm_is_removed_only_after_its_shutdown() {
    let mut cluster = running(create(1, "a"));
    assert_eq!(cluster.vm(Command::StopVm { id: id(1), grace_ms: 9, if_generation: None }).ending(), None);
    assert_eq!(report(&mut cluster, seen(1, Phase::Stopping)), None);
    assert!(report(&mut cluster, seen(1, Phase::Stopped)).is_some());
}

#[test]
fn a_restart_an_update_and_a_drain_do_not_remove_it() {
    for command in [
        Command::RestartVm { id: id(1), grace_ms: 0, if_generation: None },
        update(|spec| spec.vcpus = 2),
        change(VmChange::Evict { why: Departure::Drained, grace_ms: 0 }),
    ] {
        let mut cluster = running(create(1, "a"));
        cluster.run(command.clone()).unwrap();
        assert_eq!(report(&mut cluster, seen(1, Phase::Stopped)), None, "{command:?}");
    }
}

#[test]
fn reboots_of_the_guest_a_suspension_and_the_end_of_a_rescue_do_not_remove_it() {
    let mut cluster = running(create(1, "a"));
    for start in [1, 2] {
        let reboot = Observed { exit: Some(ExitReason::Reset), ..seen(start, Phase::Stopped) };
        assert_eq!(report(&mut cluster, reboot), None);
    }
    assert!(cluster.state.vm(id(1)).unwrap().has_ended(), "the second reboot has a pause");
    cluster.run(Command::RescueVm { id: id(1), if_generation: None }).unwrap();
    assert_eq!(report(&mut cluster, seen(3, Phase::Stopped)), None);
    assert_eq!(report(&mut running(create(1, "a")), seen(1, Phase::Suspended)), None);
}

#[test]
fn a_removal_has_no_effect_after_a_start_a_change_or_a_hold() {
    for command in [
        Command::StartVm { id: id(1), if_generation: None },
        update(|spec| spec.auto_remove = None),
        update(|spec| spec.labels = [("keep".into(), "yes".into())].into()),
        change(VmChange::Hold),
    ] {
        let mut cluster = running(create(1, "a"));
        let ending = report(&mut cluster, seen(1, Phase::Stopped)).unwrap();
        let vm = cluster.vm(command);
        assert_eq!(cluster.vm(change(VmChange::Remove(ending))), vm);
    }
}

#[test]
fn forks_do_not_inherit_the_setting_and_it_changes_without_a_restart() {
    let mut cluster = running(create(1, "a"));
    let (project, name) = ("default".into(), "b".into());
    let fork = Command::ForkVm {
        id: id(2),
        project,
        name,
        of: id(1),
        with: id(2),
        suspended: false,
        own: Box::default(),
    };
    assert_eq!(cluster.vm(fork).spec.auto_remove, None);
    assert_eq!(cluster.vm(update(|spec| spec.auto_remove = None)).start, 1);
    assert_eq!(report(&mut cluster, seen(1, Phase::Stopped)), None);
}

#[test]
fn the_removal_waits_for_a_snapshot_of_the_disk() {
    let mut cluster = running(create(1, "a"));
    let copy = serde_json::json!({ "id": id(11), "project": "default", "name": "copy", "copy_of": id(1) });
    cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(copy).unwrap()))).unwrap();
    let remove = change(VmChange::Remove(report(&mut cluster, seen(1, Phase::Stopped)).unwrap()));
    assert!(cluster.run(remove.clone()).is_err());
    let id = cluster.state.volume_named("default".into(), "copy").unwrap().id;
    cluster
        .run(Command::Volume(VolumeCommand::Report { id, node: NodeId(1), exists: true, problem: None }))
        .unwrap();
    assert_eq!(cluster.vm(remove).desired, Desired::Gone);
}
