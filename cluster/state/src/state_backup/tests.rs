//! Tests which records an import adds, from which backups VMs return, and what it reports.

use std::collections::BTreeMap;

use blixard_api::BackupId;
use blixard_api::backup::TargetPlace;
use blixard_api::placement::Arch;
use blixard_api::restore::FinishRestore;
use blixard_api::state_backup::RestoreCounts;

use super::*;
use crate::address::AddressCommand;
use crate::address::tests::{ADDRESS, for_vm, pool};
use crate::backup::{NewBackup, PartOutcome};
use crate::job::apply::tests::job;
use crate::recovery::{RecoveryCommand, RecoveryRefusal};
use crate::secret::Sealed;
use crate::storage::{Access, StorageCommand};
use crate::testing::{Cluster, create, create_with_volume, id, network, service, stopped, volume_id};
use crate::{JobCommand, NodeId, VolumeCommand};

/// Commands that create a record in the state of `table_test.rs`.
pub(crate) fn filling() -> Vec<Command> {
    vec![StateBackupCommand::NotStored("away".into()).into()]
}

fn target(name: &str) -> Command {
    let place = TargetPlace { folder: Some(format!("/{name}")), bucket: None };
    let sealed = Sealed { key: "k".into(), data: "d".into() };
    BackupCommand::PutTarget { name: name.into(), place, sealed, default: false, read_only: false }.into()
}

/// Makes a complete backup, whose id and instant are this time.
fn back_up(old: &mut Cluster, subject: &str, target: &str, at_ms: u64) {
    let (id, subject, target) =
        (BackupId::from_u128(at_ms.into()), subject.parse().unwrap(), Some(target.into()));
    old.now_ms = at_ms;
    let new = NewBackup { id, project: "default".into(), subject, target, schedule: None };
    old.run(BackupCommand::Create(new).into()).unwrap();
    let saved = serde_json::json!({
        "snapshot": "s", "at_ms": at_ms, "marks": [], "blobs": [], "read_bytes": 1, "added_bytes": 1
    });
    for position in 0..old.state.backup(id).unwrap().parts.len() {
        let outcome = PartOutcome::Saved(serde_json::from_value(saved.clone()).unwrap());
        old.run(BackupChange::Part { position, outcome }.of(id)).unwrap();
    }
    old.run(BackupChange::End { manifest: Ok("m".into()) }.of(id)).unwrap();
}

/// The VM `a` with the volume `data`, the VM `b`, a job that mounts `data`, and two targets.
fn old() -> Cluster {
    let (mut old, mut new_job) = (Cluster::new(24), job(|_| ()));
    let a = old.vm(create_with_volume(1, "a"));
    new_job.attachments.mounts.clone_from(&a.attachments.mounts);
    let id = old.state.volume_named("default".into(), "data").unwrap().id;
    for command in [
        Command::Volume(VolumeCommand::Report { id, node: NodeId(1), exists: true, problem: None }),
        create(2, "b"),
        Command::Job(JobCommand::Put(Box::new(new_job))),
        network("shop"),
        service("default", "web", &["8080:80"]),
        pool("lan", "192.0.2.50", &[]),
        AddressCommand::Add(for_vm("a")).into(),
        target("nas"),
        target("far"),
    ] {
        old.run(command).unwrap();
    }
    old
}

fn begin(old: &State, revision: u64) -> Command {
    let source = ImportSource {
        target: "nas".into(),
        cluster: "c".into(),
        snapshot: "s".into(),
        series: "r".into(),
        revision,
        state_at_ms: 1_000,
        at_ms: None,
    };
    let target = old.backup_target(None).unwrap().as_ref().clone();
    let new = NewImport {
        source,
        target,
        defaults: Default::default(),
        automatic_sizes: true,
        down_limit: None,
        choices: ImportChoices::default(),
    };
    StateBackupCommand::BeginImport(Box::new(new)).into()
}

fn step(new: &mut Cluster, change: ImportChange) {
    new.run(change.of(new.state.import().unwrap().attempt)).unwrap();
}

fn add(new: &mut Cluster, records: Vec<Imported>) {
    Imported::batches(records).into_iter().for_each(|batch| step(new, ImportChange::Add(batch)));
}

