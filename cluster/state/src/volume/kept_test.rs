//! Tests how kept disks are recorded and counted.

use blixard_agent_api::{Epoch, Generation};
use blixard_api::project::Quota;
use serde_json::json;

use super::*;
use crate::testing::{Cluster, create, id, volume_id};
use crate::{Command, Outcome};

/// The kept disk of the volume with this number.
fn disk(number: u128) -> KeptDisk {
    KeptDisk {
        id: id(number + 100),
        vm: id(number),
        name: "data".into(),
        project: "default".into(),
        epoch: Epoch(0),
        size_bytes: 64 << 20,
        since_ms: 1,
        went_back: false,
        vm_removed: false,
        diverged: false,
        image: None,
        shared: false,
    }
}

/// Reports the kept disk of one volume, and that the disk of another one is gone.
pub(crate) fn change(node: NodeId, put: u128, gone: u128) -> VolumeCommand {
    let put = vec![KeptRecord::reported(node, &disk(put), true)];
    VolumeCommand::ReportKept { node, put, gone: [disk(gone).id].into() }
}

fn report(cluster: &mut Cluster, generation: u64, kept: Vec<KeptDisk>) {
    let report = HostReport { generation: Generation(generation), kept, ..HostReport::default() };
    if let Some(command) = cluster.state.kept_news(NodeId(1), &report) {
        cluster.run(Command::Volume(command)).unwrap();
    }
    assert_eq!(cluster.state.kept_news(NodeId(1), &report), None);
}

fn volume(cluster: &mut Cluster, number: u128, name: &str, flag: &str) -> Outcome {
    let id = volume_id(number);
    let new = json!({ "id": id, "project": "default", "name": name, "size_mib": 64, "node": 1, flag: true });
    cluster.run(Command::Volume(VolumeCommand::Create(serde_json::from_value(new).unwrap())))
}

fn limit(cluster: &mut Cluster, mib: u64) {
    let quota = Quota { disk_mib: Some(mib), ..Quota::default() };
    cluster.run(Command::SetQuota { project: "default".into(), quota }).unwrap();
}

fn is_over(outcome: &Outcome) -> bool {
    matches!(outcome, Err(Refusal::Volume(VolumeRefusal::KeptOverQuota { .. })))
}

#[test]
fn a_replaced_volume_counts_once_before_and_after_its_report() {
    let mut cluster = Cluster::new(16);
    limit(&mut cluster, 64);
    volume(&mut cluster, 1, "data", "replace").unwrap();
    volume(&mut cluster, 2, "data", "replace").unwrap();
    report(&mut cluster, 0, vec![]);
    assert!(is_over(&volume(&mut cluster, 3, "data", "replace")));
    report(&mut cluster, u64::MAX, vec![disk(1)]);
    assert_eq!(cluster.state.kept_mib("default".into()), 64);
    limit(&mut cluster, 128);
    assert!(is_over(&volume(&mut cluster, 9, "other", "kept")));
    volume(&mut cluster, 1, "old", "kept").unwrap();
    report(&mut cluster, u64::MAX, vec![]);
    assert_eq!(cluster.state.kept_disks().count(), 0);
}

#[test]
fn a_project_beyond_its_quota_can_do_all_that_adds_no_disk() {
    let mut cluster = Cluster::new(16);
    let size_mib = cluster.vm(create(1, "web")).spec.disk_mib;
    report(&mut cluster, 0, vec![disk(5)]);
    limit(&mut cluster, size_mib);
    for command in [
        Command::StopVm { id: id(1), grace_ms: 0, if_generation: None },
        Command::StartVm { id: id(1), if_generation: None },
        Command::DeleteVm { id: id(1), force: true, if_generation: None },
        Command::ForgetVm { id: id(1), epoch: 1 },
    ] {
        cluster.run(command).unwrap();
    }
    assert!(is_over(&cluster.run(create(2, "web"))));
    report(&mut cluster, 0, vec![KeptDisk { vm_removed: true, ..disk(5) }]);
    assert!(is_over(&cluster.run(create(2, "web"))), "the disk of a removed VM counts too");
    report(&mut cluster, 0, vec![]);
    cluster.run(create(2, "web")).unwrap();
}
