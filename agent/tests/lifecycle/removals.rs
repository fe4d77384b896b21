//! What remains of the data of VMs that are killed or removed, with a real agent process.

use blixard_agent::system::boottime_ms;
use blixard_agent_api::plan::{KeepPlan, OnLeaseEnd};
use blixard_agent_api::{Generation, HostPlan, Phase, Run, VmPlan};
use blixard_vmm_api::ExitReason;

use super::agent::{Agent, of, plan, read, removed, vm, with_content, write};
use super::vmm::FLUSHED;
use super::volumes::{mounted, named, with};

fn running(first: &HostPlan) -> Agent {
    let agent = Agent::new();
    with_content(&agent);
    agent.client.apply(first.clone()).unwrap();
    for vm in &first.vms {
        agent.until_phase(vm.vm, Phase::Running);
    }
    agent
}

fn killed(vm: &VmPlan) -> VmPlan {
    VmPlan { run: Run::Stopped { grace_ms: 0 }, ..vm.clone() }
}

pub fn flushes() {
    let data = named(1, "data");
    let (a, b) = (mounted(&data, "/data", vm(1, "caching")), vm(2, "caching"));
    let mut agent = running(&with(&[&data], plan(1, &[a.clone(), b.clone()])));
    agent.restart();
    agent.client.apply(with(&[&data], HostPlan { vms: vec![killed(&b)], ..removed(2, &[&a]) })).unwrap();
    agent.until("removed", |report| of(report, a.vm).is_none());
    assert_eq!(agent.until_phase(b.vm, Phase::Stopped).exit, Some(ExitReason::Killed));
    assert_eq!([read(&agent, data.id.untyped()), read(&agent, b.vm)], [*FLUSHED; 2]);
}

pub fn stuck() {
    // Four is the number of workers on a small host.
    let all = [1, 2, 3, 4, 5].map(|number| vm(number, "stuck"));
    let agent = running(&plan(1, &all));
    let [stopped @ .., last] = &all;
    let vms = stopped.iter().map(killed).collect();
    agent.client.apply(HostPlan { vms, ..removed(2, &[last]) }).unwrap();
    // No disk outlives this one, so its guest is not asked.
    agent.until("removed", |report| of(report, last.vm).is_none());
    std::thread::sleep(std::time::Duration::from_secs(6));
    assert_eq!(agent.vmms().len(), 4);
    for vm in stopped {
        assert_eq!(agent.until_phase(vm.vm, Phase::Stopped).exit, Some(ExitReason::Killed));
    }
}

pub fn fenced() {
    let (frozen, moved) = (VmPlan { on_lease_end: OnLeaseEnd::Freeze, ..vm(1, "caching") }, vm(2, "caching"));
    let agent = running(&plan(1, &[frozen.clone(), moved.clone()]));
    agent.client.renew(Some(boottime_ms() + 300), Generation(1)).unwrap();
    agent.until_phase(frozen.vm, Phase::Paused);
    agent.client.apply(plan(2, &[killed(&frozen), moved])).unwrap();
    agent.until_phase(frozen.vm, Phase::Stopped);
    agent.client.renew(Some(boottime_ms() + 30_000), Generation(2)).unwrap();
    agent.client.apply(plan(3, &[])).unwrap();
    for kept in agent.until("both kept", |report| report.kept.len() == 2).kept {
        assert_ne!(&read(&agent, kept.id), FLUSHED);
    }
    assert!(!agent.log().contains("has not flushed"), "{}", agent.log());
}

pub fn keeps() {
    let mut agent = running(&plan(1, &[]));
    for number in 1..=5_u8 {
        let web = VmPlan { project: "shop".into(), ..vm(number.into(), "web") };
        let generation = u64::from(number) * 2;
        agent.client.apply(plan(generation, std::slice::from_ref(&web))).unwrap();
        agent.until_phase(web.vm, Phase::Running);
        write(&agent, web.vm, &[number; 3]);
        // The removal of another project is none of this VM.
        let project = if number == 2 { "bank" } else { "shop" }.into();
        let keep = [(web.vm, KeepPlan { project })].into();
        agent.client.apply(HostPlan { keep, ..plan(generation + 1, &[]) }).unwrap();
        agent.until("removed", |report| report.vms.is_empty());
    }
    agent.restart();
    let kept = agent.client.observe(0, 0, 0).unwrap().kept;
    let found: Vec<_> = kept.iter().map(|kept| (read(&agent, kept.id)[0], kept.vm_removed)).collect();
    assert_eq!(found, [(1, true), (2, false), (3, true), (4, true), (5, true)]);
}
