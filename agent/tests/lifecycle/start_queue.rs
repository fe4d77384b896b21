//! The limit on simultaneous starts.

use blixard_agent::system::unix_ms;
use blixard_agent_api::report::ReasonKind;
use blixard_agent_api::{Phase, Run, VmPlan};

use super::agent::{Agent, of, plan, vm, with_content};

fn until_queued(agent: &Agent, planned: &VmPlan) {
    agent.until("a queued start", |report| {
        of(report, planned.vm)
            .is_some_and(|vm| (vm.phase, vm.cause) == (Phase::Preparing, Some(ReasonKind::Queued)))
    });
}

pub fn limited() {
    let agent = Agent::with_settings("templates = 0\nparallel_starts = 1");
    with_content(&agent);
    let mut vms = [vm(1, "booting"), vm(2, "booting"), vm(3, "third"), vm(4, "fourth")];
    agent.client.apply(plan(1, &vms[..1])).unwrap();
    agent.until_phase(vms[0].vm, Phase::Starting);
    agent.client.apply(plan(2, &vms[..2])).unwrap();
    until_queued(&agent, &vms[1]);
    agent.client.apply(plan(3, &vms)).unwrap();
    vms[2..].iter().for_each(|vm| until_queued(&agent, vm));
    assert_eq!(agent.vmms().len(), 1);

    vms[0].run = Run::Stopped { grace_ms: 0 };
    agent.client.apply(plan(4, &vms)).unwrap();
    agent.until_phase(vms[1].vm, Phase::Starting);
    until_queued(&agent, &vms[2]);

    // This frees one turn. The fourth VM gets it when the third is ready.
    let freed_ms = unix_ms();
    agent.reload("templates = 0\nparallel_starts = 2");
    for planned in &vms[2..] {
        let report = agent.until_phase(planned.vm, Phase::Running);
        assert!(report.steps.iter().any(|time| time.step == "queue"), "{report:?}");
        assert!(report.started_at_ms >= Some(freed_ms), "the wait is not running time: {report:?}");
    }
}
