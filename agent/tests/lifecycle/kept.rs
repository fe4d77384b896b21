//! Volumes that are kept after their VMs left the host.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;

use blixard_agent_api::{
    AgentError, Epoch, HostReport, NamedVolumePlan, Phase, ProblemKind, Run, Start, VmPlan,
};
use blixard_vmm_api::VmId;

use super::agent::{Agent, drop_kept, files, of, plan, read, removed, vm, volume, with_content, write};
use super::volumes::{named, until_size, with};

pub fn returned() {
    let mut agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    write(&agent, a.vm, b"one");
    agent.client.apply(plan(2, &[])).unwrap();
    let report = agent.until("gone", |report| report.vms.is_empty());
    assert!(report.keeps_volumes && agent.vmms().is_empty());
    let [kept] = report.kept.as_slice() else { panic!("{report:?}") };
    assert_eq!((kept.vm, kept.name.as_str(), kept.epoch), (a.vm, "a", a.epoch));
    assert_eq!((kept.size_bytes, read(&agent, kept.id)), (a.volume.size_bytes, *b"one"));
    agent.restart();
    let report = agent.client.observe(0, 0, 0).unwrap();
    assert_eq!(report.kept.as_slice(), std::slice::from_ref(kept));
    assert!(!report.problems.iter().any(|problem| problem.contains("belong to no VM")), "{report:?}");

    // The same placement gets its volume back.
    agent.client.apply(plan(3, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    assert_eq!(read(&agent, a.vm), *b"one");
    assert_eq!(agent.client.observe(0, 0, 0).unwrap().kept, []);

    // A later placement, after one on another host, begins with an empty volume.
    agent.kill();
    agent.start();
    let moved = VmPlan { epoch: Epoch(3), start: Start(3), ..a.clone() };
    agent.client.apply(plan(4, std::slice::from_ref(&moved))).unwrap();
    agent.until("its new placement runs", |report| {
        of(report, a.vm).is_some_and(|vm| vm.epoch == moved.epoch && vm.phase == Phase::Running)
    });
    assert_eq!(read(&agent, a.vm), [0; 3]);
    let report = agent.client.observe(0, 0, 0).unwrap();
    assert_eq!((report.kept.len(), report.kept[0].epoch, agent.vmms().len()), (1, a.epoch, 1));
    assert_eq!(read(&agent, report.kept[0].id), *b"one");
    assert!(kept.stays && !report.kept[0].stays, "only a disk that was replaced expires");

    // When a user removes the VM, its current volume is removed.
    agent.client.apply(removed(5, &[&a])).unwrap();
    let report = agent.until("gone", |report| report.vms.is_empty());
    assert_eq!(report.kept.len(), 1);
    drop_kept(&agent);
    assert_eq!(files(&agent), BTreeSet::new());
    assert_eq!(std::fs::read_dir(agent.path("state/kept")).unwrap().count(), 0);
}

pub fn attached() {
    let agent = Agent::new();
    with_content(&agent);
    let (a, b) = (vm(1, "a"), vm(2, "b"));
    agent.client.apply(plan(1, &[a.clone(), b.clone()])).unwrap();
    for (vm, text) in [(&a, b"one"), (&b, b"two")] {
        agent.until_phase(vm.vm, Phase::Running);
        write(&agent, vm.vm, text);
    }
    agent.client.apply(plan(2, std::slice::from_ref(&b))).unwrap();
    let of_a = agent.until("a is gone", |report| report.vms.len() == 1).kept[0].id;
    agent.wait_for_log(&format!("`blixard volume attach {of_a} VM`"));
    let refused = |id, vm| match agent.client.attach_volume(id, vm) {
        Err(AgentError::Refused(problem)) => problem.kind,
        other => panic!("{other:?}"),
    };
    assert_eq!(refused(of_a, b.vm), ProblemKind::NotNow, "it runs");
    assert_eq!(refused(of_a, a.vm), ProblemKind::NotFound);
    assert_eq!(refused(a.vm, b.vm), ProblemKind::NotFound);
    let stopped = VmPlan { run: Run::Stopped { grace_ms: 20_000 }, ..b.clone() };
    agent.client.apply(plan(3, std::slice::from_ref(&stopped))).unwrap();
    agent.until_phase(b.vm, Phase::Stopped);
    agent.client.attach_volume(of_a, b.vm).unwrap();
    let kept = agent.client.observe(0, 0, 0).unwrap().kept;
    assert_eq!((kept.len(), kept[0].vm, read(&agent, kept[0].id)), (1, b.vm, *b"two"));
    assert!(!kept[0].stays, "it was replaced");

    // An attached volume is the VM's own, even if the VM has never run.
    let c = VmPlan { run: Run::Stopped { grace_ms: 0 }, start: Start(0), ..vm(3, "c") };
    agent.client.apply(plan(4, &[stopped, c.clone()])).unwrap();
    agent.until_phase(c.vm, Phase::Stopped);
    agent.client.attach_volume(kept[0].id, c.vm).unwrap();
    let again = VmPlan { start: Start(2), ..b.clone() };
    agent.client.apply(plan(5, std::slice::from_ref(&again))).unwrap();
    agent.until_phase(b.vm, Phase::Running);
    assert_eq!(read(&agent, b.vm), *b"one");
    let kept = agent.until("c is gone", |report| report.vms.len() == 1).kept;
    assert_eq!((kept.len(), kept[0].vm, read(&agent, kept[0].id)), (1, c.vm, *b"two"));
    drop_kept(&agent);
    assert_eq!(agent.client.observe(0, 0, 0).unwrap().kept, []);
}

pub fn makes_room() {
    let [a, b] = [1, 2].map(|number| vm(number, "short").vm);
    assert_eq!(after_shortage(&[a, b]), [b], "the older one made room");
}

pub fn forgotten() {
    let [a, b] = [1, 2].map(|number| vm(number, "short").vm);
    assert_eq!(after_shortage(&[b]), [a], "the older one is the only copy");
}

/// VMs 1 and 2 leave one after the other, the node says that those in `moved` have other disks, and a new VM
/// needs room. Returns the VMs whose disks are still kept.
fn after_shortage(moved: &[VmId]) -> Vec<VmId> {
    let agent = Agent::new();
    with_content(&agent);
    let place = agent.path("state/volumes");
    let options = Some("size=64m");
    nix::mount::mount(Some("tmpfs"), &place, Some("tmpfs"), nix::mount::MsFlags::empty(), options).unwrap();
    let told = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let (a, b, c) = (vm(1, "short"), vm(2, "short"), vm(3, "short"));
        agent.client.apply(plan(1, &[a.clone(), b.clone()])).unwrap();
        for vm in [&a, &b] {
            agent.until_phase(vm.vm, Phase::Stopped);
            let file = File::options().write(true).open(volume(&agent, vm.vm)).unwrap();
            file.write_all_at(&vec![1; 16 << 20], 8 << 20).unwrap();
        }
        agent.client.apply(plan(2, std::slice::from_ref(&b))).unwrap();
        agent.until("a is gone", |report| report.vms.len() == 1);
        agent.client.apply(plan(3, &[])).unwrap();
        let kept = agent.until("b is gone", |report| report.vms.is_empty()).kept;
        assert_eq!(kept.len(), 2);
        for kept in kept.iter().filter(|kept| moved.contains(&kept.vm)) {
            agent.client.expire_volume(kept.id).unwrap();
        }
        let mut rest = File::create(place.join("rest")).unwrap();
        while rest.write_all(&[1; 4096]).is_ok() {}
        agent.client.apply(plan(4, std::slice::from_ref(&c))).unwrap();
        agent.until_phase(c.vm, Phase::Stopped);
        let kept = agent.client.observe(0, 0, 0).unwrap().kept;
        kept.iter().map(|kept| kept.vm).collect::<Vec<_>>()
    }));
    nix::mount::umount(&place).unwrap();
    told.unwrap()
}

