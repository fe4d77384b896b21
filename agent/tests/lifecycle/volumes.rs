//! Named volumes, with a real agent process.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use blixard_agent_api::{
    AgentError, DiskPlan, Epoch, ForkPlan, HostPlan, HostReport, MountPlan, NamedVolumePlan, Phase,
    ProblemKind, ProjectName, Run, SavedPlan, Start, VmPlan, VolumeReport,
};
use blixard_tests::patience::Patience;
use blixard_vmm_api::snapshot::DISK_PIECE;
use blixard_vmm_api::{VmId, VolumeId};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::agent::{Agent, drop_kept, files, of, plan, read, removed, vm, volume, with_content, write};
use super::vmm::{LAST, LAST_PIECE};

const MIB: u64 = 1 << 20;

pub fn named(number: u128, name: &str) -> NamedVolumePlan {
    NamedVolumePlan {
        id: VolumeId::from_parts(1_795_000_000_000, 100 + number),
        name: name.into(),
        project: ProjectName::default(),
        size_bytes: 64 * MIB,
        copy_of: None,
        import: false,
        exists: false,
        saved: None,
        shared: false,
    }
}

pub fn mounted(volume: &NamedVolumePlan, path: &str, vm: VmPlan) -> VmPlan {
    let mount =
        MountPlan { volume: volume.id, path: path.into(), read_only: false, private: false, shared: false };
    VmPlan { mounts: [vm.mounts, vec![mount]].concat(), ..vm }
}

fn read_only(mut vm: VmPlan) -> VmPlan {
    vm.mounts.iter_mut().for_each(|mount| mount.read_only = true);
    vm
}

fn stopped(vm: &VmPlan) -> VmPlan {
    VmPlan { run: Run::Stopped { grace_ms: 20_000 }, ..vm.clone() }
}

pub fn with(volumes: &[&NamedVolumePlan], plan: HostPlan) -> HostPlan {
    HostPlan { volumes: volumes.iter().map(|volume| (*volume).clone()).collect(), ..plan }
}

fn of_volume<'a>(report: &'a HostReport, volume: &NamedVolumePlan) -> Option<&'a VolumeReport> {
    report.volumes.iter().find(|found| found.id == volume.id)
}

pub fn until_size(agent: &Agent, volume: &NamedVolumePlan, mib: u64) {
    agent.until("a volume of this size", |report| {
        of_volume(report, volume)
            .is_some_and(|volume| volume.size_bytes == mib * MIB && volume.problem.is_none())
    });
}

/// What a guest of the stand-in wrote last to this volume.
pub fn last(agent: &Agent, id: VmId) -> Vec<u8> {
    let mut found = vec![0; LAST.len()];
    File::open(volume(agent, id))
        .unwrap()
        .read_exact_at(&mut found, u64::from(LAST_PIECE) * DISK_PIECE)
        .unwrap();
    found
}