/// A cluster that has imported the records, and lists the backups in these targets.
fn imported(old: &State, targets: &[&str]) -> Cluster {
    let mut new = Cluster::new(16);
    new.run(begin(old, 1)).unwrap();
    add(&mut new, old.records_before_vms());
    step(&mut new, ImportChange::Advance(RestoreCounts::default()));
    for target in targets {
        let found = old.backups().filter(|it| it.target == *target).map(|it| it.as_ref().clone()).collect();
        new.run(BackupCommand::Listed { target: (*target).into(), found, gone: vec![] }.into()).unwrap();
    }
    new
}

fn finish(forget_missing: bool) -> Command {
    let options = FinishRestore { forget_missing, ..FinishRestore::default() };
    Command::Recovery(Box::new(RecoveryCommand::Finish(options)))
}

#[test]
fn an_import_needs_an_empty_cluster_and_keeps_others_from_its_addresses() {
    let (mut old, mut new) = (old(), Cluster::new(16));
    let refusal = old.run(begin(&old.state.clone(), 1)).unwrap_err();
    assert_eq!(refusal, StateBackupRefusal::NotEmpty("VMs".into()).into());
    new.run(begin(&old.state, 1)).unwrap();
    let first = new.state.import().unwrap().attempt;
    for early in [create(9, "early"), network("early"), finish(true)] {
        assert_eq!(new.run(early), Err(RecoveryRefusal::Importing.into()));
    }
    assert_eq!(new.run(begin(&old.state, 2)), Err(StateBackupRefusal::OtherImport.into()));
    new.run(begin(&old.state, 1)).unwrap();
    assert_eq!(new.run(ImportChange::Add(vec![]).of(first)), Err(StateBackupRefusal::Outdated.into()));
    // A new leader repeats the step.
    (0..2).for_each(|_| add(&mut new, old.state.records_before_vms()));
    step(&mut new, ImportChange::Advance(RestoreCounts::default()));
    assert_eq!(new.state.network("default"), old.state.network("default"));
    assert_eq!(
        new.state.service("default".into(), "web").unwrap().nic,
        old.state.service("default".into(), "web").unwrap().nic
    );
    assert_eq!(new.state.addresses[&ADDRESS].target, old.state.addresses[&ADDRESS].target);
    assert_eq!(new.state.backup_target(None).unwrap().name, "nas");
    let short_name = |state: &State| state.network("shop/default").unwrap().short_name.clone();
    assert_ne!(short_name(&new.state), short_name(&old.state), "it has a revision of this cluster");
    let records =
        new.state.keys().into_iter().map(|key| (key.to_string(), new.state.record(&key).unwrap().unwrap()));
    assert!(State::from_records(new.state.revision(), records).unwrap() == new.state);
}

#[test]
fn a_held_import_starts_its_vms_and_takes_its_addresses_at_the_finish() {
    let (old, mut new) = (old(), Cluster::new(16));
    let mut held = serde_json::json!(begin(&old.state, 1));
    held["state_backup"]["begin_import"]["choices"]["holds"] = true.into();
    new.run(serde_json::from_value(held).unwrap()).unwrap();
    add(&mut new, old.state.records_before_vms());
    step(&mut new, ImportChange::Advance(RestoreCounts::default()));
    new.run(stopped(create(1, "a"))).unwrap();
    step(&mut new, ImportChange::Wait(vec![id(1)]));
    step(&mut new, ImportChange::End(Ok(vec![])));
    let taken = |state: &State| (state.vm(id(1)).unwrap().start, state.address_steps(0).len());
    assert_eq!((taken(&new.state), new.state.check_waiting_start()), ((0, 0), Ok(())));

    let mut full = Cluster::new(16);
    full.state = new.state.clone();
    let capacity = crate::Capacity { cpus: 1, memory_mib: 1, disk_mib: 1 << 20, arch: Arch::X86_64 };
    full.run(Command::Node { node: NodeId(1), change: crate::NodeChange::Capacity(capacity) }).unwrap();
    assert!(matches!(full.state.check_waiting_start(), Err(RecoveryRefusal::Undecided { count: 1, .. })));

    new.run(finish(false)).unwrap();
    assert_eq!(taken(&new.state), (1, 1));
}