pub fn expires() {
    let mut agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "short");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    agent.client.apply(plan(2, &[])).unwrap();
    let id = agent.until("gone", |report| report.vms.is_empty()).kept[0].id;
    let kept = |agent: &Agent| agent.client.observe(0, 0, 0).unwrap().kept.remove(0);
    assert!(kept(&agent).stays);

    agent.client.expire_volume(id).unwrap();
    let replaced = kept(&agent);
    agent.restart();
    agent.client.expire_volume(id).unwrap();
    assert_eq!(kept(&agent), replaced);
    assert!(!replaced.stays);

    // The description of an older agent does not say whether the disk was replaced.
    agent.kill();
    let path = agent.path(&format!("state/kept/{id}.json"));
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, text.replace(r#","stays":false"#, "")).unwrap();
    agent.start();
    assert!(kept(&agent).stays);
}

pub fn older_placement() {
    let agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "short");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    // The cluster has seen a later placement run on this host, which the ledger does not know.
    let later = VmPlan { epoch: Epoch(a.epoch.0 + 1), has_volume: true, ..a };
    agent.client.apply(plan(2, &[later])).unwrap();
    assert!(agent.until("kept", |report| !report.kept.is_empty()).kept[0].stays);
}

pub fn expiry_fails() {
    let agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "short");
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    agent.client.apply(plan(2, &[])).unwrap();
    let before = agent.until("gone", |report| report.vms.is_empty());
    let id = before.kept[0].id;
    // The new description cannot be written.
    std::fs::create_dir(agent.path(&format!("state/kept/{id}.new"))).unwrap();
    for _ in 0..50 {
        assert!(agent.client.expire_volume(id).is_err());
    }
    let after = agent.client.observe(0, 0, 0).unwrap();
    assert!(after.kept[0].stays && after.revision < before.revision + 50, "{after:?}");
}