pub fn outlives() {
    let mut agent = Agent::new();
    with_content(&agent);
    let data = named(1, "data");
    let (a, b) = (mounted(&data, "/data", vm(1, "a")), mounted(&data, "/", vm(2, "b")));
    agent.client.apply(with(&[&data], plan(1, std::slice::from_ref(&a)))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    until_size(&agent, &data, 64);
    write(&agent, data.id.untyped(), b"one");

    // One VM writes, whatever the plan says and whether or not the agent remembers it.
    let seen = NamedVolumePlan { exists: true, ..data.clone() };
    agent.restart();
    agent.client.apply(with(&[&seen], plan(2, &[a.clone(), b.clone()]))).unwrap();
    agent.until("the second VM waits", |report| {
        let reason = of(report, b.vm).and_then(|vm| vm.reason.clone()).unwrap_or_default();
        reason.contains("the volume data is in use by the VM a")
    });
    let reader = read_only(mounted(&data, "/look", vm(3, "reader")));
    agent.client.apply(with(&[&seen], plan(3, &[a.clone(), reader.clone()]))).unwrap();
    agent.until("a reader waits too", |report| of(report, reader.vm).is_some_and(|vm| vm.reason.is_some()));
    agent.client.apply(with(&[&seen], plan(4, &[stopped(&a), b.clone()]))).unwrap();
    agent.until_phase(b.vm, Phase::Running);
    assert_eq!(read(&agent, data.id.untyped()), *b"one");

    // It grows while the VM runs, and never shrinks.
    let larger = NamedVolumePlan { size_bytes: 96 * MIB, ..seen.clone() };
    agent.client.apply(with(&[&larger], plan(5, std::slice::from_ref(&b)))).unwrap();
    until_size(&agent, &data, 96);
    agent.wait_for_log("a volume has grown while its VM runs");
    agent.client.apply(with(&[&seen], plan(6, std::slice::from_ref(&b)))).unwrap();
    let readers = [&reader, &vm(4, "other")]
        .map(|vm| read_only(mounted(&data, "/look", VmPlan { mounts: vec![], ..vm.clone() })));
    agent.client.apply(with(&[&seen], plan(7, &readers))).unwrap();
    readers.iter().for_each(|vm| drop(agent.until_phase(vm.vm, Phase::Running)));
    until_size(&agent, &data, 96);

    // It is kept when a plan lacks it, comes back with a later one, and goes when a user removes it.
    agent.client.apply(plan(8, &[])).unwrap();
    let report = agent.until("kept", |report| report.volumes.is_empty() && report.vms.is_empty());
    let kept = report.kept.iter().find(|kept| kept.vm == data.id.untyped()).unwrap();
    assert_eq!((kept.name.as_str(), read(&agent, kept.id)), ("data", *b"one"));
    agent.client.apply(with(&[&seen], plan(9, &[]))).unwrap();
    until_size(&agent, &data, 96);
    assert_eq!(read(&agent, data.id.untyped()), *b"one");
    agent.client.apply(HostPlan { removed: vec![data.id.untyped()], ..plan(10, &[]) }).unwrap();
    agent.until("gone", |report| report.volumes.is_empty());
    drop_kept(&agent);
    assert_eq!(files(&agent), BTreeSet::new());
    assert_eq!(std::fs::read_dir(agent.path("state/named")).unwrap().count(), 0);
}

pub fn grown_beside_a_larger_disk() {
    let agent = Agent::new();
    with_content(&agent);
    let data = named(1, "data");
    let mut a = mounted(&data, "/data", vm(1, "a"));
    a.volume.size_bytes = 256 * MIB;
    let apply = |generation, mib| {
        let sized = NamedVolumePlan { size_bytes: mib * MIB, ..data.clone() };
        agent.client.apply(with(&[&sized], plan(generation, std::slice::from_ref(&a)))).unwrap();
        until_size(&agent, &data, mib);
    };
    apply(1, 64);
    let pid = agent.until_phase(a.vm, Phase::Running).vmm_pid.unwrap();
    let limit = || {
        let line = super::spares::line(pid, "limits", "Max file size");
        line.split_whitespace().find_map(|word| word.parse::<u64>().ok()).unwrap()
    };
    apply(2, 96);
    agent.wait_for_log("a volume has grown while its VM runs");
    assert!(limit() >= 256 * MIB, "the VMM can no longer write to the end of its own disk");
    apply(3, 512);
    if caps::has_cap(None, caps::CapSet::Effective, caps::Capability::CAP_SYS_RESOURCE).unwrap() {
        super::templates::until("a higher limit", || limit() >= 512 * MIB);
    } else {
        agent.wait_for_log("the VM sees the new size of its volume after its next start");
    }
}

pub fn copied() {
    let agent = Agent::new();
    with_content(&agent);
    let data = named(1, "data");
    let a = mounted(&data, "/data", vm(1, "a"));
    agent.client.apply(with(&[&data], plan(1, std::slice::from_ref(&a)))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    write(&agent, data.id.untyped(), b"one");
    write(&agent, a.vm, b"own");

    // Copies contain what the guest writes until it is paused. The VM keeps running.
    let copy = |number, of| NamedVolumePlan { copy_of: Some(of), ..named(number, "copy") };
    let (disk, more) = (copy(2, a.vm), copy(3, data.id.untyped()));
    agent.client.apply(with(&[&data, &disk, &more], plan(2, std::slice::from_ref(&a)))).unwrap();
    for (copy, text) in [(&disk, b"own"), (&more, b"one")] {
        until_size(&agent, copy, 64);
        assert_eq!(
            (read(&agent, copy.id.untyped()), last(&agent, copy.id.untyped()).as_slice()),
            (*text, LAST)
        );
    }
    // Both are from one moment.
    agent.assert_logged("paused a VM to copy it", 1);
    agent.until_phase(a.vm, Phase::Running);

    // An export is a copy too, and leaves nothing.
    let mut text = [0; 3];
    File::from(agent.client.export_volume(data.id.untyped()).unwrap()).read_exact(&mut text).unwrap();
    assert_eq!(text, *b"one");
    let refused = |result: Result<(), AgentError>| match result {
        Err(AgentError::Refused(problem)) => problem.kind,
        other => panic!("{other:?}"),
    };
    let unknown = VmId::from_u128(5);
    assert_eq!(refused(agent.client.export_volume(unknown).map(drop)), ProblemKind::NotFound);

    // An import fills a volume once.
    let new = NamedVolumePlan { import: true, ..named(4, "new") };
    let volumes = [&data, &disk, &more, &new];
    agent.client.apply(with(&volumes, plan(3, std::slice::from_ref(&a)))).unwrap();
    let mut file = tempfile::tempfile().unwrap();
    assert_eq!(refused(agent.client.import_volume(new.id, &file)), ProblemKind::Invalid, "it is empty");
    file.write_all(b"new").unwrap();
    assert_eq!(refused(agent.client.import_volume(data.id, &file)), ProblemKind::NotNow);
    agent.client.import_volume(new.id, &file).unwrap();
    until_size(&agent, &new, 64);
    assert_eq!(read(&agent, new.id.untyped()), *b"new");
    assert_eq!(refused(agent.client.import_volume(new.id, &file)), ProblemKind::NotNow);

    // What an unknown process writes to is not copied.
    let writer = File::open(volume(&agent, new.id.untyped())).unwrap();
    writer.lock().unwrap();
    assert_eq!(refused(agent.client.export_volume(new.id.untyped()).map(drop)), ProblemKind::Host);
    drop(writer);
    agent.client.export_volume(new.id.untyped()).unwrap();

    // A stopped VM goes back to a copy, and its disk is kept.
    write(&agent, a.vm, b"bad");
    assert_eq!(refused(agent.client.restore_volume(disk.id.untyped(), a.vm)), ProblemKind::NotNow, "it runs");
    agent.client.apply(with(&volumes, plan(4, &[stopped(&a)]))).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    agent.client.restore_volume(disk.id.untyped(), a.vm).unwrap();
    assert_eq!((read(&agent, a.vm), read(&agent, disk.id.untyped())), (*b"own", *b"own"));
    let kept = agent.client.observe(0, 0, 0).unwrap().kept;
    assert_eq!((kept.len(), kept[0].vm, read(&agent, kept[0].id)), (1, a.vm, *b"bad"));
    // The copy of a stopped VM's disk, and a disk that has grown since.
    let again = copy(5, a.vm);
    let start = VmPlan { start: Start(2), volume: DiskPlan { size_bytes: 96 * MIB }, ..a.clone() };
    agent.client.apply(with(&[&data, &again], plan(5, &[stopped(&a)]))).unwrap();
    until_size(&agent, &again, 64);
    assert_eq!(read(&agent, again.id.untyped()), *b"own");
    agent.client.apply(with(&[&data], plan(6, std::slice::from_ref(&start)))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    assert_eq!(File::open(volume(&agent, a.vm)).unwrap().metadata().unwrap().len(), 96 * MIB);
    let folders = std::fs::read_dir(agent.path("state/snapshots")).unwrap().flatten();
    assert_eq!(folders.flat_map(|folder| std::fs::read_dir(folder.path()).unwrap()).count(), 0);
    agent.client.apply(removed(7, &[&a])).unwrap();
    agent.until("gone", |report| report.vms.is_empty() && report.volumes.is_empty());
}

pub fn lost() {
    let mut agent = Agent::new();
    with_content(&agent);
    let data = named(1, "data");
    let a = mounted(&data, "/data", vm(1, "a"));
    agent.client.apply(with(&[&data], plan(1, &[]))).unwrap();
    until_size(&agent, &data, 64);
    agent.kill();
    std::fs::rename(volume(&agent, data.id.untyped()), agent.path("elsewhere")).unwrap();
    agent.start();
    // The plan does not say that the volume exists, but the agent remembers it.
    agent.until("lost", |report| {
        of_volume(report, &data).is_some_and(|volume| volume.lost && volume.size_bytes == 0)
    });
    agent.client.apply(with(&[&data], plan(2, std::slice::from_ref(&a)))).unwrap();
    assert!(agent.until_phase(a.vm, Phase::Failed).reason.unwrap().contains("the volume data is missing"));
    assert!(!volume(&agent, data.id.untyped()).exists(), "an empty one would hide the loss");
    agent.kill();
    std::fs::rename(agent.path("elsewhere"), volume(&agent, data.id.untyped())).unwrap();
    agent.start();
    until_size(&agent, &data, 64);

    // An agent that has lost its records finds the volume again.
    agent.kill();
    for name in ["named", "plan.json"] {
        let path = agent.path("state").join(name);
        if path.is_dir() {
            std::fs::remove_dir_all(path).unwrap()
        } else {
            std::fs::remove_file(path).unwrap()
        }
    }
    agent.start();
    let seen = NamedVolumePlan { exists: true, ..data.clone() };
    agent.client.apply(with(&[&seen], plan(3, &[]))).unwrap();
    until_size(&agent, &data, 64);
}

/// A VM leaves this host in the plan that also asks for a copy of its disk.
pub fn copied_late() {
    let agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    write(&agent, a.vm, b"one");
    let copy = |number| NamedVolumePlan { copy_of: Some(a.vm), ..named(number, "copy") };
    let (first, second) = (copy(1), copy(2));
    agent.client.apply(with(&[&first], plan(2, &[]))).unwrap();
    until_size(&agent, &first, 64);
    agent.until("the VM is gone", |report| report.vms.is_empty() && report.kept.len() == 1);
    // Another one is made from the kept disk.
    agent.client.apply(with(&[&first, &second], plan(3, &[]))).unwrap();
    until_size(&agent, &second, 64);
    assert_eq!((read(&agent, first.id.untyped()), read(&agent, second.id.untyped())), (*b"one", *b"one"));
}

/// What an agent was creating when it died goes if no plan lists it. A complete volume stays.
pub fn unfinished() {
    let mut agent = Agent::new();
    let (data, other) = (named(1, "data"), named(2, "other"));
    agent.client.apply(with(&[&data, &other], plan(1, &[]))).unwrap();
    until_size(&agent, &data, 64);
    until_size(&agent, &other, 64);
    agent.kill();
    let record = agent.path(&format!("state/named/{}.json", other.id));
    let text = std::fs::read_to_string(&record).unwrap();
    std::fs::write(&record, text.replace('}', r#","unfinished":true}"#)).unwrap();
    // As long as a plan lists it, it is completed.
    agent.start();
    until_size(&agent, &other, 64);
    assert_eq!(std::fs::read_to_string(&record).unwrap(), text);

    agent.kill();
    std::fs::write(&record, text.replace('}', r#","unfinished":true}"#)).unwrap();
    let state = agent.path("state");
    let mut stored = blixard_agent::plan_file::load(&state).unwrap().unwrap();
    stored.plan.volumes.clear();
    blixard_agent::plan_file::store(&state, &stored.plan, &stored.names).unwrap();
    agent.start();
    let report = agent.until("kept", |report| report.volumes.is_empty() && report.kept.len() == 1);
    assert_eq!(report.kept[0].vm, data.id.untyped());
    assert!(!report.problems.concat().contains(&other.id.to_string()), "{:?}", report.problems);
    assert!(!volume(&agent, other.id.untyped()).exists() && !record.exists());
}

/// A VM goes back to a suspended fork of itself, with a volume that it writes to and one that it reads.
pub fn with_memory() {
    let mut agent = Agent::new();
    with_content(&agent);
    let (look, data) = (named(1, "look"), named(2, "data"));
    let with_both = |look: &NamedVolumePlan, data: &NamedVolumePlan, vm: VmPlan| {
        mounted(data, "/data", read_only(mounted(look, "/look", vm)))
    };
    let a = with_both(&look, &data, vm(1, "a"));
    agent.client.apply(with(&[&look, &data], plan(1, std::slice::from_ref(&a)))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    for (id, text) in [(a.vm, b"own"), (look.id.untyped(), b"see"), (data.id.untyped(), b"one")] {
        write(&agent, id, text);
    }
    let snapshot = VmId::from_parts(1_795_000_000_000, 1000);
    let fork = Some(ForkPlan { of: a.vm, start: a.start, snapshot });
    let running = VmPlan { fork, ..vm(2, "running") };
    agent.client.apply(with(&[&look, &data], plan(2, &[a.clone(), running.clone()]))).unwrap();
    assert!(agent.until_phase(running.vm, Phase::Failed).reason.unwrap().contains("mounts volumes"));
    let saved = VmPlan { start: Start(0), fork, ..stopped(&vm(3, "saved")) };
    agent.client.apply(with(&[&look, &data], plan(3, &[a.clone(), saved.clone()]))).unwrap();
    agent.until_phase(saved.vm, Phase::Suspended);
    // All are from one moment.
    agent.assert_logged("paused a VM to copy it", 1);
    agent.client.apply(with(&[&look, &data], plan(4, &[stopped(&a), saved.clone()]))).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    for id in [a.vm, look.id.untyped(), data.id.untyped()] {
        write(&agent, id, b"two");
    }
    agent.restart();

    let restored = |old: &NamedVolumePlan, mount| NamedVolumePlan {
        id: VolumeId::from_u128(old.id.to_u128() | (1 << 127)),
        saved: Some(SavedPlan { snapshot, mount }),
        ..old.clone()
    };
    let (new_look, new_data) = (restored(&look, 0), restored(&data, 1));
    let again = VmPlan { epoch: Epoch(2), start: Start(2), fork, ..vm(1, "back") };
    let again = with_both(&new_look, &new_data, again);
    agent.client.apply(with(&[&new_look, &new_data], plan(5, &[again, saved]))).unwrap();
    let report = agent.until("running again", |report| {
        let runs = of(report, a.vm).is_some_and(|vm| vm.epoch == Epoch(2) && vm.phase == Phase::Running);
        runs && report.volumes.len() == 2 && report.kept.len() == 3
    });
    assert_eq!(console(&agent, a.vm), "a runs\nback runs as a\n");
    assert_eq!(
        [a.vm, new_look.id.untyped(), new_data.id.untyped()].map(|id| read(&agent, id)),
        [*b"own", *b"see", *b"one"]
    );
    assert_eq!(last(&agent, new_data.id.untyped()), LAST, "it has what the guest wrote until it was paused");
    assert!(report.kept.iter().all(|kept| read(&agent, kept.id) == *b"two"));
}

/// Leaves a stopped VM with a volume, and a snapshot of both in which the volume has `one`. Returns the plans
/// of that snapshot, of the VM when it goes back to it, and of its new volume.
fn before_restore(agent: &Agent) -> (VmPlan, VmPlan, NamedVolumePlan) {
    with_content(agent);
    let data = named(1, "data");
    let a = mounted(&data, "/data", vm(1, "a"));
    agent.client.apply(with(&[&data], plan(1, std::slice::from_ref(&a)))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    write(agent, data.id.untyped(), b"one");
    let snapshot = VmId::from_parts(1_795_000_000_000, 1000);
    let fork = Some(ForkPlan { of: a.vm, start: a.start, snapshot });
    let saved = VmPlan { start: Start(0), fork, ..stopped(&vm(2, "saved")) };
    agent.client.apply(with(&[&data], plan(2, &[a.clone(), saved.clone()]))).unwrap();
    agent.until_phase(saved.vm, Phase::Suspended);
    agent.client.apply(with(&[&data], plan(3, &[stopped(&a), saved.clone()]))).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    write(agent, data.id.untyped(), b"two");
    let id = VmId::from_u128(data.id.to_u128() | (1 << 127));
    let new = NamedVolumePlan {
        id: VolumeId::from_untyped(id),
        saved: Some(SavedPlan { snapshot, mount: 0 }),
        ..data
    };
    let back = mounted(&new, "/data", VmPlan { epoch: Epoch(2), start: Start(2), fork, ..vm(1, "back") });
    (saved, back, new)
}

fn console(agent: &Agent, vm: VmId) -> String {
    let mut log = String::new();
    File::from(agent.client.open_log(vm).unwrap()).read_to_string(&mut log).unwrap();
    log
}

pub fn restore_fails() {
    let mut agent = Agent::new();
    let (saved, back, new) = before_restore(&agent);
    let copy = agent.path(&format!("state/snapshots/kept/{}/mount-0/volume", new.saved.unwrap().snapshot));
    std::fs::rename(&copy, agent.path("away")).unwrap();
    agent.client.apply(with(&[&new], plan(4, &[back.clone(), saved.clone()]))).unwrap();
    agent.until("the VM waits", |report| {
        let reason = of(report, back.vm).and_then(|vm| vm.reason.clone()).unwrap_or_default();
        reason.contains("the volume data")
            && of_volume(report, &new).is_some_and(|volume| volume.problem.is_some())
    });
    assert!(agent.vmms().is_empty() && !volume(&agent, new.id.untyped()).exists());

    // A user can remove the snapshot while the copy fails.
    let without = HostPlan { vms: vec![back.clone()], ..removed(5, &[&saved]) };
    agent.client.apply(with(&[&new], without)).unwrap();
    agent.until("the suspended VM is gone", |report| of(report, saved.vm).is_none());
    agent.kill();
    std::fs::rename(agent.path("away"), &copy).unwrap();
    agent.start();
    agent.until_phase(back.vm, Phase::Running);
    assert_eq!(
        (read(&agent, new.id.untyped()), console(&agent, back.vm).as_str()),
        (*b"one", "a runs\nback runs as a\n")
    );
}

pub fn restore_interrupted() {
    let mut agent = Agent::new();
    let (saved, back, new) = before_restore(&agent);
    agent.client.apply(with(&[&new], plan(4, &[back.clone(), saved.clone()]))).unwrap();
    agent.until_phase(back.vm, Phase::Running);
    write(&agent, new.id.untyped(), b"new");

    // As if the agent had died before it recorded the process, and the VMM had crashed afterwards.
    agent.kill();
    for pid in agent.vmms() {
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    }
    let mut patience = Patience::new(Duration::from_secs(20));
    while !agent.vmms().is_empty() {
        assert!(!patience.is_over(), "the VMM does not end");
        std::thread::sleep(Duration::from_millis(1));
    }
    let ledger = std::fs::read_to_string(agent.path("state/ledger")).unwrap();
    let lines: Vec<&str> = ledger.split_inclusive('\n').collect();
    let launch = lines.iter().rposition(|line| line.contains(r#""record":"launching""#)).unwrap();
    std::fs::write(agent.path("state/ledger"), lines[..=launch].concat()).unwrap();
    agent.start();
    assert_eq!(agent.until_phase(back.vm, Phase::Failed).start, back.start);

    let next = VmPlan { start: Start(3), ..back };
    agent.client.apply(with(&[&new], plan(5, &[next.clone(), saved]))).unwrap();
    agent.until_phase(next.vm, Phase::Running);
    assert!(console(&agent, next.vm).ends_with("back runs\n"), "the memory no longer matches, so it boots");
    assert_eq!(read(&agent, new.id.untyped()), *b"new");
}
