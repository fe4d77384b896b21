//! Suspended VMs that are missing from the plan.

use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_agent_api::{Epoch, ForkPlan, HostPlan, MountPlan, NamedVolumePlan, Phase, Run, Start, VmPlan};
use blixard_tests::patience::Patience;
use blixard_vmm_api::{VmId, VolumeId};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::agent::{Agent, plan, read, vm, with_content, write};
use super::volumes::{named, until_size, with};

/// Suspends a fork of a VM with a volume. Returns the fork, what else is planned, and the folder of the
/// snapshot.
fn suspend(agent: &Agent) -> (VmPlan, Vec<VmId>, PathBuf) {
    with_content(agent);
    let data = NamedVolumePlan { project: "shop".into(), ..named(1, "data") };
    let mounts = vec![MountPlan {
        volume: data.id,
        path: "/data".into(),
        read_only: false,
        private: false,
        shared: false,
    }];
    let a = VmPlan { project: "shop".into(), mounts, ..vm(1, "a") };
    agent.client.apply(with(&[&data], plan(1, std::slice::from_ref(&a)))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    write(agent, a.vm, b"own");
    write(agent, data.id.untyped(), b"one");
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
    (warm, vec![a.vm, data.id.untyped()], agent.path(&format!("state/snapshots/kept/{snapshot}")))
}

/// Suspends such a fork. A user removes the VM and the volume, and the fork too if `is_removed`; otherwise
/// the plan merely lacks it. Returns the folder of the snapshot.
fn suspend_and_leave(agent: &Agent, is_removed: bool) -> PathBuf {
    let (warm, mut removed, folder) = suspend(agent);
    removed.extend(is_removed.then_some(warm.vm));
    agent.client.apply(HostPlan { removed, ..plan(3, &[]) }).unwrap();
    agent.until("gone", |report| report.vms.is_empty() && report.volumes.is_empty());
    folder
}

fn until_deleted(agent: &Agent, folder: &Path) {
    let mut patience = Patience::new(Duration::from_secs(20));
    while folder.exists() {
        assert!(!patience.is_over(), "the snapshot is still here:\n{}", agent.log());
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Checks that each disk is kept once, and that the copy of the volume can be adopted.
fn assert_disks_stay(agent: &Agent) {
    let mut kept = agent.until("both are kept", |report| report.kept.len() >= 2).kept;
    kept.sort_by(|one, other| one.name.cmp(&other.name));
    let found: Vec<_> = kept.iter().map(|disk| (disk.name.as_str(), read(agent, disk.id))).collect();
    assert_eq!(found, [("warm", *b"own"), ("warm-mount-0", *b"one")]);
    assert!(kept.iter().all(|disk| disk.project == "shop"), "{kept:?}");
    let data = NamedVolumePlan {
        id: VolumeId::from_untyped(kept[1].vm),
        project: "shop".into(),
        exists: true,
        ..named(1, "data")
    };
    agent.client.apply(with(&[&data], plan(4, &[]))).unwrap();
    until_size(agent, &data, 64);
    assert_eq!(read(agent, data.id.untyped()), *b"one");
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
        let kept = agent.until("both are listed", |report| report.kept.len() == 2).kept;
        assert!(folder.join("memory").exists());
        agent.client.assign_volume(kept[0].id, "shop".into()).unwrap();
        assert!(!folder.exists());
        agent.restart();
        assert_disks_stay(&agent);
    }));
    umount2(&place, MntFlags::MNT_DETACH).unwrap();
    told.unwrap();
}

pub fn listed() {
    let mut agent = Agent::new();
    let (warm, removed, folder) = suspend(&agent);
    agent.client.apply(HostPlan { removed, ..plan(3, &[]) }).unwrap();
    // The next plan no longer says that the other VM was removed.
    agent.until("both are listed", |report| report.kept.len() == 2 && report.vms.is_empty());
    agent.client.apply(plan(4, std::slice::from_ref(&warm))).unwrap();
    agent.until_phase(warm.vm, Phase::Suspended);
    agent.until("they are the VM's again", |report| report.kept.is_empty());

    agent.client.apply(plan(5, &[])).unwrap();
    let kept = agent.until("both are listed", |report| report.kept.len() == 2).kept;
    agent.restart();
    assert_eq!(agent.client.observe(0, 0, 0).unwrap().kept, kept);
    assert!(folder.join("memory").exists());
    let copy = kept.iter().find(|disk| disk.name == "warm-mount-0").unwrap();
    let data = NamedVolumePlan {
        id: VolumeId::from_untyped(copy.vm),
        project: "shop".into(),
        exists: true,
        ..named(1, "data")
    };
    agent.client.apply(with(&[&data], plan(6, &[]))).unwrap();
    until_size(&agent, &data, 64);
    let left = agent.until("one is left", |report| report.kept.len() == 1).kept;
    assert_eq!((read(&agent, data.id.untyped()), read(&agent, left[0].id)), (*b"one", *b"own"));
    assert!(!folder.exists());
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

pub fn older_ledger() {
    let mut agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    let fork = Some(ForkPlan { of: a.vm, start: a.start, snapshot: vm(1000, "").vm });
    let begun = VmPlan { fork, ..vm(2, "warm") };
    let warm = VmPlan { start: Start(0), run: Run::Stopped { grace_ms: 0 }, ..begun.clone() };
    agent.client.apply(plan(2, &[a.clone(), warm.clone()])).unwrap();
    agent.until_phase(warm.vm, Phase::Suspended);
    let backup = std::fs::read(agent.path("state/ledger")).unwrap();
    agent.client.apply(plan(3, &[a.clone(), begun.clone()])).unwrap();
    agent.until_phase(warm.vm, Phase::Running);
    write(&agent, warm.vm, b"new");
    let stopped = VmPlan { run: Run::Stopped { grace_ms: 20_000 }, ..begun };
    agent.client.apply(plan(4, &[a.clone(), stopped])).unwrap();
    agent.until_phase(warm.vm, Phase::Stopped);
    agent.kill();
    std::fs::write(agent.path("state/ledger"), backup).unwrap();
    agent.start();
    agent.client.apply(plan(5, &[a])).unwrap();
    let kept = agent.until("gone", |report| report.vms.len() == 1).kept;
    let found: Vec<_> = kept.iter().map(|disk| read(&agent, disk.id)).collect();
    assert_eq!(found, [*b"new"]);
}

pub fn replaced() {
    let mut agent = Agent::new();
    let (warm, removed, folder) = suspend(&agent);
    let again = VmPlan { epoch: Epoch(2), project: warm.project, ..vm(2, "warm") };
    agent.client.apply(HostPlan { removed, ..plan(3, &[again]) }).unwrap();
    agent.until_phase(warm.vm, Phase::Running);
    agent.kill();
    // The next agent gives the snapshot up, as if a user had asked for one of its disks.
    std::fs::remove_file(folder.join("memory")).unwrap();
    agent.start();
    until_deleted(&agent, &folder);
    assert_disks_stay(&agent);
}
