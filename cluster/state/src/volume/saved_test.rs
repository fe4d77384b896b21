//! Tests snapshots with memory of VMs that have named volumes.

use blixard_agent_api::HostPlan;
use blixard_api::attachments::Attachments;
use blixard_api::project::Quota;
use blixard_api::vm::Phase;

use super::*;
use crate::plan::plan_for;
use crate::testing::{Cluster, create, id, volume_id};
use crate::{Command, NewVolume, NodeId, Observed, Outcome, Proposal, VmUpdate, VolumeCommand};

/// Mounts given as in `name:ro`. New volumes have 100 MiB.
fn mounts(volumes: &[&str]) -> Attachments {
    let mount = |text: &&str| {
        let volume = text.trim_end_matches(":ro").to_owned();
        Mount {
            path: format!("/{volume}"),
            volume,
            read_only: text.ends_with(":ro"),
            size_mib: Some(100),
            ..Mount::default()
        }
    };
    Attachments { mounts: volumes.iter().map(mount).collect(), ..Attachments::default() }
}

fn vm_with(number: u128, name: &str, volumes: &[&str]) -> Command {
    let Command::CreateVm { id, project, name, spec, node, waits, .. } = create(number, name) else {
        panic!()
    };
    Command::CreateVm { id, project, name, spec, node, waits, attachments: Box::new(mounts(volumes)) }
}

fn fork(number: u128, of: u128, suspended: bool) -> Command {
    let (project, name) = ("default".into(), format!("fork-{number}"));
    Command::ForkVm {
        id: id(number),
        project,
        name,
        of: id(of),
        with: id(number),
        suspended,
        own: Box::default(),
    }
}

fn restore() -> Command {
    Command::RestoreVm { id: id(1), snapshot: id(2), if_generation: None }
}

fn delete(number: u128) -> Command {
    Command::DeleteVm { id: id(number), force: true, if_generation: None }
}

