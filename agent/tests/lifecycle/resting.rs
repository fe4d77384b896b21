//! VMs that are paused or suspended, with a real agent process.

use std::fs;
use std::time::Duration;

use blixard_agent::launch::CONTROL_SOCKET;
use blixard_agent::vmm_watch::Link;
use blixard_agent_api::{AgentError, DiskPlan, ForkPlan, Inactive, Phase, Run, Start, VmPlan};
use blixard_vmm_api::control::{self, FromVmm, Reply, Status};
use blixard_vmm_api::{ExitReason, VmId};

use super::agent::{Agent, files, of, plan, read, removed, vm, volume, with_content};
use super::backed_up::{Host, only};
use super::templates::{console, until};
use super::vmm::FLUSHED;
use super::volumes::{mounted, named, until_size, with};

/// What the VMM of a VM says about it.
pub fn status(agent: &Agent, vm: VmId) -> Status {
    let link = Link::subscribe(&agent.path(&format!("run/vm/{vm}/{CONTROL_SOCKET}"))).unwrap();
    loop {
        if let Some(FromVmm::Reply(Reply::Status(status))) = link.receive().unwrap() {
            return status;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

pub fn is_paused(agent: &Agent, vm: VmId) -> bool {
    status(agent, vm).phase == control::Phase::Paused
}

pub fn inactive(how: Inactive, vm: &VmPlan) -> VmPlan {
    VmPlan { inactive: Some(how), ..vm.clone() }
}

pub fn has_memory(agent: &Agent, vm: &VmPlan) -> bool {
    agent.path(&format!("state/vm/{}/memory", vm.vm)).exists()
}

fn suspended(vm: &VmPlan) -> VmPlan {
    inactive(Inactive::Suspended, vm)
}

fn stopped(grace_ms: u64, vm: &VmPlan) -> VmPlan {
    VmPlan { run: Run::Stopped { grace_ms }, ..vm.clone() }
}

/// Sends the next plan.
fn apply(agent: &Agent, vms: &[VmPlan]) {
    agent.client.apply(plan(agent.client.stored_plan().unwrap().generation.0 + 1, vms)).unwrap();
}

fn reach(agent: &Agent, vms: &[VmPlan], phase: Phase) {
    apply(agent, vms);
    vms.iter().for_each(|vm| drop(agent.until_phase(vm.vm, phase)));
}

fn running(vms: &[VmPlan]) -> Agent {
    let agent = Agent::new();
    with_content(&agent);
    reach(&agent, vms, Phase::Running);
    agent
}

fn refusal<T: std::fmt::Debug>(result: Result<T, AgentError>) -> String {
    let Err(AgentError::Refused(problem)) = result else { panic!("{result:?}") };
    problem.message
}

fn until_reason(agent: &Agent, vm: &VmPlan, phase: Phase, text: &str) {
    agent.until(text, |report| {
        of(report, vm.vm)
            .is_some_and(|it| it.phase == phase && it.reason.iter().any(|why| why.contains(text)))
    });
}

pub fn paused() {
    let a = vm(1, "a");
    let mut agent = running(std::slice::from_ref(&a));
    let paused = inactive(Inactive::Paused, &a);
    reach(&agent, std::slice::from_ref(&paused), Phase::Paused);
    assert_eq!(refusal(agent.client.open_exec(a.vm)), "it is paused: unpause it first");
    agent.restart();
    agent.until_phase(a.vm, Phase::Paused);

    agent.client.export_volume(a.vm).unwrap();
    let fork = Some(ForkPlan { of: a.vm, start: a.start, snapshot: VmId::from_u128(9) });
    let b = VmPlan { fork, ..vm(2, "b") };
    apply(&agent, &[paused.clone(), b.clone()]);
    agent.until_phase(b.vm, Phase::Running);
    assert!(is_paused(&agent, a.vm));

    reach(&agent, std::slice::from_ref(&a), Phase::Running);
    assert!(!is_paused(&agent, a.vm));
    reach(&agent, &[paused], Phase::Paused);
    apply(&agent, &[stopped(20_000, &a)]);
    assert_eq!(agent.until_phase(a.vm, Phase::Stopped).exit, Some(ExitReason::PowerOff));
    assert_eq!(console(&agent, &a), "a runs\n");
}

pub fn forked_while_suspended() {
    let a = vm(1, "caching");
    let agent = running(std::slice::from_ref(&a));
    reach(&agent, &[suspended(&a)], Phase::Suspended);
    let fork = Some(ForkPlan { of: a.vm, start: a.start, snapshot: VmId::from_u128(9) });
    let b = VmPlan { fork, ..vm(2, "b") };
    apply(&agent, &[suspended(&a), b.clone()]);
    agent.until_phase(b.vm, Phase::Running);
    assert_eq!((agent.vmms().len(), &read(&agent, b.vm)), (1, FLUSHED));
    assert!(has_memory(&agent, &a));
    reach(&agent, &[a, b], Phase::Running);
}

pub fn continues() {
    let both = [vm(1, "caching"), vm(2, "b")];
    let mut agent = running(&both);
    let began = agent.until_phase(both[0].vm, Phase::Running).started_at_ms;
    for round in 1..=2 {
        reach(&agent, &both.each_ref().map(suspended), Phase::Suspended);
        assert_eq!((agent.vmms(), &read(&agent, both[0].vm)), (vec![], FLUSHED));
        assert_eq!(refusal(agent.client.open_exec(both[0].vm)), "it is suspended: resume it first");
        // As after a reboot.
        agent.client.stop_all(Duration::from_secs(5)).unwrap();
        agent.kill();
        fs::remove_dir_all(agent.path("run")).unwrap();
        agent.start();
        let report = agent.until_phase(both[0].vm, Phase::Suspended);
        assert_eq!((report.start, report.started_at_ms, report.ended_at_ms), (Start(1), began, None));

        reach(&agent, &both, Phase::Running);
        until("no saved memory", || {
            both.iter().all(|vm| !has_memory(&agent, vm) && !is_paused(&agent, vm.vm))
        });
        assert_eq!(console(&agent, &both[1]), format!("b runs\n{}", "b continues\n".repeat(round)));
    }
    reach(&agent, &both.each_ref().map(suspended), Phase::Suspended);
    agent.client.apply(removed(100, &both.each_ref())).unwrap();
    agent.until("empty", |report| report.vms.is_empty());
    assert!(files(&agent).is_empty());
}

pub fn ends() {
    let all = [vm(1, "a"), vm(2, "b"), vm(3, "c"), vm(4, "d"), vm(5, "brittle")];
    let agent = running(&all);
    reach(&agent, &all.each_ref().map(suspended), Phase::Suspended);
    let [a, b, c, d, brittle] = all;
    fs::remove_file(agent.path(&format!("state/vm/{}/memory", d.vm))).unwrap();
    let c = VmPlan { start: Start(2), ..c };
    apply(&agent, &[stopped(20_000, &a), stopped(0, &b), c.clone(), stopped(20_000, &d), brittle.clone()]);
    assert_eq!(agent.until_phase(a.vm, Phase::Stopped).exit, Some(ExitReason::PowerOff));
    assert_eq!(agent.until_phase(b.vm, Phase::Stopped).exit, Some(ExitReason::Killed));
    assert_eq!(agent.until_phase(c.vm, Phase::Running).start, Start(2));
    until_reason(&agent, &d, Phase::Failed, "cannot read its saved memory");
    let logs = [&a, &b, &c].map(|vm| console(&agent, vm));
    assert_eq!(logs, ["a runs\na continues\n", "b runs\n", "c runs\nc runs\n"]);
    until("no saved memory", || [&a, &b, &c].iter().all(|vm| !has_memory(&agent, vm)));
    until_reason(&agent, &brittle, Phase::Suspended, "another processor");
    assert!(has_memory(&agent, &brittle));
}

pub fn refused() {
    let secret = VmPlan { cmdline: "blixard.secrets=awaited".into(), ..vm(3, "secret") };
    let all = [vm(1, "old"), vm(2, "bloated"), secret, vm(4, "adopted")];
    let agent = running(&all);
    assert!(!agent.until_phase(all[0].vm, Phase::Running).can_migrate);
    assert!(agent.until_phase(all[1].vm, Phase::Running).can_migrate);
    apply(&agent, &all.each_ref().map(suspended));
    let no_key = "the node has sent no key";
    for (vm, why) in all.iter().zip(["an older version", "its VMM has written more", no_key, no_key]) {
        until_reason(&agent, vm, Phase::Running, &format!("it cannot be suspended: {why}"));
        until("no saved memory", || !has_memory(&agent, vm));
        assert!(!is_paused(&agent, vm.vm));
    }
    apply(&agent, &all);
    agent.until("no reasons", |report| report.vms.iter().all(|vm| vm.reason.is_none()));
}

pub fn interrupted() {
    let slow = vm(1, "slow");
    let mut agent = running(std::slice::from_ref(&slow));
    apply(&agent, &[suspended(&slow)]);
    until("the pause", || is_paused(&agent, slow.vm));
    apply(&agent, std::slice::from_ref(&slow));
    agent.restart();
    until("the VM to run", || !is_paused(&agent, slow.vm) && !has_memory(&agent, &slow));
    agent.until_phase(slow.vm, Phase::Running);
    assert_eq!(console(&agent, &slow), "slow runs\n");
}

pub fn disks() {
    let agent = Agent::new();
    with_content(&agent);
    let mut data = named(1, "data");
    let [mut a, b] = [vm(1, "a"), vm(2, "b")].map(|vm| mounted(&data, "/data", vm));
    agent.client.apply(with(&[&data], plan(1, std::slice::from_ref(&a)))).unwrap();
    agent.until_phase(a.vm, Phase::Running);
    agent.client.apply(with(&[&data], plan(2, &[suspended(&a)]))).unwrap();
    agent.until_phase(a.vm, Phase::Suspended);

    (a.volume, data.size_bytes) = (DiskPlan { size_bytes: 80 << 20 }, 80 << 20);
    agent.client.apply(with(&[&data], plan(3, &[suspended(&a), b.clone()]))).unwrap();
    until_reason(&agent, &b, Phase::Preparing, "the volume data is in use by the VM a, which is suspended");
    agent.client.export_volume(data.id.untyped()).unwrap();
    refusal(agent.client.restore_volume(data.id.untyped(), a.vm));
    let mib = |id| fs::metadata(volume(&agent, id)).unwrap().len() >> 20;
    assert_eq!([a.vm, data.id.untyped()].map(mib), [64, 64]);

    agent.client.apply(with(&[&data], plan(4, std::slice::from_ref(&a)))).unwrap();
    until_size(&agent, &data, 80);
    until("a larger disk", || mib(a.vm) == 80);
    assert_eq!(console(&agent, &a), "a runs\na continues\n");
}

pub fn tracked() {
    let (host, mut both) = Host::backed_up();
    host.write_both(3, 2);
    for (how, phase) in [(Some(Inactive::Suspended), Phase::Suspended), (None, Phase::Running)] {
        let mut plan = host.agent.client.stored_plan().unwrap();
        plan.vms[0].inactive = how;
        host.agent.client.apply(plan).unwrap();
        host.agent.until_phase(host.vm.vm, phase);
    }
    host.write_both(5, 4);
    assert_eq!(host.capture_both(&mut both), [only(&[3, 5]), only(&[3, 5])]);
}