#[test]
fn each_vm_and_volume_gets_its_newest_backup_that_is_not_after_the_time() {
    let mut old = old();
    back_up(&mut old, "project", "nas", 10);
    back_up(&mut old, "volume:data", "nas", 20);
    back_up(&mut old, "vm:b", "far", 30);
    let steps = |targets: &[&str], at_ms| {
        let unreadable =
            ["far"].iter().filter(|it| !targets.contains(it)).map(|it| (it.to_string(), "away".into()));
        let plan = Plan::new(&old.state, &imported(&old.state, targets).state, at_ms, unreadable.collect());
        let names = |positions: &[usize]| {
            Vec::from_iter(positions.iter().map(|it| plan.wanted[*it].subject.to_string()))
        };
        Vec::from_iter(plan.steps.iter().map(|(id, it)| format!("{} {}", id.to_u128(), names(it).join(" "))))
    };
    assert_eq!(steps(&["nas", "far"], None), ["30 vm:b", "20 volume:data", "10 vm:a"]);
    assert_eq!(steps(&["nas", "far"], Some(20)), ["20 volume:data", "10 vm:a vm:b"]);
    assert_eq!(steps(&["nas", "far"], Some(9)), [""; 0]);
    assert_eq!(steps(&["nas"], None), ["20 volume:data", "10 vm:a"], "no older backup replaces that of b");
}

#[test]
fn a_vm_waits_for_a_volume_with_another_backup_and_an_earlier_namesake_is_not_started() {
    let mut old = old();
    back_up(&mut old, "project", "nas", 10);
    back_up(&mut old, "volume:data", "far", 20);
    old.run(Command::DeleteVm { id: id(2), force: true, if_generation: None }).unwrap();
    old.run(Command::ForgetVm { id: id(2), epoch: 1 }).unwrap();
    old.run(create(3, "b")).unwrap();
    let new = imported(&old.state, &["nas"]);
    for unreadable in ["far", "far/default"] {
        let plan = Plan::new(&old.state, &new.state, None, [(unreadable.into(), "away".into())].into());
        let [data, a, b] = plan.wanted.as_slice() else { panic!("{plan:?}") };
        assert!(data.problem.as_ref().unwrap().contains("cannot be read"));
        assert_eq!(a.awaited_volume(&new.state), Some("data"));
        assert_eq!((b.backup, b.has_earlier_data, b.runs), (Some(BackupId::from_u128(10)), true, false));
    }
}

#[test]
fn what_has_no_backup_is_listed_and_pauses_its_jobs_and_needs_a_decision() {
    let mut old = old();
    back_up(&mut old, "vm:b", "nas", 10);
    old.run(Command::StopVm { id: id(2), grace_ms: 0, if_generation: None }).unwrap();
    let mut new = imported(&old.state, &["nas"]);
    let plan = Plan::new(&old.state, &new.state, None, BTreeMap::new());
    assert_eq!(Vec::from_iter(plan.wanted.iter().map(|it| it.runs)), [false, true, false]);
    assert_eq!(plan.unused_volumes(&old.state, &new.state, || volume_id(90)), []);
    new.run(create(12, "b")).unwrap();
    add(&mut new, old.state.records_after_vms());
    assert!(new.state.job_named("default".into(), "backup").unwrap().paused);
    let report = plan.report(&old.state, &new.state);
    step(&mut new, ImportChange::End(Ok(report)));
    let listed = |new: &Cluster| {
        let all = new.state.recovery_differences().into_iter();
        Vec::from_iter(all.map(|it| format!("{} {} {}", it.kind, it.name, it.needs.is_some())))
    };
    assert_eq!(listed(&new), ["volume data true", "vm a true", "job backup false"]);
    new.run(create(11, "a")).unwrap();
    assert_eq!(listed(&new), ["volume data true", "job backup false"]);
    assert!(new.run(finish(false)).is_err() && new.state.is_recovering());
    new.run(finish(true)).unwrap();
    assert!(!new.state.awaits_operator() && new.state.import().is_none());
    assert!(matches!(
        new.run(begin(&old.state, 1)),
        Err(Refusal::StateBackup(StateBackupRefusal::NotEmpty(_)))
    ));
}

#[test]
fn notes_and_the_report_of_an_upload_cause_no_further_upload() {
    let mut old = old();
    let target_created_at_ms = old.state.backup_target(None).unwrap().created_at_ms;
    // The clock has gone back since the target was added.
    let stored = |revision| {
        StateBackupCommand::Stored(Stored {
            target: "nas".into(),
            target_created_at_ms,
            at_ms: 1,
            revision,
            periods: vec![],
        })
        .into()
    };
    let note = || Command::Access(AccessCommand::Note { notes: vec![], used: [].into() });
    old.run(StateBackupCommand::Name("c".into()).into()).unwrap();
    let revision = old.state.revision();
    [note(), stored(revision), note()].into_iter().for_each(|command| drop(old.run(command)));
    assert!(old.state.is_stored());
    back_up(&mut old, "vm:b", "nas", 10);
    assert_eq!(old.state.state_backup().unwrap().data_revision, old.state.revision());
    [note(), stored(revision)].into_iter().for_each(|command| drop(old.run(command)));
    assert!(!old.state.is_stored());
}

