//! Tests the parts, phases and indexes of backups, and their targets.

use std::collections::BTreeSet;

use blixard_api::backup::TargetPlace;
use blixard_api::vm::Phase;

use super::*;
use crate::secret::Sealed;
use crate::storage::{NewStorageMove, StorageCommand};
use crate::testing::{Cluster, create, create_with_volume, id, volume_id};
use crate::{Command, NewVolume, NodeChange, Observed, Refusal, VolumeCommand};

/// The backup that [`filling`] creates.
pub(crate) const FIRST: BackupId = BackupId::from_u128(500);
const SECOND: BackupId = BackupId::from_u128(501);

fn target(name: &str, folder: &str, default: bool) -> Command {
    let place = TargetPlace { folder: Some(folder.into()), bucket: None };
    let sealed = Sealed { key: "k".into(), data: "d".into() };
    BackupCommand::PutTarget { name: name.into(), place, sealed, default, read_only: false }.into()
}

fn begin(id: BackupId, subject: &str) -> Command {
    let subject = subject.parse().unwrap();
    BackupCommand::Create(NewBackup { id, project: "default".into(), subject, target: None, schedule: None })
        .into()
}

fn saved(id: BackupId, position: usize, at_ms: u64) -> Command {
    let (snapshot, marks, blobs) = (format!("{id}-{position}"), vec![], vec![]);
    let saved = SavedPart { snapshot, at_ms, marks, claims: vec![], blobs, read_bytes: 1, added_bytes: 1 };
    BackupChange::Part { position, outcome: PartOutcome::Saved(saved) }.of(id)
}

fn end(id: BackupId) -> Command {
    BackupChange::End { manifest: Ok(id.to_string()) }.of(id)
}

/// Commands that create the target `nas`, and a complete backup of the VM `a`.
pub(crate) fn filling() -> Vec<Command> {
    let key = BackupCommand::NameKey { name: "k".into(), lost: None }.into();
    vec![key, target("nas", "/nas", false), begin(FIRST, "vm:a"), saved(FIRST, 0, 1), end(FIRST)]
}

/// The VM `a` with the volume `data`, the VM `b`, the volumes `spare` and `empty`, and a target.
fn cluster() -> (Cluster, VmId) {
    let mut cluster = Cluster::new(16);
    let volume = |number, name: &str, node| {
        let new = serde_json::json!({ "id": volume_id(number), "project": "default", "name": name });
        let new = NewVolume { node, ..serde_json::from_value(new).unwrap() };
        Command::Volume(VolumeCommand::Create(Box::new(new)))
    };
    let commands = [create_with_volume(1, "a"), create(2, "b"), target("nas", "/nas", false)];
    for command in
        commands.into_iter().chain([volume(30, "spare", Some(NodeId(1))), volume(31, "empty", None)])
    {
        cluster.run(command).unwrap();
    }
    let data = cluster.state.volume_named("default".into(), "data").unwrap().id;
    for id in [data, volume_id(30)] {
        cluster
            .run(Command::Volume(VolumeCommand::Report { id, node: NodeId(1), exists: true, problem: None }))
            .unwrap();
    }
    (cluster, data.untyped())
}

fn run(cluster: &mut Cluster, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        cluster.run(command).unwrap();
        let state = &cluster.state;
        let records =
            state.keys().into_iter().map(|key| (key.to_string(), state.record(&key).unwrap().unwrap()));
        assert!(State::from_records(state.revision(), records).unwrap() == *state, "an index is wrong");
    }
}

