//! An agent opens what the later releases have stored. `tests/release/README.md` describes the files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::process::Command;

use blixard_agent::disk::index::{Index, Use};
use blixard_agent_api::{HostReport, Phase, VmReport};
use blixard_netd_api::Request;
use tempfile::TempDir;

use super::{Agent, data, eventually, start_netd};

/// The files of an archive, and the last report of the agent that wrote them.
fn unpacked(release: &str, name: &str) -> (TempDir, HostReport) {
    let (folder, mut tar) = (tempfile::tempdir().unwrap(), Command::new("tar"));
    tar.args(["--no-same-owner", "-xzf"]).arg(data(&format!("../../tests/release/{release}/{name}.tar.gz")));
    assert!(tar.arg("-C").arg(folder.path()).status().unwrap().success(), "{tar:?}");
    let report = serde_json::from_slice(&fs::read(folder.path().join("report.json")).unwrap()).unwrap();
    (folder, report)
}

fn assert_same_files(old: &Path, new: &Path) {
    let diff = Command::new("diff").arg("-rq").args([old, new]).output().unwrap();
    assert!(diff.status.success(), "{diff:?}");
}

#[test]
fn vms_volumes_and_snapshots_are_as_dc91829f_has_reported_them() {
    assert_as_reported("dc91829f");
}

/// Only the journal leads to the generation in the report.
#[test]
fn vms_volumes_and_snapshots_are_as_dfaad5a1_has_reported_them() {
    let (folder, _) = unpacked("dfaad5a1", "agent");
    assert!(fs::read_to_string(folder.path().join("state/plan-changes.jsonl")).unwrap().lines().count() > 1);
    assert_as_reported("dfaad5a1");
}

fn assert_as_reported(release: &str) {
    if !blixard_needs::root() {
        return;
    }
    let ((folder, mut before), (original, _)) = (unpacked(release, "agent"), unpacked(release, "agent"));
    assert_eq!((before.vms.len(), before.volumes.len(), before.kept.len()), (7, 4, 1));
    // Only the node stores when a volume was copied.
    before.volumes.iter_mut().for_each(|volume| volume.copied_at_ms = None);
    let requests = start_netd(folder.path());
    let mut agent = Agent::start(folder);
    let has_ended = |vm: &VmReport| matches!(vm.phase, Phase::Stopped | Phase::Failed | Phase::Suspended);

    // The second agent reads what the first one has written.
    for _ in 0..2 {
        let after = agent.until("settled", |report| {
            let has_vms = report.vms.len() == before.vms.len() && report.vms.iter().all(has_ended);
            has_vms && report.volumes == before.volumes
        });
        assert_eq!((after.generation, &after.kept), (before.generation, &before.kept));
        for (old, new) in before.vms.iter().zip(&after.vms) {
            if has_ended(old) {
                // The durations of steps are not stored.
                assert_eq!(*new, VmReport { steps: vec![], ..old.clone() });
            } else {
                // For this agent, the host has rebooted.
                let start = |vm: &VmReport| (vm.vm, vm.epoch, vm.start, vm.started_at_ms);
                assert_eq!((start(new), new.phase, new.interrupted), (start(old), Phase::Failed, true));
            }
        }
        // An archive lacks the large files.
        let small: Vec<_> = before.blobs.iter().copied().filter(|blob| blob.size_bytes <= 64 << 10).collect();
        assert!(!small.is_empty() && after.blobs == small, "{:?}", after.blobs);

        let mut output = vec![];
        let web = before.vms.iter().find(|vm| vm.health.is_some()).unwrap().vm;
        File::from(agent.client.open_output(web).unwrap()).read_to_end(&mut output).unwrap();
        assert!(String::from_utf8_lossy(&output).contains("serving"));

        // Only `plan-more.json` has this field.
        let allows = |it: &Request| matches!(it, Request::EnsureNetwork(net) if net.allowed == ["default"]);
        eventually("the network is created", || requests.lock().unwrap().drain(..).any(|it| allows(&it)));
        for part in ["state/volumes", "state/snapshots/kept"] {
            assert_same_files(&original.path().join(part), &agent.folder.path().join(part));
        }
        agent.restart();
    }
}

#[test]
fn the_index_of_a_grown_pool_has_the_same_volumes_and_layout() {
    let (folder, report) = unpacked("dc91829f", "pool");
    let disk = File::options().read(true).write(true).open(folder.path().join("disk")).unwrap();
    let size = disk.metadata().unwrap().len();
    let index = Index::read(disk, size).unwrap().unwrap();
    assert_eq!(index.damaged(), 0);
    assert!(index.entries().all(|(_, entry)| entry.whole));

    let volumes = index.entries().filter_map(|(_, entry)| match entry.of {
        Use::Disk(id) => Some((id, entry.size_bytes)),
        _ => None,
    });
    let reported: BTreeMap<_, _> = report.volumes.iter().map(|it| (it.id.untyped(), it.size_bytes)).collect();
    assert_eq!((reported.len(), volumes.collect()), (3, reported));

    // Each line has: NAME: START LENGTH linear DISK OFFSET, in sectors.
    let table = fs::read_to_string(folder.path().join("devices.txt")).unwrap();
    let layout = index.layout(size).unwrap();
    let metadata = layout.metadata_up_to(layout.first_metadata_bytes(0));
    for (device, pieces) in [("-metadata:", metadata), ("-data:", layout.data())] {
        let bytes = |line: &str, word| line.split(' ').nth(word).unwrap().parse::<u64>().unwrap() * 512;
        let lines = table.lines().filter(|line| line.contains(device));
        let mapped: Vec<_> = lines.map(|line| (bytes(line, 5), bytes(line, 2))).collect();
        assert_eq!((mapped.len(), pieces.iter().map(|it| (it.begin, it.length)).collect()), (2, mapped));
    }
}
