//! Plans and reports as differences.

use std::fs;
use std::io::Write;

use blixard_agent_api::{
    AgentError, Generation, HostPlan, Phase, PlanChange, ProblemKind, ReportVersion, Run, VmPlan,
};
use blixard_vmm_api::VmId;

use super::agent::{Agent, plan, removed, vm, with_content};
use super::volumes::{mounted, named, with};

const JOURNAL: &str = "state/plan-journal.jsonl";

fn change(plan: HostPlan, dropped: &[&VmPlan]) -> PlanChange {
    PlanChange {
        base: Generation(plan.generation.0 - 1),
        plan,
        dropped: dropped.iter().map(|it| it.vm).collect(),
    }
}

fn send(agent: &Agent, change: PlanChange) -> Result<(), ProblemKind> {
    match agent.client.change(change, ReportVersion::default()) {
        Ok(_) => Ok(()),
        Err(AgentError::Refused(problem)) => Err(problem.kind),
        Err(error) => panic!("{error:?}"),
    }
}

fn stored(agent: &Agent) -> (u64, Vec<VmId>) {
    let plan = agent.client.stored_plan().unwrap();
    (plan.generation.0, plan.vms.iter().map(|it| it.vm).collect())
}

fn running(vms: &[VmPlan]) -> Agent {
    let agent = Agent::new();
    with_content(&agent);
    agent.client.apply(plan(1, vms)).unwrap();
    vms.iter().for_each(|it| drop(agent.until_phase(it.vm, Phase::Running)));
    agent
}

pub fn reports() {
    let [a, b, c] = [vm(1, "a"), vm(2, "b"), vm(3, "c")];
    let agent = running(&[a.clone(), b.clone()]);
    let seen = agent.until("ready", |report| report.vms.iter().all(|it| it.guest_ready)).version();
    send(&agent, change(HostPlan { vms: vec![c.clone()], ..removed(2, &[&b]) }, &[&b])).unwrap();
    agent.until_phase(c.vm, Phase::Running);
    agent.until("b is gone", |report| report.vms.len() == 2 && report.kept.is_empty());
    let news = agent.client.observe_changes(seen, 0).unwrap();
    let listed: Vec<_> = news.report.vms.iter().map(|it| (it.vm, it.phase)).collect();
    assert_eq!(
        (news.since, listed, news.gone),
        (Some(seen.revision), vec![(c.vm, Phase::Running)], [b.vm].into())
    );
    let other = ReportVersion { agent_instance: !seen.agent_instance, ..seen };
    let whole = agent.client.observe_changes(other, 0).unwrap();
    assert_eq!((whole.since, whole.report.vms.len()), (None, 2));
}

pub fn restarts() {
    let [a, b, c] = [vm(1, "a"), vm(2, "b"), vm(3, "c")];
    let mut agent = running(&[a.clone(), b.clone()]);
    send(&agent, change(plan(2, std::slice::from_ref(&c)), &[])).unwrap();
    let before = fs::read(agent.path("state/plan.json")).unwrap();
    let pid = agent.until_phase(c.vm, Phase::Running).vmm_pid;
    send(&agent, change(plan(3, &[]), &[&b])).unwrap();
    assert!(fs::read(agent.path("state/plan.json")).unwrap() == before, "only the change is written");
    agent.kill();
    // The agent died while it wrote another change.
    let journal = fs::read(agent.path(JOURNAL)).unwrap();
    fs::File::options().append(true).open(agent.path(JOURNAL)).unwrap().write_all(&journal[..40]).unwrap();
    agent.start();
    assert_eq!(stored(&agent), (3, vec![a.vm, c.vm]));
    assert_eq!(agent.until_phase(c.vm, Phase::Running).vmm_pid, pid);
    agent.until("b is kept", |report| report.kept.iter().any(|kept| kept.vm == b.vm && kept.name == "b"));
    assert_eq!(send(&agent, change(plan(4, &[]), &[&c])), Err(ProblemKind::NotNow));

    // A journal that outlives the next whole plan does not bring its VMs back.
    agent.client.apply(plan(4, std::slice::from_ref(&a))).unwrap();
    assert!(!agent.path(JOURNAL).exists());
    agent.kill();
    fs::write(agent.path(JOURNAL), journal).unwrap();
    agent.start();
    assert_eq!(stored(&agent), (4, vec![a.vm]));
}

