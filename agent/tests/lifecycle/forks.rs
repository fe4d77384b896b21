//! Forks of running VMs, with a real agent process.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};

use blixard_agent_api::{Epoch, ForkPlan, Phase, Run, Start, VmPlan};
use blixard_tests::patience::Patience;
use blixard_vmm_api::VmId;

use super::agent::{Agent, drop_kept, files, of, plan, read, removed, vm, with_content, write};
use super::vmm::{LAST, LAST_PIECE};

fn fork(number: u128, name: &str, of: &VmPlan) -> VmPlan {
    let snapshot = VmId::from_parts(1_795_000_000_000, 1000);
    VmPlan { fork: Some(ForkPlan { of: of.vm, start: of.start, snapshot }), ..vm(number, name) }
}

fn log(agent: &Agent, vm: VmId) -> String {
    let mut log = String::new();
    File::from(agent.client.open_log(vm).unwrap()).read_to_string(&mut log).unwrap();
    log
}

pub fn same_moment() {
    let agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    let (b, c, d) = (fork(2, "b", &a), fork(3, "c", &a), fork(4, "d", &a));
    let snapshots = || {
        let boots = std::fs::read_dir(agent.path("state/snapshots")).unwrap().flatten();
        boots.flat_map(|boot| std::fs::read_dir(boot.path()).unwrap()).count()
    };
    let volume = |vm: &VmPlan| agent.path(&format!("state/volumes/{}.img", vm.vm));
    let mark = |vm: &VmPlan, text: &[u8]| {
        File::options().write(true).open(volume(vm)).unwrap().write_all(text).unwrap();
    };
    let marked = |vm: &VmPlan| std::fs::read(volume(vm)).unwrap()[..3].to_vec();
    let last =
        |vm: &VmPlan| std::fs::read(volume(vm)).unwrap()[(LAST_PIECE * 65_536) as usize..][..4].to_vec();

    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    mark(&a, b"one");
    agent.client.apply(plan(2, &[a.clone(), b.clone(), c.clone()])).unwrap();
    for (fork, said) in [(&b, "b runs as a\n"), (&c, "c runs as a\n")] {
        agent.until_phase(fork.vm, Phase::Running);
        assert_eq!(log(&agent, fork.vm), said);
        assert_eq!((marked(fork).as_slice(), last(fork).as_slice()), (&b"one"[..], LAST));
    }
    assert_eq!(snapshots(), 1);
    // A later fork continues from the same moment.
    mark(&a, b"two");
    agent.client.apply(plan(3, &[a.clone(), b.clone(), c.clone(), d.clone()])).unwrap();
    agent.until_phase(d.vm, Phase::Running);
    assert_eq!(marked(&d), b"one");
    agent.until_phase(a.vm, Phase::Running);

    // The next start of a fork boots with its own volume.
    mark(&b, b"own");
    let again = VmPlan { start: Start(2), fork: None, ..b.clone() };
    agent.client.apply(plan(4, &[a.clone(), again.clone()])).unwrap();
    agent.until("second start", |r| {
        of(r, again.vm).is_some_and(|v| v.start == Start(2) && v.phase == Phase::Running)
    });
    assert_eq!(
        (marked(&again).as_slice(), log(&agent, b.vm).as_str()),
        (&b"own"[..], "b runs as a\nb runs\n")
    );
    agent.until("no fork is left", |report| report.vms.len() == 2);
    let mut patience = Patience::new(std::time::Duration::from_secs(20));
    while snapshots() > 0 {
        assert!(!patience.is_over(), "a snapshot that no fork needs is still here");
        std::thread::sleep(std::time::Duration::from_millis(1));
    }

    // A VM that does not run cannot be forked.
    let stopped = VmPlan { run: Run::Stopped { grace_ms: 20_000 }, ..a.clone() };
    agent.client.apply(plan(5, std::slice::from_ref(&stopped))).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    let e = fork(5, "e", &a);
    agent.client.apply(plan(6, &[stopped, e.clone()])).unwrap();
    assert!(agent.until_phase(e.vm, Phase::Failed).reason.unwrap().contains("does not run"));
    agent.client.apply(removed(7, &[&a, &e])).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    drop_kept(&agent);
    assert_eq!(files(&agent), BTreeSet::new());
}

