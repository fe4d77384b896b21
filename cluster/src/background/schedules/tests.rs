//! Tests of what the leader proposes for schedules.

use serde_json::json;

use super::*;
use crate::state::schedule::{NewSchedule, ScheduleCommand};
use crate::state::testing::{Cluster, id};
use crate::state::{NodeId, VolumeCommand};

const HOUR_MS: u64 = 3_600_000;
/// A midnight in UTC.
const START_MS: u64 = 20_800 * 24 * HOUR_MS;

fn add_volume(cluster: &mut Cluster, new: serde_json::Value) {
    cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap()))).unwrap();
}

/// Lets the agent create all new volumes except the one with this name.
fn report(cluster: &mut Cluster, except: &str) {
    let new = cluster.state.volumes_of("default".into(), None).filter(|it| !it.exists && it.name != except);
    for id in new.map(|volume| volume.id).collect::<Vec<_>>() {
        let report = VolumeCommand::Report { id, node: NodeId(1), exists: true, problem: None };
        cluster.run(Command::Volume(report)).unwrap();
    }
}

/// A volume with hourly snapshots, of which two stay.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new(16);
    add_volume(&mut cluster, json!({ "id": id(1), "project": "default", "name": "data", "node": 1 }));
    report(&mut cluster, "");
    let subject = json!({ "kind": "volume", "name": "data" });
    let spec = json!({ "kind": "snapshot", "subject": subject, "cron": "@hourly", "keep": { "last": 2 } });
    let (project, name, spec) = ("default".into(), "s".into(), serde_json::from_value(spec).unwrap());
    let new = NewSchedule { project, name, spec, frequent: false, next_ms: START_MS, replace: false };
    cluster.run(ScheduleCommand::Put(Box::new(new)).into()).unwrap();
    cluster
}

/// Lets a new leader work at this hour until nothing is due. Each command is applied twice, as after a change
/// of leaders. Returns the hours of the snapshots.
fn work(cluster: &mut Cluster, hour: u64) -> Vec<u64> {
    cluster.now_ms = START_MS + hour * HOUR_MS + 5;
    for round in 0.. {
        let now = Now { unix_ms: cluster.now_ms, monotonic_ms: 0 };
        let commands = due(&cluster.state, &mut Memory::default(), now);
        if commands.is_empty() {
            break;
        }
        assert!(round < 5, "{commands:?}");
        for command in commands.iter().chain(&commands) {
            cluster.run(command.clone()).unwrap();
        }
        report(cluster, "clone");
    }
    let snapshots = cluster.state.volumes_of("default".into(), None).filter(|volume| volume.snapshot);
    snapshots.map(|snapshot| (snapshot.created_at_ms - START_MS) / HOUR_MS).collect()
}

#[test]
fn times_that_an_outage_has_missed_become_one_run() {
    let mut cluster = cluster();
    let found = [0, 0, 9, 8, 9, 10].map(|hour| work(&mut cluster, hour));
    assert_eq!(found, [vec![0], vec![0], vec![0, 9], vec![0, 9], vec![0, 9], vec![9, 10]]);
}

#[test]
fn a_schedule_continues_after_the_clock_was_years_ahead() {
    let mut cluster = cluster();
    let found = [0, 90_000, 1, 2, 3].map(|hour| work(&mut cluster, hour));
    assert_eq!(found, [vec![0], vec![0, 90_000], vec![0, 90_000], vec![2, 90_000], vec![2, 3]]);
}

#[test]
fn an_expired_snapshot_is_removed_once_its_copy_is_complete() {
    let mut cluster = cluster();
    work(&mut cluster, 0);
    let of = cluster.state.schedule("default".into(), "s").unwrap().snapshots[0].volumes[0];
    add_volume(&mut cluster, json!({ "id": id(2), "project": "default", "name": "clone", "copy_of": of }));
    assert_eq!([1, 2, 3].map(|hour| work(&mut cluster, hour))[2], [0, 2, 3]);
    report(&mut cluster, "");
    assert_eq!(work(&mut cluster, 3), [2, 3]);
}

#[test]
fn a_restored_cluster_proposes_nothing() {
    let mut cluster = cluster();
    cluster.recover(&cluster.state.clone());
    assert!(work(&mut cluster, 1).is_empty());
}
