//! Tests of schedules: their due times, their runs, and what they may remove.

use blixard_agent_api::HostReport;
use blixard_api::BackupId;
use blixard_api::backup::TargetPlace;
use blixard_api::project::Quota;
use blixard_api::schedule::ScheduleKind::{Backup, Snapshot};
use blixard_api::schedule::{Retention, ScheduleKind};
use blixard_api::vm::Phase;
use serde_json::{Value, json};

use super::*;
use crate::backup::{BackupChange, BackupCommand, PartOutcome, SavedPart};
use crate::recovery::RecoveryRefusal;
use crate::secret::Sealed;
use crate::testing::{Cluster, create_with_volume, id, volume_id};
use crate::{Command, NodeChange, NodeId, Observed, Outcome, VolumeCommand};

/// A daily schedule of the project `default` that keeps one run, and is first due at 100.
fn new(name: &str, kind: ScheduleKind, subject: &str) -> NewSchedule {
    let (subject, keep) = (subject.parse().unwrap(), Retention { last: 1, ..Retention::default() });
    let spec = ScheduleSpec { kind, subject, target: None, cron: "@daily".into(), timezone: None, keep };
    let (project, name) = ("default".into(), name.into());
    NewSchedule { project, name, spec, frequent: false, next_ms: 100, replace: false }
}

fn put(new: NewSchedule) -> Command {
    ScheduleCommand::Put(Box::new(new)).into()
}

/// Commands that create a record in the state of `table_test.rs`.
pub(crate) fn filling() -> Vec<Command> {
    vec![put(new("nightly", Backup, "vm:a"))]
}

/// The VM `a` with its disk and the volume `data` on node 1, the volume `far` on node 2, and two targets.
fn cluster() -> Cluster {
    let mut cluster = Cluster::with_nodes(16, 2);
    cluster.run(create_with_volume(1, "a")).unwrap();
    cluster.state.rewrite_vm(id(1), |vm| vm.has_volume = true);
    add_volume(&mut cluster, json!({ "id": id(30), "name": "far", "node": 2 }));
    report(&mut cluster, "", None);
    for name in ["nas", "s3"] {
        let place = TargetPlace { folder: Some(format!("/{name}")), bucket: None };
        let sealed = Sealed { key: "k".into(), data: "d".into() };
        cluster
            .run(
                BackupCommand::PutTarget {
                    name: name.into(),
                    place,
                    sealed,
                    default: false,
                    read_only: false,
                }
                .into(),
            )
            .unwrap();
    }
    cluster
}

fn add_volume(cluster: &mut Cluster, mut new: Value) {
    new["project"] = "default".into();
    cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap()))).unwrap();
}

/// Reports the new volumes whose names begin so as created, or as failed.
fn report(cluster: &mut Cluster, prefix: &str, problem: Option<&str>) {
    let new = cluster
        .state
        .volumes_of("default".into(), None)
        .filter(|it| !it.exists && it.name.starts_with(prefix));
    for (id, node) in new.map(|volume| (volume.id, volume.node.unwrap())).collect::<Vec<_>>() {
        let (exists, problem) = (problem.is_none(), problem.map(str::to_owned));
        cluster.run(Command::Volume(VolumeCommand::Report { id, node, exists, problem })).unwrap();
    }
}

fn get(cluster: &Cluster, name: &str) -> Arc<ScheduleRecord> {
    Arc::clone(cluster.state.schedule("default".into(), name).unwrap())
}

fn change(cluster: &mut Cluster, name: &str, change: ScheduleChange) -> Outcome {
    cluster.now_ms += 1000;
    let command = change.of(&get(cluster, name));
    cluster.run(command)
}

fn due(planned_ms: u64) -> ScheduleChange {
    ScheduleChange::Due { planned_ms, next_ms: Some(planned_ms + 100), times: ("@daily".into(), None) }
}

fn end_backup(cluster: &mut Cluster, id: BackupId) {
    let (snapshot, marks, blobs) = ("s".into(), vec![], vec![]);
    let outcome = PartOutcome::Saved(SavedPart {
        snapshot,
        at_ms: 1,
        marks,
        claims: vec![],
        blobs,
        read_bytes: 1,
        added_bytes: 1,
    });
    cluster.run(BackupChange::Part { position: 0, outcome }.of(id)).unwrap();
    cluster.run(BackupChange::End { manifest: Ok("m".into()) }.of(id)).unwrap();
}