pub fn lost_change() {
    let [a, b] = [vm(1, "short"), vm(2, "short")];
    let mut agent = running(&[]);
    send(&agent, PlanChange { base: Generation(1), ..change(plan(5, &[a.clone(), b.clone()]), &[]) })
        .unwrap();
    let ended = [&a, &b].map(|it| agent.until_phase(it.vm, Phase::Stopped));
    agent.kill();
    // A power failure has taken the change, and the node has not applied all of its log yet.
    fs::write(agent.path(JOURNAL), "").unwrap();
    agent.start();
    for generation in [1, 3] {
        agent.client.apply(plan(generation, &[])).unwrap();
    }
    // The agent has looked at the others by the time this one runs.
    let c = vm(3, "c");
    send(&agent, change(plan(4, std::slice::from_ref(&c)), &[])).unwrap();
    agent.until_phase(c.vm, Phase::Running);
    let report = agent.until("a report", |_| true);
    assert_eq!((report.vms.len(), report.kept.len()), (1, 0));

    send(&agent, PlanChange { base: Generation(4), ..change(plan(6, std::slice::from_ref(&a)), &[]) })
        .unwrap();
    assert_eq!(agent.until_phase(a.vm, Phase::Stopped).exit, ended[0].exit);
    assert_eq!(super::templates::console(&agent, &a), "short runs\n");
    agent.until("b has left", |report| report.kept.iter().any(|kept| kept.vm == b.vm));
}

pub fn long_journal() {
    let a = vm(1, "a");
    let mut agent = running(std::slice::from_ref(&a));
    for generation in 2..40 {
        send(&agent, change(HostPlan { memo: "x".repeat(100 << 10), ..plan(generation, &[]) }, &[])).unwrap();
        assert!(agent.path(JOURNAL).metadata().unwrap().len() < 5 << 18);
    }
    agent.restart();
    assert_eq!(stored(&agent), (39, vec![a.vm]));
    agent.kill();
    assert!(agent.release().1);
    agent.start();
    assert_eq!(stored(&agent), (0, vec![a.vm]));
}

pub fn too_large() {
    let mut agent = running(&[]);
    let large = |generation| change(HostPlan { memo: "x".repeat(6 << 20), ..plan(generation, &[]) }, &[]);
    let answers = [2, 3, 4].map(|generation| send(&agent, large(generation)));
    assert_eq!(answers, [Ok(()), Ok(()), Err(ProblemKind::NotNow)]);
    agent.restart();
    assert_eq!(stored(&agent).0, 3);
}

pub fn refusals() {
    let data = named(9, "data");
    let a = VmPlan { run: Run::Stopped { grace_ms: 0 }, ..mounted(&data, "/data", vm(1, "a")) };
    let agent = running(&[]);
    let next = || with(&[&data], plan(3, &[]));
    for (change, kind) in [
        (PlanChange { base: Generation(1), ..change(next(), &[]) }, ProblemKind::NotNow),
        (change(HostPlan { keeps_all: true, ..next() }, &[]), ProblemKind::NotNow),
        (change(HostPlan { vms: vec![a.clone()], ..next() }, &[&a]), ProblemKind::Invalid),
        // The VM that stays would lose its volume.
        (change(plan(3, &[]), &[]), ProblemKind::Invalid),
    ] {
        agent.client.apply(with(&[&data], plan(2, std::slice::from_ref(&a)))).unwrap();
        assert_eq!(send(&agent, change), Err(kind));
        assert_eq!(stored(&agent), (2, vec![a.vm]));
    }
}