fn refusal(cluster: &mut Cluster, command: Command) -> BackupRefusal {
    match cluster.run(command) {
        Err(Refusal::Backup(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_volume_is_saved_with_the_vm_that_writes_to_it() {
    let (mut cluster, _) = cluster();
    run(&mut cluster, [begin(FIRST, "project"), begin(FIRST, "project")]);
    let show =
        |part: &Part| format!("{} {:?}", part.subject, Vec::from_iter(part.disks.iter().map(PartDisk::name)));
    let parts: Vec<String> = cluster.state.backup(FIRST).unwrap().parts.iter().map(show).collect();
    assert_eq!(parts, [r#"vm:a ["volume-data"]"#, "vm:b []", r#"volume:spare ["volume-spare"]"#]);
    assert_eq!(refusal(&mut cluster, begin(FIRST, "vm:a")), BackupRefusal::IdTaken(FIRST));
    assert!(matches!(refusal(&mut cluster, begin(SECOND, "volume:empty")), BackupRefusal::Empty(_)));
    assert!(matches!(refusal(&mut cluster, begin(SECOND, "app:shop")), BackupRefusal::NoSubject(_)));
}

#[test]
fn a_volume_that_is_being_restored_fails_the_part_of_its_vm() {
    let (mut cluster, _) = cluster();
    cluster.state.rewrite_vm(id(1), |vm| {
        (vm.desired, vm.observed.phase) =
            (blixard_api::vm::Desired::Stopped, blixard_api::vm::Phase::Stopped);
    });
    let new = serde_json::json!({
        "id": volume_id(32), "project": "default", "name": "data", "copy_of": volume_id(30), "replace": true,
    });
    cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap()))).unwrap();
    for command in [begin(FIRST, "project"), saved(FIRST, 1, 7), saved(FIRST, 2, 7), end(FIRST)] {
        cluster.run(command).unwrap();
    }
    let backup = cluster.state.backup(FIRST).unwrap();
    assert_eq!(backup.phase, BackupPhase::Incomplete);
    assert!(backup.problem.as_ref().unwrap().starts_with("vm:a has failed: the copy or import"));
}

#[test]
fn a_backup_is_complete_only_with_all_parts_and_a_manifest() {
    let failed = || PartOutcome::Failed("a read error".into());
    for (outcome, manifest, phase) in [
        (PartOutcome::Removed, Ok("m".to_owned()), BackupPhase::Complete),
        (failed(), Ok("m".to_owned()), BackupPhase::Incomplete),
        (PartOutcome::Removed, Err("the bucket is full".to_owned()), BackupPhase::Failed),
    ] {
        let (mut cluster, data) = cluster();
        run(&mut cluster, [begin(FIRST, "project"), saved(FIRST, 0, 7), saved(FIRST, 2, 8), end(FIRST)]);
        assert_eq!(cluster.state.backup(FIRST).unwrap().phase, BackupPhase::Running);
        assert_eq!(cluster.state.backed_up_at_ms("default".into(), data), None);
        let late = saved(FIRST, 1, 9);
        let reports = [BackupChange::Part { position: 1, outcome }.of(FIRST), late];
        run(&mut cluster, reports.into_iter().chain([BackupChange::End { manifest }.of(FIRST), end(FIRST)]));
        let backup = cluster.state.backup(FIRST).unwrap();
        assert_eq!(backup.phase, phase);
        assert_eq!(cluster.state.backed_up_at_ms("default".into(), data), backup.has_data().then_some(7));
        assert_eq!(cluster.state.backed_up_at_ms("default".into(), id(2)), None);
        if phase == BackupPhase::Failed {
            assert_eq!(backup.problem.as_deref(), Some("the bucket is full"));
        }
    }
}

#[test]
fn the_age_of_a_volume_is_that_of_its_newest_usable_backup() {
    let (mut cluster, data) = cluster();
    run(&mut cluster, [begin(FIRST, "vm:a"), saved(FIRST, 0, 7), end(FIRST)]);
    run(&mut cluster, [begin(SECOND, "volume:data"), saved(SECOND, 0, 9), end(SECOND)]);
    assert_eq!(cluster.state.backed_up_at_ms("other".into(), data), None);
    let checked = |damage| [BackupChange::Check.of(SECOND), BackupChange::Checked { damage }.of(SECOND)];
    for (commands, at_ms) in [
        (checked(Ok(Some("lost".into()))), 7),
        (checked(Err("the bucket is away".into())), 7),
        (checked(Ok(None)), 9),
        ([BackupChange::Deleted.of(FIRST), BackupChange::Purge.of(SECOND)], 7),
    ] {
        run(&mut cluster, commands);
        assert_eq!(cluster.state.backed_up_at_ms("default".into(), data), Some(at_ms));
    }
}

#[test]
fn a_listing_completes_a_backup_that_a_restored_state_has_as_running_but_undoes_no_deletion() {
    let (mut cluster, _) = cluster();
    run(&mut cluster, [begin(FIRST, "vm:a")]);
    let older = cluster.state.clone();
    run(&mut cluster, [saved(FIRST, 0, 7), end(FIRST)]);
    let found = vec![cluster.state.backup(FIRST).unwrap().as_ref().clone()];
    let listed = Command::from(BackupCommand::Listed { target: "nas".into(), found, gone: vec![] });
    run(&mut cluster, [BackupChange::Purge.of(FIRST), listed.clone()]);
    assert_eq!(cluster.state.backup(FIRST).unwrap().phase, BackupPhase::Deleting);
    cluster.recover(&older);
    run(&mut cluster, [listed]);
    assert!(cluster.state.backup(FIRST).unwrap().is_sound());
}

#[test]
fn a_target_keeps_its_place_and_its_key_and_stays_while_a_backup_runs() {
    let (mut cluster, _) = cluster();
    let remove = || Command::from(BackupCommand::DeleteTarget { name: "nas".into() });
    assert!(matches!(refusal(&mut cluster, target("nas", "/other", false)), BackupRefusal::Moved { .. }));
    assert_eq!(refusal(&mut cluster, target("far", "/nas", false)), BackupRefusal::PlaceTaken("nas".into()));
    run(&mut cluster, [begin(FIRST, "vm:a"), target("far", "/far", true), target("nas", "/nas", false)]);
    assert_eq!(cluster.state.backup_target(None).unwrap().name, "far");
    run(&mut cluster, [BackupCommand::NameKey { name: "new".into(), lost: None }.into()]);
    assert_eq!(cluster.state.recovery_key(), None, "the secrets of the targets need the old key");
    assert!(matches!(refusal(&mut cluster, remove()), BackupRefusal::TargetInUse(_)));
    run(&mut cluster, [saved(FIRST, 0, 7), end(FIRST), remove()]);
    assert_eq!(cluster.state.backups().count(), 0);
}

/// Three nodes with the storage `ceph`, a target, and the stopped VM `a` with its disk and `data` there.
pub(crate) fn stored() -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 3);
    crate::testing::storage(&mut cluster, "ceph", &[NodeId(1), NodeId(2), NodeId(3)]);
    let mut vm = create_with_volume(1, "a");
    if let Command::CreateVm { spec, .. } = &mut vm {
        spec.storage = Some("ceph".into());
    }
    let observed = Box::new(Observed { phase: Phase::Stopped, ..Observed::nothing(1) });
    let stop = Command::StopVm { id: id(1), grace_ms: 0, if_generation: None };
    for command in [
        target("nas", "/nas", false),
        vm,
        stop,
        Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed },
    ] {
        cluster.run(command).unwrap();
    }
    report_all(&mut cluster);
    cluster
}

