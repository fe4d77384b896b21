//! Suspended VMs that are missing from the plan.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_agent_api::{ForkPlan, HostPlan, MountPlan, NamedVolumePlan, Phase, Run, Start, VmPlan};
use blixard_tests::patience::Patience;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::agent::{Agent, plan, read, vm, with_content, write};
use super::volumes::{named, until_size, with};

/// Suspends a fork of a VM with a volume. A user removes the VM and the volume, and the fork too if
/// `is_removed`; otherwise the plan merely lacks it. Returns the folder of the snapshot.
fn suspend_and_leave(agent: &Agent, is_removed: bool) -> PathBuf {
    with_content(agent);
    let data = NamedVolumePlan { project: "shop".into(), ..named(1, "data") };
    let mounts = vec![MountPlan { volume: data.id, path: "/data".into(), read_only: false }];
    let a = VmPlan { project: "shop".into(), mounts, ..vm(1, "a") };
    agent.client.apply(with(&[&data], plan(1, std::slice::from_ref(&a)))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    write(agent, a.vm, b"own");
    write(agent, data.id, b"one");
    let snapshot = vm(1000, "").vm;
    let warm = VmPlan {
        project: "shop".into(),
        start: Start(0),
        run: Run::Stopped { grace_ms: 0 },
        fork: Some(ForkPlan { of: a.vm, start: a.start, snapshot }),
        ..vm(2, "warm")
    };
    agent.client.apply(with(&[&data], plan(2, &[a.clone(), warm.clone()]))).unwrap();
    agent.until_phase(warm.vm, Phase::Suspended);
    let removed = [a.vm, data.id].into_iter().chain(is_removed.then_some(warm.vm)).collect();
    agent.client.apply(HostPlan { removed, ..plan(3, &[]) }).unwrap();
    agent.until("gone", |report| report.vms.is_empty() && report.volumes.is_empty());
    agent.path(&format!("state/snapshots/kept/{snapshot}"))
}

fn until_deleted(agent: &Agent, folder: &Path) {
    let mut patience = Patience::new(Duration::from_secs(20));
    while folder.exists() {
        assert!(!patience.is_over(), "the snapshot is still here:\n{}", agent.log());
        std::thread::yield_now();
    }
}

/// Checks that each disk is kept once, and that the copy of the volume can be adopted.
fn assert_disks_stay(agent: &Agent) {
    let mut kept = agent.until("both are kept", |report| report.kept.len() >= 2).kept;
    kept.sort_by(|one, other| one.name.cmp(&other.name));
    let found: Vec<_> = kept.iter().map(|disk| (disk.name.as_str(), read(agent, disk.id))).collect();
    assert_eq!(found, [("warm", *b"own"), ("warm-mount-0", *b"one")]);
    assert!(kept.iter().all(|disk| disk.stays && disk.project == "shop"), "{kept:?}");
    let data = NamedVolumePlan { id: kept[1].vm, project: "shop".into(), exists: true, ..named(1, "data") };
    agent.client.apply(with(&[&data], plan(4, &[]))).unwrap();
    until_size(agent, &data, 64);
    assert_eq!(read(agent, data.id), *b"one");
}

pub fn no_room() {
    let mut agent = Agent::new();
    agent.kill();
    let place = agent.path("state/snapshots");
    mount(Some("tmpfs"), &place, Some("tmpfs"), MsFlags::empty(), Some("size=256m")).unwrap();
    let told = catch_unwind(AssertUnwindSafe(|| {
        agent.start();
        let folder = suspend_and_leave(&agent, false);
        agent.kill();
        let mut rest = tempfile::tempfile_in(&place).unwrap();
        let piece = vec![1; 1 << 20];
        while rest.write_all(&piece).is_ok() {}
        agent.start();
        until_deleted(&agent, &folder);
        agent.restart();
        assert_disks_stay(&agent);
    }));
    umount2(&place, MntFlags::MNT_DETACH).unwrap();
    told.unwrap();
}

pub fn interrupted() {
    let mut agent = Agent::new();
    let folder = suspend_and_leave(&agent, false);
    agent.kill();
    // The agent died after its first step.
    std::fs::remove_file(folder.join("memory")).unwrap();
    agent.start();
    until_deleted(&agent, &folder);
    assert_disks_stay(&agent);
}

pub fn removed() {
    let agent = Agent::new();
    let folder = suspend_and_leave(&agent, true);
    until_deleted(&agent, &folder);
    assert_eq!(agent.client.observe(0, 0, 0).unwrap().kept, []);
}