/// Runs a schedule to its end. Returns its problem.
fn complete_run(cluster: &mut Cluster, name: &str) -> Option<String> {
    change(cluster, name, ScheduleChange::Run).unwrap();
    match get(cluster, name).active_run().and_then(|run| run.backup) {
        Some(id) => end_backup(cluster, id),
        None => report(cluster, "", None),
    }
    change(cluster, name, ScheduleChange::End).unwrap();
    get(cluster, name).history.problem.clone()
}

fn runs(cluster: &Cluster, name: &str) -> Vec<VmId> {
    cluster.state.run_data(&get(cluster, name), cluster.now_ms).iter().map(|run| run.id).collect()
}

fn expire(cluster: &mut Cluster, name: &str, runs: &[VmId]) {
    let expiry = get(cluster, name).history.last_run.as_ref().unwrap().number;
    change(cluster, name, ScheduleChange::Expire { expiry, runs: runs.to_vec(), more: false }).unwrap();
}

fn snapshots(cluster: &Cluster) -> Vec<String> {
    cluster
        .state
        .volumes_of("default".into(), None)
        .filter(|it| it.snapshot)
        .map(|it| it.name.clone())
        .collect()
}

#[test]
fn each_due_time_runs_once_and_none_while_a_run_is_under_way() {
    let mut cluster = cluster();
    cluster.run(put(new("s", Backup, "vm:a"))).unwrap();
    for planned_ms in [100, 100, 200, 200] {
        change(&mut cluster, "s", due(planned_ms)).unwrap();
        change(&mut cluster, "s", ScheduleChange::End).unwrap();
    }
    let schedule = get(&cluster, "s");
    assert_eq!((cluster.state.backups().count(), schedule.history.skipped), (1, 1));
    assert_eq!(schedule.overdue_ms(250), Some(150));
    assert_eq!(change(&mut cluster, "s", ScheduleChange::Run), Err(ScheduleRefusal::Runs("s".into()).into()));
    end_backup(&mut cluster, schedule.active_run().unwrap().backup.unwrap());
    // A node whose clock is behind plans the last time again.
    let resume = ScheduleChange::Resume { next_ms: Some(200) };
    for step in [ScheduleChange::End, ScheduleChange::Pause, due(300), resume, due(200)] {
        change(&mut cluster, "s", step).unwrap();
    }
    assert_eq!((cluster.state.backups().count(), get(&cluster, "s").overdue_ms(250)), (1, None));
    change(&mut cluster, "s", due(300)).unwrap();
    assert_eq!(cluster.state.backups().count(), 2);
}

#[test]
fn a_schedule_removes_only_its_own_runs_and_never_the_newest_sound_one() {
    for kind in [Backup, Snapshot] {
        let mut cluster = cluster();
        let mut others = Vec::new();
        for name in ["other", "s"] {
            cluster.run(put(new(name, kind, "vm:a"))).unwrap();
            assert_eq!([complete_run(&mut cluster, name), complete_run(&mut cluster, name)], [None, None]);
            others.extend(runs(&cluster, name));
        }
        let labels = cluster.state.volumes_of("default".into(), None).find(|it| it.name.starts_with("a@s-"));
        let labels = labels.map(|it| it.labels.clone()).unwrap_or_default();
        let copy =
            json!({ "id": id(40), "name": "a@s-1", "copy_of": id(1), "snapshot": true, "labels": labels });
        add_volume(&mut cluster, copy);
        let (earlier, stale) = (snapshots(&cluster), ScheduleChange::Run.of(&get(&cluster, "s")));
        change(&mut cluster, "s", ScheduleChange::Delete).unwrap();
        cluster.run(put(new("s", kind, "vm:a"))).unwrap();
        assert!(cluster.run(stale).is_err());
        assert_eq!(complete_run(&mut cluster, "s"), None);
        let first = runs(&cluster, "s");
        cluster.now_ms -= 400 * 86_400_000;
        assert_eq!(complete_run(&mut cluster, "s"), None);
        let own = runs(&cluster, "s");
        assert_eq!((own.len(), own[0]), (2, first[0]), "the order does not follow the clock");
        expire(&mut cluster, "s", &[others.clone(), own.clone(), vec![id(40)]].concat());
        assert_eq!(runs(&cluster, "s"), [own[1]]);
        let left = snapshots(&cluster);
        assert!(earlier.iter().all(|name| left.contains(name)), "{left:?}");
        let backups = cluster.state.backups().filter(|backup| backup.is_sound()).count();
        assert_eq!((backups, left.len()), if kind == Backup { (5, 1) } else { (0, 11) });
    }
}

