//! Volumes that are kept after their VMs left the host.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;

use blixard_agent_api::{
    AgentError, Epoch, HostReport, NamedVolumePlan, Phase, ProblemKind, Run, Start, VmPlan,
};
use blixard_vmm_api::VolumeId;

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
    assert!(agent.vmms().is_empty());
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

pub fn outlasts() {
    let mut agent = Agent::new();
    with_content(&agent);
    let place = agent.path("state/volumes");
    let options = Some("size=64m");
    nix::mount::mount(Some("tmpfs"), &place, Some("tmpfs"), nix::mount::MsFlags::empty(), options).unwrap();
    let told = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let (a, b) = (vm(1, "short"), vm(2, "short"));
        agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
        agent.until_phase(a.vm, Phase::Stopped);
        write(&agent, a.vm, b"one");
        agent.client.apply(plan(2, &[])).unwrap();
        let id = agent.until("gone", |report| report.vms.is_empty()).kept[0].id;

        // An older agent has set it to expire, and the host is full.
        agent.kill();
        let path = agent.path(&format!("state/kept/{id}.json"));
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains(r#""stays":true"#), "{text}");
        std::fs::write(&path, text.replace(r#""stays":true"#, r#""stays":false"#)).unwrap();
        let mut rest = File::create(place.join("rest")).unwrap();
        while rest.write_all(&[1; 4096]).is_ok() {}
        agent.start();
        agent.client.apply(plan(3, std::slice::from_ref(&b))).unwrap();
        let lacks_room = |report: &HostReport| of(report, b.vm).is_some_and(|vm| vm.reason.is_some());
        let kept = agent.until("the new VM has no room", lacks_room).kept;
        assert_eq!((kept.len(), read(&agent, id)), (1, *b"one"));
    }));
    nix::mount::umount2(&place, nix::mount::MntFlags::MNT_DETACH).unwrap();
    told.unwrap();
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
    assert_eq!(agent.until("kept", |report| !report.kept.is_empty()).kept[0].vm, a.vm);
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
    for name in ["ledger", "plan.json"] {
        let _ = std::fs::remove_file(agent.path("state").join(name));
    }
    agent.start();
    with_content(&agent);
    let new = VmPlan { run: Run::Stopped { grace_ms: 0 }, start: Start(0), ..vm(5, "new") };
    agent.client.apply(plan(2, std::slice::from_ref(&new))).unwrap();
    agent.until_phase(new.vm, Phase::Stopped);
    let report = agent.until("only the new VM is here", |report| report.vms.len() == 1);
    let listed: Vec<_> = report.kept.iter().map(|kept| kept.id).collect();
    assert_eq!(listed, [back, attached, adopted, dropped]);
    let complains = |report: &HostReport| report.problems.concat().contains("belong to no VM");
    assert!(complains(&report), "{report:?}");

    agent.client.attach_volume(attached, new.vm).unwrap();
    agent.client.drop_volume(dropped).unwrap();
    assert!(!volume(&agent, dropped).exists());
    let again = VmPlan { epoch: Epoch(4), start: Start(2), has_volume: true, ..vm(1, "a") };
    let data = NamedVolumePlan { id: VolumeId::from_untyped(adopted), exists: true, ..named(1, "data") };
    agent.client.apply(with(&[&data], plan(3, &[again, new.clone()]))).unwrap();
    agent.until_phase(back, Phase::Running);
    until_size(&agent, &data, 64);
    assert_eq!([back, new.vm, adopted].map(|id| read(&agent, id)), [*b"one", *b"two", *b"six"]);
    let report = agent.client.observe(0, 0, 0).unwrap();
    assert!(report.kept.is_empty() && !complains(&report), "{report:?}");
}