pub fn named_expires() {
    let agent = Agent::new();
    let (first, snapshot) = (named(1, "data"), named(2, "data@before"));
    agent.client.apply(with(&[&first, &snapshot], plan(1, &[]))).unwrap();
    until_size(&agent, &first, 64);
    until_size(&agent, &snapshot, 64);
    let stays = |volume: &NamedVolumePlan| {
        let find =
            |report: &HostReport| report.kept.iter().find(|kept| kept.vm == volume.id).map(|kept| kept.stays);
        find(&agent.until("it is kept", |report| find(report).is_some())).unwrap()
    };
    let second = NamedVolumePlan { copy_of: Some(snapshot.id), ..named(3, "data") };
    agent.client.apply(with(&[&snapshot, &second], plan(2, &[]))).unwrap();
    until_size(&agent, &second, 64);
    assert!(!stays(&first), "a user replaced it");

    // The cluster's state is from a backup that has the first volume under this name.
    let earlier = NamedVolumePlan { exists: true, ..first };
    agent.client.apply(with(&[&earlier, &snapshot], plan(3, &[]))).unwrap();
    assert!(stays(&second), "it has the newest data");
}

pub fn strays() {
    let mut agent = Agent::new();
    with_content(&agent);
    let all = [1, 2, 3, 4].map(|number| vm(number, "short"));
    let [back, attached, adopted, dropped] = all.each_ref().map(|vm| vm.vm);
    agent.client.apply(plan(1, &all)).unwrap();
    for (vm, text) in all.iter().zip([b"one", b"two", b"six", b"ten"]) {
        agent.until_phase(vm.vm, Phase::Stopped);
        write(&agent, vm.vm, text);
    }
    agent.kill();
    for name in ["ledger", "plan.json", "plan-more.json"] {
        let _ = std::fs::remove_file(agent.path("state").join(name));
    }
    agent.start();
    with_content(&agent);
    let new = VmPlan { run: Run::Stopped { grace_ms: 0 }, start: Start(0), ..vm(5, "new") };
    agent.client.apply(plan(2, std::slice::from_ref(&new))).unwrap();
    agent.until_phase(new.vm, Phase::Stopped);
    let report = agent.until("only the new VM is here", |report| report.vms.len() == 1);
    let listed: Vec<_> = report.kept.iter().map(|kept| (kept.id, kept.stays)).collect();
    assert_eq!(listed, [back, attached, adopted, dropped].map(|id| (id, true)));
    let complains = |report: &HostReport| report.problems.concat().contains("belong to no VM");
    assert!(complains(&report), "{report:?}");

    agent.client.attach_volume(attached, new.vm).unwrap();
    agent.client.drop_volume(dropped).unwrap();
    assert!(!volume(&agent, dropped).exists());
    let again = VmPlan { epoch: Epoch(4), start: Start(2), has_volume: true, ..vm(1, "a") };
    let data = NamedVolumePlan { id: adopted, exists: true, ..named(1, "data") };
    agent.client.apply(with(&[&data], plan(3, &[again, new.clone()]))).unwrap();
    agent.until_phase(back, Phase::Running);
    until_size(&agent, &data, 64);
    assert_eq!([back, new.vm, adopted].map(|id| read(&agent, id)), [*b"one", *b"two", *b"six"]);
    let report = agent.client.observe(0, 0, 0).unwrap();
    assert!(report.kept.is_empty() && !complains(&report), "{report:?}");
}
