//! Agents that lost their records, and hosts that change their cluster.

use blixard_agent::system::boottime_ms;
use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{AgentError, Generation, HostPlan, Phase, Run, Start, VmPlan};

use super::agent::{Agent, of, plan, removed, vm, volume, with_content};

pub fn cluster() {
    let mut agent = Agent::new();
    with_content(&agent);
    let a = vm(1, "a");
    let of_cluster = |cluster, plan| HostPlan { cluster, ..plan };
    agent.client.apply(of_cluster(1, plan(5, std::slice::from_ref(&a)))).unwrap();
    let first = agent.until_phase(a.vm, Phase::Running);
    for _ in 0..2 {
        match agent.client.apply(of_cluster(2, plan(9, &[]))) {
            Err(AgentError::Refused(problem)) => assert!(problem.message.contains("release"), "{problem}"),
            other => panic!("{other:?}"),
        }
        assert_eq!(agent.until_phase(a.vm, Phase::Running).vmm_pid, first.vmm_pid);
        let renewed = agent.client.renew(None, Generation(5));
        assert!(matches!(renewed, Err(AgentError::Refused(_))), "its leases are of another cluster too");
        agent.restart();
    }

    let (said, done) = agent.release();
    assert!(!done && said.contains("another agent is using"), "{said}");
    agent.kill();
    let (said, done) = agent.release();
    assert!(done, "{said}");
    agent.start();
    assert_eq!(agent.until_phase(a.vm, Phase::Running).vmm_pid, first.vmm_pid, "nothing ends before a plan");
    agent.client.apply(of_cluster(2, plan(1, &[]))).unwrap();
    let report = agent.until("gone", |report| report.vms.is_empty());
    assert_eq!((report.kept.len(), report.kept[0].vm), (1, a.vm));
}

/// An agent that was killed after one of its VMs had run and ended.
fn killed_after_a_vm() -> (Agent, VmPlan) {
    let mut agent = Agent::new();
    with_content(&agent);
    let ends = vm(1, "short");
    agent.client.apply(plan(1, std::slice::from_ref(&ends))).unwrap();
    agent.until_phase(ends.vm, Phase::Stopped);
    agent.kill();
    (agent, ends)
}

pub fn state() {
    let (mut agent, ends) = killed_after_a_vm();
    std::fs::rename(agent.path("state"), agent.path("unmounted")).unwrap();
    agent.start();
    with_content(&agent);
    let again = VmPlan { start: Start(2), has_volume: true, ..ends.clone() };
    let (new, stays) = (VmPlan { on_lease_end: OnLeaseEnd::Freeze, ..vm(2, "new") }, vm(3, "stays"));
    let all = [again.clone(), new.clone(), stays.clone()];
    agent.client.apply(HostPlan { leased: true, ..plan(2, &all) }).unwrap();
    assert!(agent.until_phase(again.vm, Phase::Failed).reason.unwrap().contains("missing"));
    agent.until_phase(stays.vm, Phase::Running);
    // Neither the next start nor another agent creates an empty volume.
    agent.restart();
    let third = VmPlan { start: Start(3), ..again };
    agent.client.apply(plan(3, &[third.clone(), new.clone(), stays.clone()])).unwrap();
    agent.until("the third start fails", |report| {
        of(report, third.vm).is_some_and(|vm| vm.start == third.start && vm.phase == Phase::Failed)
    });
    assert!(!volume(&agent, third.vm).exists());
    // VMs that may run elsewhere wait for a lease.
    assert!(agent.client.observe(0, 0, 0).unwrap().leased);
    assert_eq!(agent.vmms().len(), 1);
    agent.client.renew(Some(boottime_ms() + 600_000), Generation(3)).unwrap();
    agent.until_phase(new.vm, Phase::Running);

    // The folder is mounted again.
    agent.client.apply(removed(4, &[&third, &new, &stays])).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    agent.kill();
    std::fs::rename(agent.path("state"), agent.path("wrong")).unwrap();
    std::fs::rename(agent.path("unmounted"), agent.path("state")).unwrap();
    agent.start();
    agent.client.apply(plan(4, std::slice::from_ref(&VmPlan { start: Start(4), ..third }))).unwrap();
    agent.until("its disk is back", |report| {
        of(report, ends.vm).is_some_and(|vm| vm.start == Start(4) && vm.phase == Phase::Stopped)
    });
}

pub fn ledger() {
    let (mut agent, ends) = killed_after_a_vm();
    std::fs::remove_file(agent.path("state/ledger")).unwrap();
    agent.start();
    let stopped = VmPlan { run: Run::Stopped { grace_ms: 1 }, has_volume: true, ..ends.clone() };
    agent.client.apply(plan(2, std::slice::from_ref(&stopped))).unwrap();
    agent.until("it is looked at", |report| of(report, ends.vm).is_some());
    assert!(volume(&agent, ends.vm).exists());
    agent.client.apply(removed(3, &[&stopped])).unwrap();
    agent.until("gone", |report| report.vms.is_empty());
    assert!(!volume(&agent, ends.vm).exists());
}
