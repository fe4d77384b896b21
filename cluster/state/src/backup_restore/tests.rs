//! Tests that a restore changes VMs and volumes in one step, or not at all.

use blixard_api::removal::KeepDisk;
use blixard_api::vm::{Desired, Phase};

use super::*;
use crate::backup::tests::FIRST;
use crate::testing::{Cluster, create, create_with_volume, id, stopped, vm};
use crate::{Command, Observed, Refusal, VmChange, VolumeCommand};

const VM: u128 = 71;
const VOLUME: u128 = 72;

fn item(subject: &str, number: u128, replaces: Option<VmId>) -> RestoreItem {
    let subject: BackupSubject = subject.parse().unwrap();
    let (name, disk) = (subject.name.clone(), Some(StoredDisk { snapshot: "s".into(), name: "d".into() }));
    RestoreItem {
        subject,
        name,
        id: id(number),
        node: NodeId(1),
        disk,
        storage: None,
        own_volume: None,
        replaces,
        starts: false,
    }
}

fn record(number: u128, items: Vec<RestoreItem>) -> BackupRestoreRecord {
    BackupRestoreRecord {
        project: "default".into(),
        request: RestoreBackup::new(id(number), "vm:a"),
        author: Author::default(),
        backup: FIRST,
        subject: "vm:a".parse().unwrap(),
        backup_at_ms: 1,
        revision: 0,
        phase: RestorePhase::Preparing,
        created_at_ms: 0,
        ended_at_ms: None,
        items: items.into(),
        progress: BTreeMap::new(),
        damaged: BTreeSet::new(),
        services: vec![],
        restored: vec![],
        problems: vec![],
        notes: vec![],
    }
}

fn begin(record: &BackupRestoreRecord) -> Command {
    RestoreChange::Begin(Box::new(record.clone())).of(record)
}

/// Commands that create a record in the state of `table_test.rs`.
pub(crate) fn filling() -> Vec<Command> {
    vec![begin(&record(600, vec![item("volume:other", 601, None)]))]
}

fn exists(id: VolumeId) -> Command {
    Command::Volume(VolumeCommand::Report { id, node: NodeId(1), exists: true, problem: None })
}

fn report(phase: Phase) -> Command {
    let observed = Box::new(Observed { phase, guest_ready: true, ..Observed::nothing(1) });
    Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }
}

/// The running VM `a` with the volume `data`, and a restore that has staged both to replace them.
fn staged() -> (Cluster, BackupRestoreRecord, Swap) {
    let mut cluster = Cluster::new(16);
    let original = cluster.vm(create_with_volume(1, "a"));
    let data = cluster.state.volume_named("default".into(), "data").unwrap().id;
    let items = vec![item("vm:a", VM, Some(id(1))), item("volume:data", VOLUME, Some(data.untyped()))];
    let record = record(70, items);
    let vms = [(id(VM), StagedVm { disk_mib: 1024, pins: vm().pins.as_ref().clone() })].into();
    let stage = RestoreChange::Stage(Stage { vms, volumes: [(id(VOLUME), 64)].into(), notes: vec![] });
    let commands = [report(Phase::Running), exists(data)].into_iter().chain(crate::backup::tests::filling());
    for command in commands.chain([begin(&record), begin(&record), stage.of(&record)]) {
        cluster.run(command).unwrap();
    }
    let restored = RestoredVm {
        spec: original.spec.as_ref().clone(),
        attachments: original.attachments.as_ref().clone(),
        workload: original.workload,
        health: None,
        addresses: [("default".to_owned(), original.nic.unwrap().v4)].into(),
        awaits_start: false,
    };
    let labels = [("tier".to_owned(), "db".to_owned())].into();
    let volume = RestoredVolume { size_mib: 64, labels, grows: true, shared: false, root_image: None };
    let swap =
        Swap { vms: [(id(VM), restored)].into(), volumes: [(id(VOLUME), volume)].into(), ..Swap::default() };
    (cluster, record, swap)
}

fn fill(cluster: &mut Cluster) {
    cluster.run(exists(VolumeId::from_untyped(id(VOLUME)))).unwrap();
    cluster.run(Command::Vm { id: id(VM), epoch: 1, change: VmChange::GivenDisk }).unwrap();
}

fn stop(cluster: &mut Cluster) {
    cluster.run(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None }).unwrap();
    cluster.run(report(Phase::Stopped)).unwrap();
}

/// Returns the refusal, and checks that it has changed nothing.
fn refused(cluster: &mut Cluster, command: Command) -> Refusal {
    let mut before = cluster.state.clone();
    let refusal = cluster.run(command).unwrap_err();
    before.advance(cluster.state.revision());
    assert!(cluster.state == before, "{refusal} has changed the state");
    refusal
}

