//! Tests of drains with tied volumes.

use std::collections::BTreeSet;

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::ApplicationSpec;
use blixard_api::rollout::progress::Order;
use blixard_api::rollout::{Goal, RolloutOptions};
use serde_json::json;

use super::*;
use crate::state::application::rollout::{Author, RolloutChange};
use crate::state::moves::{MoveCommand, NewMove};
use crate::state::testing::{Cluster, mobile, move_id, volume_id};
use crate::state::{Capacity, Command, NodeChange, VolumeCommand};

const FIRST: NodeId = NodeId(1);

/// Three nodes, of which the first is drained. It has the volumes `v1` to `v3` of the application `shop`.
fn cluster(level: u32) -> Cluster {
    let mut cluster = Cluster::with_nodes_at(16, 3, level);
    let capacity = Capacity { cpus: 8, memory_mib: 1024, disk_mib: 100_000, arch: Default::default() };
    for node in (1..=3).map(NodeId) {
        cluster.run(Command::Node { node, change: NodeChange::Capacity(capacity) }).unwrap();
        cluster.run(mobile(node)).unwrap();
    }
    for number in 1..=3 {
        let id = volume_id(number);
        let new = json!({
            "id": id, "project": "default", "name": format!("v{number}"), "size_mib": 1024, "node": FIRST,
            "labels": { APP_LABEL: "shop" },
        });
        cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap()))).unwrap();
        let report = VolumeCommand::Report { id, node: FIRST, exists: true, problem: None };
        cluster.run(Command::Volume(report)).unwrap();
    }
    cluster.run(Command::Node { node: FIRST, change: NodeChange::Drain { grace_ms: 7 } }).unwrap();
    cluster
}

/// Begins the removal of `shop`, whose services mount these volumes.
fn take_down(cluster: &mut Cluster, services: &[&[&str]]) {
    let service = |(at, names): (usize, &&[&str])| {
        let mounts: Vec<_> =
            names.iter().map(|it| json!({ "volume": it, "path": format!("/{it}") })).collect();
        json!({ "name": format!("s{at}"), "vms": [], "spec": { "image": "img" }, "attachments": { "mounts": mounts } })
    };
    let services: Vec<_> = services.iter().enumerate().map(service).collect();
    let application: ApplicationSpec =
        serde_json::from_value(json!({ "name": "shop", "services": services })).unwrap();
    let order = Arc::new(Order { goal: Goal::Remove, application, options: RolloutOptions::default() });
    let begin = RolloutChange::Begin { order, digest: "d".into(), author: Author::default(), target: None };
    cluster.run(begin.of("default".into(), "shop")).unwrap();
}

fn way(cluster: &Cluster, number: u128) -> Result<Way, Stay> {
    let (mut drain, _) = Drain::of(&cluster.state, &[FIRST].into(), BTreeSet::new());
    drain.volume(cluster.state.volume(volume_id(number)).unwrap(), FIRST)
}

fn planned(cluster: &Cluster, number: u128) -> Arc<Planned> {
    match way(cluster, number) {
        Ok(Way::Moves(planned)) => planned,
        other => panic!("{other:?}"),
    }
}

fn begin(cluster: &mut Cluster, planned: &Planned) {
    let new = NewMove::new(move_id(900), "default".into(), planned.subject, planned.to);
    let new = NewMove { with: planned.group.tied.clone(), cause: MoveCause::Drain, ..new };
    let command: Command = MoveCommand::Begin(new).into();
    assert_eq!(upgrade::check(&cluster.state, &command), Ok(()));
    cluster.run(command).unwrap();
}

#[test]
fn the_volumes_of_an_application_are_all_tied_unless_its_rollout_says_otherwise() {
    let mut cluster = cluster(upgrade::LEVEL);
    assert_eq!(planned(&cluster, 1).group.volumes, [1, 2, 3].map(volume_id));
    take_down(&mut cluster, &[&["v1", "v2"], &["v3"]]);
    assert!(cluster.state.describes_volumes(cluster.state.rollout("default".into(), "shop").unwrap()));
    assert_eq!(planned(&cluster, 3).group.volumes, [volume_id(3)]);

    let first = planned(&cluster, 1);
    begin(&mut cluster, &first);
    cluster.run(MoveCommand::HandOver { id: move_id(900) }.into()).unwrap();
    let nodes = [1, 2, 3].map(|number| cluster.state.volume(volume_id(number)).unwrap().node);
    assert_eq!(nodes, [first.to, first.to, FIRST].map(Some));
}

#[test]
fn a_volume_that_does_not_exist_yet_ties_those_that_it_will_be_used_with() {
    let mut cluster = cluster(upgrade::LEVEL);
    take_down(&mut cluster, &[&["v1", "new"], &["new", "v3"], &["v2"]]);
    assert_eq!(planned(&cluster, 1).group.volumes, [1, 3].map(volume_id));
    assert_eq!(cluster.state.tied_node("default".into(), "new"), Some(FIRST));
}

#[test]
fn during_an_upgrade_tied_volumes_follow_the_first_one_or_wait() {
    let mut cluster = cluster(upgrade::SHARED_LEVEL);
    let first = planned(&cluster, 1);
    assert_eq!(first.group.volumes, [volume_id(1)]);
    begin(&mut cluster, &first);
    assert_eq!(planned(&cluster, 2).to, first.to);
    cluster.run(MoveCommand::HandOver { id: move_id(900) }.into()).unwrap();
    assert_eq!([2, 3].map(|number| planned(&cluster, number).to), [first.to; 2]);

    let full = Capacity { cpus: 8, memory_mib: 1024, disk_mib: 1, arch: Default::default() };
    cluster.run(Command::Node { node: first.to, change: NodeChange::Capacity(full) }).unwrap();
    assert!(way(&cluster, 2).unwrap_err().to_string().contains("must follow the volume \"v1\""));
}