#[test]
fn volumes_on_a_storage_are_adopted_only_on_request_and_never_in_place_of_restored_ones() {
    let mut old = crate::backup::tests::stored();
    back_up(&mut old, "project", "nas", 10);
    let (old, data) = (&old.state, old.state.volume_named("default".into(), "data").unwrap());
    for is_restored_first in [false, true] {
        let mut new = imported(old, &["nas"]);
        let revision = new.state.storage("ceph").unwrap().revision;
        let access = Access { is_usable: true, ..Access::default() };
        new.run(
            StorageCommand::Report { name: "ceph".into(), revision, node: NodeId(1), access, space: None }
                .into(),
        )
        .unwrap();
        let report = |new: &Cluster| {
            let report = Plan::new(old, &new.state, None, BTreeMap::new()).report(old, &new.state);
            Vec::from_iter(report.iter().map(|it| format!("{}: {}", it.name, it.found))).join("\n")
        };
        assert_eq!(old.adoptions(&new.state, true), []);
        assert!(report(&new).contains(&format!("data: its image ceph/blixard.default.{} was not", data.id)));
        if is_restored_first {
            new.run(create_with_volume(5, "a")).unwrap();
        }

        let Command::StateBackup(mut again) = begin(old, 1) else { panic!() };
        let StateBackupCommand::BeginImport(import) = &mut *again else { panic!() };
        import.choices.adopts = true;
        new.run(Command::StateBackup(again)).unwrap();
        for are_vms_back in [false, true, true] {
            let records = old.adoptions(&new.state, are_vms_back);
            add(&mut new, records);
        }
        let adopted = new.state.volume(data.id).unwrap();
        assert!(adopted.exists && adopted.claim > data.claim);
        let snapshots =
            new.state.volumes_of("default".into(), None).filter(|it| it.snapshot).map(|it| it.name.as_str());
        let plan = Plan::new(old, &new.state, None, BTreeMap::new());
        if is_restored_first {
            assert_eq!(Vec::from_iter(snapshots), ["a@before-restore", "data@before-restore"]);
            assert!(
                report(&new).contains("a: it has the data of its backup, and its newest data is in a@before")
            );
        } else {
            assert_eq!((adopted.name.as_str(), plan.wanted[0].backup, snapshots.count()), ("data", None, 0));
            assert!(!report(&new).contains("data:"), "{}", report(&new));
        }
    }
}

#[test]
fn an_unused_volume_gets_another_image_and_users_of_a_lost_storage_are_listed() {
    let (mut old, mut on_ceph) = (crate::backup::tests::stored(), job(|_| ()));
    on_ceph.spec.storage = Some("ceph".into());
    let unused = serde_json::json!({ "id": id(30), "project": "default", "name": "unused" });
    for command in [
        StorageCommand::SetDefault { project: None, storage: Some("ceph".into()) }.into(),
        StorageCommand::SetDefault { project: Some("shop".into()), storage: Some("ceph".into()) }.into(),
        Command::Volume(VolumeCommand::Create(serde_json::from_value(unused).unwrap())),
        Command::Job(JobCommand::Put(Box::new(on_ceph))),
    ] {
        old.run(command).unwrap();
    }
    let (old, mut new) = (&old.state, imported(&old.state, &[]));
    let plan = Plan::new(old, &new.state, None, BTreeMap::new());
    let records = plan.unused_volumes(old, &new.state, || volume_id(90));
    add(&mut new, [records, old.records_after_vms()].concat());
    let unused = new.state.volume_named("default".into(), "unused").unwrap();
    assert_eq!((unused.id, unused.storage_name()), (volume_id(90), "ceph"));
    let report = plan.report(old, &new.state);
    let lost = report.iter().filter(|it| it.found.contains("no node can use"));
    assert_eq!(Vec::from_iter(lost.map(|it| it.kind.as_str())), ["storage", "project", "job"]);
}