fn swap_of(record: &BackupRestoreRecord, swap: &Swap) -> Command {
    RestoreChange::Swap(Box::new(swap.clone())).of(record)
}

#[test]
fn the_swap_waits_for_all_data_and_a_stopped_vm_and_keeps_the_old_disks() {
    let (mut cluster, record, swap) = staged();
    let address = cluster.state.vm(id(1)).unwrap().nic.clone();
    let early = refused(&mut cluster, swap_of(&record, &swap));
    assert!(matches!(early, Refusal::BackupRestore(BackupRestoreRefusal::Disturbed(_))));
    fill(&mut cluster);
    let running = refused(&mut cluster, swap_of(&record, &swap));
    assert_eq!(running, BackupRestoreRefusal::NotStopped("a".into()).into());
    stop(&mut cluster);
    cluster.run(swap_of(&record, &swap)).unwrap();

    let state = &cluster.state;
    let (vm, data) = (
        state.vm_named("default".into(), "a").unwrap(),
        state.volume_named("default".into(), "data").unwrap(),
    );
    assert_eq!((vm.id, vm.has_volume, &vm.nic, state.vm_count()), (id(VM), true, &address, 1));
    assert_eq!((data.id.untyped(), data.grows, data.labels.len()), (id(VOLUME), true, 1));
    assert_eq!(BTreeSet::from_iter(state.kept_disks().map(|kept| kept.name.as_str())), ["a", "data"].into());
    assert!(crate::plan::plan_for(state, NodeId(1)).unwrap().removed.is_empty());
    let records = state.keys().into_iter().map(|key| (key.to_string(), state.record(&key).unwrap().unwrap()));
    assert!(State::from_records(state.revision(), records).unwrap() == *state, "an index is wrong");

    let late = BackupRestoreRefusal::Phase(RestorePhase::Finishing).into();
    assert_eq!(refused(&mut cluster, RestoreChange::Cancel.of(&record)), late);
    assert_eq!(refused(&mut cluster, swap_of(&record, &swap)), late);
    cluster.run(RestoreChange::Fail(RestorePhase::Downloading, "late".into()).of(&record)).unwrap();
    assert!(cluster.state.is_being_restored(FIRST));
    cluster.run(RestoreChange::Finish(vec![]).of(&record)).unwrap();
    assert_eq!(cluster.state.backup_restore("default".into(), id(70)).unwrap().phase, RestorePhase::Complete);
    assert!(!cluster.state.is_being_restored(FIRST));
}

#[test]
fn disks_on_a_storage_get_new_images_and_the_replaced_ones_become_snapshots() {
    let own = VolumeId::from_untyped(id(73));
    for (storage, is_cancelled) in [(Some("ceph"), false), (None, false), (Some("ceph"), true)] {
        let mut cluster = crate::backup::tests::stored();
        let (original, storage) = (Arc::clone(cluster.state.vm(id(1)).unwrap()), storage.map(str::to_owned));
        let data = cluster.state.volume_named("default".into(), "data").unwrap().id.untyped();
        let mut items = vec![item("vm:a", VM, Some(id(1))), item("volume:data", VOLUME, Some(data))];
        items.iter_mut().for_each(|item| item.storage.clone_from(&storage));
        items[0].own_volume = storage.as_ref().map(|_| own);
        let record = record(70, items);
        let vms = [(id(VM), StagedVm { disk_mib: 1024, pins: vm().pins.as_ref().clone() })].into();
        let stage = RestoreChange::Stage(Stage { vms, volumes: [(id(VOLUME), 64)].into(), notes: vec![] });
        for command in crate::backup::tests::filling().into_iter().chain([begin(&record), stage.of(&record)])
        {
            cluster.run(command).unwrap();
        }
        assert_eq!(cluster.state.is_filled("default".into(), &record.items[0]), Some(false));
        if is_cancelled {
            assert!(cluster.state.is_staged("default".into(), own.untyped()));
            cluster.run(RestoreChange::Cancel.of(&record)).unwrap();
            let removed = cluster.state.volumes.values().filter(|it| it.removed_since > 0);
            assert_eq!(Vec::from_iter(removed.map(|it| it.id.untyped())), [id(VOLUME), own.untyped()]);
            continue;
        }
        crate::backup::tests::report_all(&mut cluster);
        if storage.is_none() {
            fill(&mut cluster);
        }
        let restored = RestoredVm {
            spec: blixard_api::vm::VmSpec { storage: storage.clone(), ..original.spec.as_ref().clone() },
            attachments: original.shown_attachments().into_owned(),
            workload: None,
            health: None,
            addresses: BTreeMap::new(),
            awaits_start: false,
        };
        let labels = BTreeMap::new();
        let volume = RestoredVolume { size_mib: 64, labels, grows: false, shared: false, root_image: None };
        let swap = Swap {
            vms: [(id(VM), restored)].into(),
            volumes: [(id(VOLUME), volume)].into(),
            ..Swap::default()
        };
        cluster.run(swap_of(&record, &swap)).unwrap();

        let state = &cluster.state;
        let vm = state.vm_named("default".into(), "a").unwrap();
        assert_eq!((vm.id, vm.is_portable()), (id(VM), storage.is_some()));
        assert_eq!(state.own_disk(vm).map(|volume| volume.id), storage.map(|_| own));
        let snapshots = state.volumes_of("default".into(), None).filter(|it| it.snapshot);
        let found = snapshots.map(|it| (it.name.split('-').next().unwrap(), it.copy_of.as_ref().unwrap().id));
        assert_eq!(Vec::from_iter(found), [("a@replaced", id(VM)), ("data@replaced", id(VOLUME))]);
        assert!(crate::plan::plan_for(state, NodeId(1)).unwrap().removed.is_empty());
    }
}