fn limit_disk(cluster: &mut Cluster, disk_mib: u64) {
    let quota = Quota { disk_mib: Some(disk_mib), ..Quota::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
}

fn tell(cluster: &mut Cluster, number: u128, phase: Phase) {
    let vm = Arc::clone(cluster.state.vm(id(number)).unwrap());
    let observed = Observed { phase, guest_ready: phase == Phase::Running, ..Observed::nothing(vm.start) };
    let report =
        Command::RecordReport { id: vm.id, node: NodeId(1), epoch: vm.epoch, observed: Box::new(observed) };
    cluster.run(report).unwrap();
}

fn stop(cluster: &mut Cluster, number: u128) {
    cluster.run(Command::StopVm { id: id(number), grace_ms: 1, if_generation: None }).unwrap();
    tell(cluster, number, Phase::Stopped);
}

fn volumes_exist(cluster: &mut Cluster) {
    for volume in plan(cluster).volumes {
        let report = VolumeCommand::Report { id: volume.id, node: NodeId(1), exists: true, problem: None };
        cluster.run(Command::Volume(report)).unwrap();
    }
}

fn set_mounts(cluster: &mut Cluster, volumes: &[&str]) -> Outcome {
    let update = VmUpdate {
        name: "db".into(),
        spec: cluster.state.vm(id(1)).unwrap().spec.as_ref().clone(),
        attachments: mounts(volumes),
        renew_image: false,
        renew_kernel: false,
        restart_grace_ms: None,
        takes_schedules: false,
    };
    cluster.run(Command::UpdateVm { id: id(1), update: Box::new(update), if_generation: None })
}

fn plan(cluster: &Cluster) -> HostPlan {
    plan_for(&cluster.state, NodeId(1)).unwrap()
}

fn id_of(cluster: &Cluster, name: &str) -> VolumeId {
    cluster.state.volume_named("default".into(), name).unwrap().id
}

fn refusal(outcome: Outcome) -> VolumeRefusal {
    match outcome {
        Err(Refusal::Volume(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

/// VM 1, `db`, runs. It writes to `data` and reads `look`.
fn running() -> Cluster {
    let mut cluster = Cluster::new(16);
    cluster.run(vm_with(1, "db", &["data", "look:ro"])).unwrap();
    volumes_exist(&mut cluster);
    tell(&mut cluster, 1, Phase::Running);
    cluster
}

/// The same VM is stopped, and VM 2 is a snapshot of it.
fn saved() -> Cluster {
    let mut cluster = running();
    cluster.run(fork(2, 1, true)).unwrap();
    tell(&mut cluster, 2, Phase::Suspended);
    stop(&mut cluster, 1);
    cluster
}

#[test]
fn a_vm_with_volumes_has_only_suspended_forks() {
    let refused = VolumeRefusal::Fork("db".into());
    assert_eq!(refusal(running().run(fork(2, 1, false))), refused);
    let mut cluster = saved();
    let only = VolumeRefusal::OnlyRestored { snapshot: "fork-2".into(), vm: Some("db".into()) };
    for command in [Command::StartVm { id: id(2), if_generation: None }, fork(3, 2, false), fork(3, 2, true)]
    {
        assert_eq!(refusal(cluster.run(command)), only);
    }
}

#[test]
fn the_copies_count_for_the_quota_until_the_snapshot_is_removed() {
    let mut cluster = running();
    let used = cluster.state.usage("default".into()).disk_mib;
    limit_disk(&mut cluster, 2 * used - 1);
    assert!(matches!(cluster.run(fork(2, 1, true)), Err(Refusal::OverQuota { .. })));
    limit_disk(&mut cluster, 2 * used);
    cluster.run(fork(2, 1, true)).unwrap();
    assert_eq!(cluster.state.usage("default".into()).disk_mib, 2 * used);
    cluster.run(delete(2)).unwrap();
    cluster.run(Command::ForgetVm { id: id(2), epoch: 1 }).unwrap();
    assert_eq!(cluster.state.usage("default".into()).disk_mib, used);
}

#[test]
fn each_restore_gives_the_vm_new_volumes_with_the_old_serial_numbers_and_deletes_none() {
    let mut cluster = saved();
    let snapshot = cluster.state.vm(id(2)).unwrap().fork.unwrap().snapshot;
    let first = ["data", "look"].map(|name| id_of(&cluster, name));
    let mut ids = BTreeSet::from(first.map(VolumeId::untyped));
    set_mounts(&mut cluster, &["look:ro", "data"]).unwrap();
    for _ in 0..2 {
        cluster.run(restore()).unwrap();
        let planned = plan(&cluster);
        assert_eq!((planned.volumes.len(), planned.removed.len()), (2, 0));
        assert_eq!(planned.vms[0].fork.map(|fork| fork.snapshot), Some(snapshot));
        for (mount, name) in ["data", "look"].into_iter().enumerate() {
            let new = planned.volumes.iter().find(|volume| volume.name == name).unwrap();
            assert_eq!((new.saved, new.copy_of), (Some(SavedPlan { snapshot, mount }), None));
            assert_eq!(new.id.to_u128() & SERIAL_BITS, first[mount].to_u128() & SERIAL_BITS);
            assert!(
                ids.insert(new.id.untyped())
                    && planned.vms[0].mounts.iter().any(|mount| mount.volume == new.id)
            );
        }
        assert!(matches!(refusal(cluster.run(delete(2))), VolumeRefusal::Copied { .. }));
        volumes_exist(&mut cluster);
        assert!(plan(&cluster).volumes.iter().all(|volume| volume.saved.is_none()), "they are made once");
        tell(&mut cluster, 1, Phase::Running);
        stop(&mut cluster, 1);
    }
    cluster.run(Command::StartVm { id: id(1), if_generation: None }).unwrap();
    assert_eq!(plan(&cluster).vms[0].fork, None, "its next start boots");
}

#[test]
fn a_cluster_that_was_recovered_from_a_backup_does_not_repeat_the_ids_of_restored_volumes() {
    let (mut lost, mut recovered) = (saved(), saved());
    lost.run(restore()).unwrap();
    // A recovery skips this many revisions.
    let (revision, now_ms) = (recovered.state.revision() + (1 << 32), recovered.now_ms + 60_000);
    recovered.state.begin_incarnation(revision, now_ms);
    let proposal = Proposal { now_ms, key: None, by: None, command: restore() };
    recovered.state.apply(revision + 1, &proposal).unwrap();
    assert_ne!(id_of(&recovered, "data"), id_of(&lost, "data"), "the agent has one with newer data");
}

#[test]
fn a_vm_with_other_mounts_is_not_restored() {
    let mut cluster = saved();
    let then = vec!["data:/data".to_owned(), "look:/look:ro".to_owned()];
    let refused = VolumeRefusal::OtherMounts { vm: "db".into(), snapshot: "fork-2".into(), mounts: then };
    for now in [&[][..], &["data"], &["data", "look"], &["data", "look:ro", "more"]] {
        set_mounts(&mut cluster, now).unwrap();
        assert_eq!(refusal(cluster.run(restore())), refused);
    }
}

#[test]
fn no_volume_is_replaced_while_another_vm_uses_one_of_them() {
    let mut cluster = saved();
    cluster.run(vm_with(3, "reader", &["look:ro"])).unwrap();
    let before = plan(&cluster);
    let shared = VolumeRefusal::Shared { volume: "look".into(), vm: "reader".into() };
    assert_eq!(refusal(cluster.run(restore())), shared);
    assert_eq!(plan(&cluster), before);
    stop(&mut cluster, 3);
    cluster.run(restore()).unwrap();
}

#[test]
fn no_other_vm_writes_to_restored_volumes_before_the_guest_has_continued() {
    let mut cluster = saved();
    cluster.run(restore()).unwrap();
    stop(&mut cluster, 1);
    for volume in ["data", "look"] {
        assert!(matches!(refusal(cluster.run(vm_with(3, "other", &[volume]))), VolumeRefusal::InUse { .. }));
    }
    cluster.run(restore()).unwrap();
    tell(&mut cluster, 1, Phase::Running);
    stop(&mut cluster, 1);
    cluster.run(vm_with(3, "other", &["data"])).unwrap();
}

#[test]
fn a_replaced_volume_can_be_adopted_but_not_mounted_beside_the_new_one() {
    let mut cluster = saved();
    let old = id_of(&cluster, "data");
    cluster.run(restore()).unwrap();
    tell(&mut cluster, 1, Phase::Running);
    stop(&mut cluster, 1);
    let adopt =
        serde_json::json!({ "id": old, "project": "default", "name": "old", "node": 1, "kept": true });
    let adopt: NewVolume = serde_json::from_value(adopt).unwrap();
    cluster.run(Command::Volume(VolumeCommand::Create(Box::new(adopt)))).unwrap();
    let same = VolumeRefusal::SameSerial { volume: "data".into(), other: "old".into() };
    assert_eq!(refusal(set_mounts(&mut cluster, &["data", "old"])), same);
    set_mounts(&mut cluster, &["old"]).unwrap();
}

/// Creates volume 11 as a copy of `data`, which its node fails to make.
fn fail_to_copy(cluster: &mut Cluster) {
    let of = id_of(cluster, "data");
    let copy = serde_json::json!({ "id": id(11), "project": "default", "name": "copy", "copy_of": of });
    cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(copy).unwrap()))).unwrap();
    let report = VolumeCommand::Report {
        id: volume_id(11),
        node: NodeId(1),
        exists: false,
        problem: Some("full".into()),
    };
    cluster.run(Command::Volume(report)).unwrap();
}

#[test]
fn a_vm_is_not_restored_until_a_failing_copy_of_its_volume_is_deleted() {
    let mut cluster = saved();
    fail_to_copy(&mut cluster);
    let copied = VolumeRefusal::Copied { volume: "data".into(), copy: "copy".into() };
    assert_eq!(refusal(cluster.run(restore())), copied);
    let remove = VolumeCommand::Delete { id: volume_id(11), snapshots: false, if_generation: None };
    cluster.run(Command::Volume(remove)).unwrap();
    cluster.run(restore()).unwrap();
}

#[test]
fn a_failing_copy_prevents_replacing_its_original() {
    let mut cluster = running();
    stop(&mut cluster, 1);
    fail_to_copy(&mut cluster);
    let of = id_of(&cluster, "look");
    let new = serde_json::json!({
        "id": id(12), "project": "default", "name": "data", "copy_of": of, "replace": true
    });
    let replaced = cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap())));
    assert!(matches!(refusal(replaced), VolumeRefusal::Copied { .. }));
}