pub fn suspended() {
    let mut agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    let warm = VmPlan { start: Start(0), run: Run::Stopped { grace_ms: 0 }, ..fork(2, "warm", &a) };
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    agent.client.apply(plan(2, &[a.clone(), warm.clone()])).unwrap();
    agent.until_phase(warm.vm, Phase::Suspended);
    assert_eq!(agent.vmms().len(), 1);
    agent.client.apply(plan(3, std::slice::from_ref(&warm))).unwrap();
    agent.until("the other is gone", |report| report.vms.len() == 1);
    agent.restart();
    agent.until_phase(warm.vm, Phase::Suspended);

    let c = VmPlan { fork: warm.fork, ..vm(3, "c") };
    agent.client.apply(plan(4, &[warm.clone(), c.clone()])).unwrap();
    agent.until_phase(c.vm, Phase::Running);
    assert_eq!(log(&agent, c.vm), "c runs as a\n");
    let begun = VmPlan { start: Start(1), run: Run::Running, ..warm.clone() };
    agent.client.apply(plan(5, &[begun, c.clone()])).unwrap();
    agent.until_phase(warm.vm, Phase::Running);
    assert_eq!(log(&agent, warm.vm), "warm runs as a\n");

    // A lost snapshot is reported and not taken again.
    let other = VmPlan { vm: vm(4, "").vm, name: "other".into(), ..warm.clone() };
    agent.client.apply(plan(6, std::slice::from_ref(&other))).unwrap();
    agent.until_phase(other.vm, Phase::Suspended);
    // The snapshot outlives a plan without the VM, because it is all that exists of the VM.
    agent.client.apply(plan(7, &[])).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    agent.restart();
    agent.client.apply(plan(8, std::slice::from_ref(&other))).unwrap();
    agent.until_phase(other.vm, Phase::Suspended);
    agent.kill();
    std::fs::remove_dir_all(agent.path("state/snapshots")).unwrap();
    agent.start();
    assert!(agent.until_phase(other.vm, Phase::Failed).reason.unwrap().contains("memory is missing"));

    // When a user removes such a VM, its snapshot is removed.
    let last = VmPlan {
        vm: vm(6, "").vm,
        fork: warm.fork.map(|fork| ForkPlan { of: vm(5, "").vm, snapshot: vm(7, "").vm, ..fork }),
        ..warm.clone()
    };
    let parent = vm(5, "parent");
    agent.client.apply(plan(9, std::slice::from_ref(&parent))).unwrap();
    agent.until_phase(parent.vm, Phase::Running);
    agent.client.apply(plan(10, &[parent.clone(), last.clone()])).unwrap();
    agent.until_phase(last.vm, Phase::Suspended);
    agent.client.apply(removed(11, &[&parent, &last])).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    let mut patience = Patience::new(std::time::Duration::from_secs(20));
    while std::fs::read_dir(agent.path("state/snapshots/kept")).unwrap().count() > 0 {
        assert!(!patience.is_over(), "the snapshot of a removed VM is kept");
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    drop_kept(&agent);
    assert_eq!(files(&agent), BTreeSet::new());
}

/// A VM goes back to a suspended fork of itself: disk and memory.
pub fn back() {
    let agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    let saved = VmPlan { start: Start(0), run: Run::Stopped { grace_ms: 0 }, ..fork(2, "saved", &a) };
    agent.client.apply(plan(1, std::slice::from_ref(&a))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    write(&agent, a.vm, b"one");
    agent.client.apply(plan(2, &[a.clone(), saved.clone()])).unwrap();
    agent.until_phase(saved.vm, Phase::Suspended);
    write(&agent, a.vm, b"two");
    let stopped = VmPlan { run: Run::Stopped { grace_ms: 20_000 }, ..a.clone() };
    agent.client.apply(plan(3, &[stopped, saved.clone()])).unwrap();
    agent.until_phase(a.vm, Phase::Stopped);
    let mut logged = "a runs\n".to_owned();
    // More than once, because the snapshot stays.
    for number in 2..7 {
        let (epoch, start, name) = (Epoch(number), Start(number), format!("back-{number}"));
        let again = VmPlan { epoch, start, name: name.clone(), fork: saved.fork, ..a.clone() };
        agent.client.apply(plan(2 + number, &[again, saved.clone()])).unwrap();
        agent.until("running again", |report| {
            of(report, a.vm).is_some_and(|vm| vm.epoch == epoch && vm.phase == Phase::Running)
        });
        logged += &format!("{name} runs as a\n");
        assert_eq!((read(&agent, a.vm), log(&agent, a.vm)), (*b"one", logged.clone()));
        let kept = agent.client.observe(0, 0, 0).unwrap().kept;
        let is_kept = kept.iter().any(|kept| read(&agent, kept.id) == *b"two");
        assert_eq!((kept.len() as u64, is_kept), (number - 1, true), "each replaced disk is kept");
    }
}

pub fn interrupted() {
    let mut agent = Agent::new();
    with_content(&agent);
    let slow = vm(1, "slow");
    agent.client.apply(plan(1, std::slice::from_ref(&slow))).unwrap();
    agent.until_phase(slow.vm, Phase::Running);
    let b = fork(2, "b", &slow);
    agent.client.apply(plan(2, &[slow.clone(), b.clone()])).unwrap();
    // The VMM writes the memory, and does not reply while its VM is paused.
    let written = |agent: &Agent| {
        let boots = std::fs::read_dir(agent.path("state/snapshots")).unwrap().flatten();
        let folders = boots.flat_map(|boot| std::fs::read_dir(boot.path()).unwrap().flatten());
        folders
            .map(|folder| folder.path().join("written"))
            .any(|file| file.metadata().is_ok_and(|data| data.len() > 0))
    };
    let mut patience = Patience::new(std::time::Duration::from_secs(20));
    while !written(&agent) {
        assert!(!patience.is_over(), "no snapshot was begun:\n{}", agent.log());
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    agent.kill();
    // The next agent resumes the VM.
    let alone = plan(3, std::slice::from_ref(&slow));
    blixard_agent::plan_file::store(&agent.path("state"), &alone, &Default::default()).unwrap();
    agent.start();
    agent.until_phase(slow.vm, Phase::Running);
    assert_eq!(agent.vmms().len(), 1);
    assert!(!written(&agent), "the unfinished snapshot is removed");
}

pub fn deaf() {
    let agent = Agent::new();
    with_content(&agent);
    let deaf = vm(1, "deaf");
    agent.client.apply(plan(1, std::slice::from_ref(&deaf))).unwrap();
    agent.until_phase(deaf.vm, Phase::Running);
    let b = fork(2, "b", &deaf);
    agent.client.apply(plan(2, &[deaf.clone(), b.clone()])).unwrap();
    agent.wait_for_log("cannot resume the VM");
    // A paused VM cannot be forked, so the agent must have resumed it.
    agent.until_phase(b.vm, Phase::Running);
    agent.until_phase(deaf.vm, Phase::Running);
}