#[test]
fn a_refusal_of_the_last_step_of_the_swap_leaves_the_originals() {
    let (mut cluster, record, mut swap) = staged();
    fill(&mut cluster);
    stop(&mut cluster);
    swap.vms.get_mut(&id(VM)).unwrap().spec.network = Some("gone".into());
    assert_eq!(refused(&mut cluster, swap_of(&record, &swap)), Refusal::NoNetwork("gone".into()));
}

#[test]
fn a_vm_that_has_got_the_name_meanwhile_is_not_replaced() {
    let (mut cluster, record, swap) = staged();
    fill(&mut cluster);
    let keep = KeepDisk::Stays;
    cluster.run(Command::DeleteVmKeepingDisk { id: id(1), force: true, keep, if_generation: None }).unwrap();
    cluster.run(Command::ForgetVm { id: id(1), epoch: 1 }).unwrap();
    cluster.run(stopped(create(2, "a"))).unwrap();
    let exists = BackupRestoreRefusal::Exists("vm:a".parse().unwrap());
    assert_eq!(refused(&mut cluster, swap_of(&record, &swap)), exists.into());
}

#[test]
fn nothing_can_use_what_is_staged_and_a_cancellation_deletes_only_that() {
    let (mut cluster, record, _) = staged();
    fill(&mut cluster);
    let mut mounting = create_with_volume(3, "c");
    if let Command::CreateVm { attachments, .. } = &mut mounting {
        attachments.mounts[0].volume = record.items[1].staged_name();
    }
    for command in [Command::StartVm { id: id(VM), if_generation: None }, mounting] {
        let refusal = refused(&mut cluster, command);
        assert!(matches!(refusal, Refusal::BackupRestore(BackupRestoreRefusal::Staged(_))), "{refusal}");
    }
    let second = refused(&mut cluster, begin(&self::record(80, vec![item("volume:data", 81, None)])));
    assert!(matches!(second, Refusal::BackupRestore(BackupRestoreRefusal::Busy { .. })));
    for _ in 0..2 {
        cluster.run(RestoreChange::Cancel.of(&record)).unwrap();
    }
    assert_eq!(crate::plan::plan_for(&cluster.state, NodeId(1)).unwrap().removed, [id(VM), id(VOLUME)]);
    assert_eq!(cluster.state.vm(id(1)).unwrap().desired, Desired::Running);
}

#[test]
fn an_older_state_does_not_delete_what_its_hosts_may_have_restored_since() {
    let (mut cluster, record, _) = staged();
    let older = cluster.state.clone();
    cluster.recover(&older);
    cluster.run(RestoreChange::Cancel.of(&record)).unwrap();
    assert_eq!(cluster.state.vm(id(VM)).unwrap().desired, Desired::Stopped);
    assert_eq!(cluster.state.volume(VolumeId::from_untyped(id(VOLUME))).unwrap().removed_since, 0);
}

#[test]
fn a_project_keeps_only_its_newest_ended_restores() {
    let (mut cluster, _, _) = staged();
    for number in 100..150 {
        let record = record(number, vec![]);
        cluster.now_ms += 1;
        cluster.run(begin(&record)).unwrap();
        cluster.run(RestoreChange::Cancel.of(&record)).unwrap();
    }
    let ids: Vec<_> =
        cluster.state.backup_restores_of("default".into()).map(|record| record.request.id).collect();
    assert_eq!(ids, Vec::from_iter([70].into_iter().chain(118..150).map(id)));
}