#[test]
fn nothing_expires_by_old_rules_or_during_a_pause_or_in_an_earlier_target() {
    let mut cluster = cluster();
    let mut settings = NewSchedule { replace: true, ..new("s", Backup, "vm:a") };
    cluster.run(put(settings.clone())).unwrap();
    let remove_target = || Command::from(BackupCommand::DeleteTarget { name: "nas".into() });
    assert!(cluster.run(remove_target()).unwrap_err().to_string().contains(r#"the schedule "s""#));
    complete_run(&mut cluster, "s");
    complete_run(&mut cluster, "s");
    let first = [runs(&cluster, "s")[0]];
    settings.spec.keep.last = 5;
    cluster.run(put(settings.clone())).unwrap();
    expire(&mut cluster, "s", &first);
    change(&mut cluster, "s", ScheduleChange::Pause).unwrap();
    complete_run(&mut cluster, "s");
    expire(&mut cluster, "s", &first);
    change(&mut cluster, "s", ScheduleChange::Resume { next_ms: Some(100) }).unwrap();
    settings.spec.target = Some("s3".into());
    cluster.run(put(settings.clone())).unwrap();
    complete_run(&mut cluster, "s");
    expire(&mut cluster, "s", &first);
    assert_eq!(cluster.state.backups().filter(|backup| backup.is_sound()).count(), 4);
    cluster.run(remove_target()).unwrap();
    settings.spec.subject = "project".parse().unwrap();
    assert!(cluster.run(put(settings)).unwrap_err().to_string().contains("backups of vm:a"));
}

#[test]
fn a_run_waits_to_expire_while_one_of_its_snapshots_is_copied() {
    let mut cluster = cluster();
    cluster.run(put(new("s", Snapshot, "vm:a"))).unwrap();
    complete_run(&mut cluster, "s");
    complete_run(&mut cluster, "s");
    let (first, of) = ([runs(&cluster, "s")[0]], get(&cluster, "s").snapshots[0].volumes[1]);
    add_volume(&mut cluster, json!({ "id": id(40), "name": "clone", "copy_of": of }));
    expire(&mut cluster, "s", &first);
    assert_eq!((snapshots(&cluster).len(), get(&cluster, "s").history.expiry), (4, Some(2)));
    report(&mut cluster, "clone", None);
    expire(&mut cluster, "s", &first);
    assert_eq!((snapshots(&cluster).len(), get(&cluster, "s").history.expiry), (2, None));
}

fn stop(cluster: &mut Cluster) {
    let observed = Box::new(Observed { phase: Phase::Stopped, ..Observed::nothing(1) });
    cluster.run(Command::StopVm { id: id(1), grace_ms: 0, if_generation: None }).unwrap();
    cluster.run(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }).unwrap();
}

#[test]
fn a_held_run_stays_and_no_copy_gets_a_partly_restored_vm_until_the_hold_ends() {
    type End = fn(&mut Cluster);
    let ends: [End; 3] = [
        |cluster| drop(change(cluster, "s", ScheduleChange::Release(id(1)))),
        |cluster| drop(cluster.run(Command::StartVm { id: id(1), if_generation: None }).unwrap()),
        |cluster| cluster.now_ms += 86_400_000,
    ];
    for end in ends {
        let mut cluster = cluster();
        for (name, kind, subject) in
            [("s", Snapshot, "vm:a"), ("all", Snapshot, "project"), ("b", Backup, "volume:data")]
        {
            cluster.run(put(new(name, kind, subject))).unwrap();
        }
        complete_run(&mut cluster, "s");
        let (first, snapshot) = ([runs(&cluster, "s")[0]], get(&cluster, "s").snapshots[0].volumes[1]);
        let hold = ScheduleChange::Hold { vm: id(1), snapshot };
        change(&mut cluster, "s", hold.clone()).unwrap();
        // A restore that ends here has changed nothing, so it keeps no run from beginning.
        stop(&mut cluster);
        change(&mut cluster, "s", ScheduleChange::Run).unwrap();
        assert!(change(&mut cluster, "s", hold.clone()).unwrap_err().to_string().contains("is being copied"));
        report(&mut cluster, "", None);
        change(&mut cluster, "s", ScheduleChange::End).unwrap();
        change(&mut cluster, "s", hold.clone()).unwrap();
        expire(&mut cluster, "s", &first);
        assert_eq!((runs(&cluster, "s").len(), get(&cluster, "s").holds.len()), (2, 1));
        for name in ["all", "b"] {
            let problem = complete_run(&mut cluster, name).unwrap();
            assert!(problem.contains("to a time has not finished"), "{problem}");
        }
        assert_eq!(
            snapshots(&cluster).iter().filter(|name| name.contains("@all")).count(),
            1,
            "that of `far`"
        );

        end(&mut cluster);
        expire(&mut cluster, "s", &first);
        assert_eq!(runs(&cluster, "s").len(), 1);
        assert_eq!([complete_run(&mut cluster, "all"), complete_run(&mut cluster, "b")], [None, None]);
        assert!(change(&mut cluster, "s", hold).unwrap_err().to_string().contains("there is no volume"));
    }
}

#[test]
fn a_failed_snapshot_or_a_lost_host_makes_a_run_incomplete() {
    let mut cluster = cluster();
    cluster.run(put(new("s", Snapshot, "project"))).unwrap();
    change(&mut cluster, "s", ScheduleChange::Run).unwrap();
    report(&mut cluster, "a@", None);
    report(&mut cluster, "data@", Some("the disk is full"));
    assert!(!cluster.state.can_end_run(&get(&cluster, "s")));
    cluster.run(Command::Node { node: NodeId(2), change: NodeChange::ForceDown }).unwrap();
    change(&mut cluster, "s", ScheduleChange::End).unwrap();
    let problem = get(&cluster, "s").history.problem.clone().unwrap();
    assert!(problem.ends_with("the disk is full (and 1 more)"), "{problem}");
    assert_eq!(snapshots(&cluster).len(), 1);
    assert_eq!(complete_run(&mut cluster, "s").unwrap(), "volume:far is on node n2, which is down");
    cluster.run(Command::Node { node: NodeId(2), change: NodeChange::Clear }).unwrap();
    assert_eq!(complete_run(&mut cluster, "s"), None);
    let schedule = get(&cluster, "s");
    let all = cluster.state.run_data(&schedule, cluster.now_ms);
    let found: Vec<_> = all.iter().map(|run| (run.is_sound, run.usable.len())).collect();
    assert_eq!(found, [(false, 1), (false, 2), (true, 0)]);
    assert_eq!((schedule.history.failed, schedule.history.succeeded), (2, 1));
}

#[test]
fn a_run_is_incomplete_while_a_volume_is_restored_or_imported() {
    for (name, mut new_volume) in
        [("far", json!({ "replace": true })), ("new", json!({ "import": true, "node": 1 }))]
    {
        let mut cluster = cluster();
        cluster.run(put(new("s", Snapshot, "project"))).unwrap();
        assert_eq!(complete_run(&mut cluster, "s"), None);
        (new_volume["id"], new_volume["name"]) = (json!(id(40)), name.into());
        if name == "far" {
            new_volume["copy_of"] = json!(get(&cluster, "s").snapshots[0].volumes[2]);
        }
        add_volume(&mut cluster, new_volume);
        assert_eq!(complete_run(&mut cluster, "s"), Some(format!("{name:?} has no data yet")));
        let all = runs(&cluster, "s");
        expire(&mut cluster, "s", &all);
        assert_eq!(runs(&cluster, "s"), [all[0]]);
    }
}

#[test]
fn a_run_that_cannot_begin_creates_nothing_and_has_failed() {
    let mut cluster = cluster();
    assert!(cluster.run(put(new("s", Snapshot, "vm:b"))).is_err());
    for (name, kind, subject) in [("s", Snapshot, "vm:a"), ("b", Backup, "volume:far")] {
        cluster.run(put(new(name, kind, subject))).unwrap();
        assert!(cluster.run(put(new(name, kind, subject))).is_err());
    }
    let far = VolumeCommand::Delete { id: volume_id(30), snapshots: false, if_generation: None };
    let quota =
        Quota { disk_mib: Some(cluster.state.usage("default".into()).disk_mib + 1024), ..Quota::default() };
    for command in [Command::Volume(far), Command::SetQuota { project: "default".into(), quota }] {
        cluster.run(command).unwrap();
    }
    for (name, reason) in [("s", "may have 4096 MiB"), ("b", "there is no volume:far")] {
        change(&mut cluster, name, due(100)).unwrap();
        let history = &get(&cluster, name).history;
        assert!(history.failed == 1 && history.problem.as_ref().unwrap().contains(reason), "{history:?}");
    }
    assert!(snapshots(&cluster).is_empty());
}

#[test]
fn full_copies_are_neither_frequent_nor_made_on_a_crowded_host() {
    let mut cluster = cluster();
    let tell = |cluster: &mut Cluster, has_free_copies, disk_free_bytes| {
        let mut report = HostReport { has_free_copies, ..HostReport::default() };
        (report.capacity.disk_bytes, report.capacity.disk_free_bytes) = (1000, disk_free_bytes);
        if let Some(command) = cluster.state.copies_news(NodeId(1), &report) {
            cluster.run(command).unwrap();
        }
    };
    let frequent = put(NewSchedule { frequent: true, ..new("often", Snapshot, "vm:a") });
    assert!(cluster.run(frequent.clone()).unwrap_err().to_string().contains("24 times a day"));
    tell(&mut cluster, true, 100);
    for command in [frequent, put(new("rare", Snapshot, "vm:a"))] {
        cluster.run(command).unwrap();
    }
    assert_eq!(complete_run(&mut cluster, "often"), None);
    for (free, is_crowded) in [(200, false), (199, true), (210, true), (220, false)] {
        tell(&mut cluster, false, free);
        assert_eq!(complete_run(&mut cluster, "rare").is_some(), is_crowded, "{free}");
    }
    assert!(complete_run(&mut cluster, "often").unwrap().contains("24 times a day"));
}

#[test]
fn snapshots_on_a_storage_are_free_and_that_of_an_own_disk_has_the_name_of_its_vm() {
    let mut cluster = crate::backup::tests::stored();
    cluster.run(Command::Node { node: NodeId(1), change: NodeChange::Copies(Copies::Crowded) }).unwrap();
    cluster.run(put(NewSchedule { frequent: true, ..new("s", Snapshot, "project") })).unwrap();
    assert_eq!(complete_run(&mut cluster, "s"), None);
    let all = cluster.state.volumes_of("default".into(), None).filter(|it| it.snapshot);
    let found = all.map(|it| (it.name.split('@').next().unwrap(), it.storage_name()));
    assert_eq!(Vec::from_iter(found), [("a", "ceph"), ("data", "ceph")]);
}

#[test]
fn snapshots_get_distinct_names_in_one_second_and_for_a_vm_named_like_a_volume() {
    let mut cluster = cluster();
    add_volume(&mut cluster, json!({ "id": id(31), "name": "a", "node": 1 }));
    report(&mut cluster, "", None);
    cluster.run(put(new("s", Snapshot, "project"))).unwrap();
    for _ in 0..2 {
        cluster.now_ms = 0;
        assert_eq!(complete_run(&mut cluster, "s"), None);
    }
    let of_a = ["", "-2", "-2.vm", ".vm"].map(|end| format!("a@s-19700101-000001{end}"));
    assert_eq!(snapshots(&cluster)[..4], of_a);
}

#[test]
fn a_recreated_schedule_avoids_the_names_that_its_predecessor_used_in_the_same_second() {
    let mut cluster = cluster();
    for _ in 0..2 {
        cluster.run(put(new("s", Snapshot, "vm:a"))).unwrap();
        for _ in 0..2 {
            cluster.now_ms = 0;
            assert_eq!(complete_run(&mut cluster, "s"), None);
        }
        change(&mut cluster, "s", ScheduleChange::Delete).unwrap();
    }
    assert_eq!(
        snapshots(&cluster)[..4],
        ["", "-1", "-2", "-3"].map(|end| format!("a@s-19700101-000001{end}"))
    );
}

#[test]
fn a_restored_cluster_neither_runs_nor_expires() {
    let mut cluster = cluster();
    cluster.run(put(new("s", Backup, "vm:a"))).unwrap();
    complete_run(&mut cluster, "s");
    complete_run(&mut cluster, "s");
    let runs = runs(&cluster, "s");
    cluster.recover(&cluster.state.clone());
    for step in [due(100), ScheduleChange::Run, ScheduleChange::Expire { expiry: 2, runs, more: false }] {
        assert_eq!(change(&mut cluster, "s", step), Err(RecoveryRefusal::Paused.into()));
    }
    change(&mut cluster, "s", ScheduleChange::Pause).unwrap();
}