/// Reports that all volumes exist.
pub(crate) fn report_all(cluster: &mut Cluster) {
    let new = cluster.state.volumes.values().filter(|it| !it.exists && it.removed_since == 0);
    for (id, node) in new.map(|volume| (volume.id, volume.node.unwrap())).collect::<Vec<_>>() {
        cluster
            .run(Command::Volume(VolumeCommand::Report { id, node, exists: true, problem: None }))
            .unwrap();
    }
}

#[test]
fn a_part_follows_its_disks_on_a_storage_and_brings_them_together() {
    for drains_first in [false, true] {
        let mut cluster = stored();
        let nodes = |cluster: &Cluster| {
            BTreeSet::from_iter(cluster.state.volumes.values().map(|it| it.node.unwrap()))
        };
        let drain = |cluster: &mut Cluster| {
            cluster
                .run(Command::Node { node: NodeId(1), change: NodeChange::Drain { grace_ms: 1 } })
                .unwrap();
            cluster.run(StorageCommand::HandOver { node: NodeId(1) }.into()).unwrap();
            assert_eq!(nodes(cluster), [2, 3].map(NodeId).into());
        };
        if drains_first {
            drain(&mut cluster);
        }
        cluster.run(begin(FIRST, "project")).unwrap();
        if !drains_first {
            drain(&mut cluster);
            assert!(
                cluster.state.is_scattered("default".into(), &cluster.state.backup(FIRST).unwrap().parts[0])
            );
            cluster.run(BackupChange::Gather.of(FIRST)).unwrap();
        }
        let [part] = cluster.state.backup(FIRST).unwrap().parts.as_slice() else { panic!() };
        assert_eq!(Vec::from_iter(part.disks.iter().map(PartDisk::name)), ["vm", "volume-data"]);
        assert!(part.is_open() && nodes(&cluster) == [part.node].into() && part.node != NodeId(1));
        assert_eq!(cluster.state.storage_upkeep(), [], "the leader leaves them there");
    }
}

#[test]
fn a_moved_volume_keeps_its_backups() {
    let mut cluster = stored();
    for command in [begin(FIRST, "vm:a"), saved(FIRST, 0, 7), end(FIRST)] {
        cluster.run(command).unwrap();
    }
    for (number, storage) in [(40, "local"), (41, "ceph")] {
        let of = cluster.state.volume_named("default".into(), "data").unwrap().id.untyped();
        let new = NewStorageMove {
            id: volume_id(number),
            project: "default".into(),
            of,
            storage: storage.into(),
            node: None,
        };
        cluster.run(StorageCommand::Move(new).into()).unwrap();
        report_all(&mut cluster);
        assert_eq!(cluster.state.volume_named("default".into(), "data").unwrap().id, volume_id(number));
        assert_eq!(cluster.state.backed_up_at_ms("default".into(), id(number)), Some(7));
    }
}
