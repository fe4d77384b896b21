//! When the node gets a new report.

use std::time::Instant;

use blixard_agent_api::Phase;

use super::agent::{Agent, of, plan, vm, with_content};

pub fn few_for_a_start() {
    let agent = Agent::with_settings("templates = 0");
    with_content(&agent);
    let first = vm(1, "first");
    agent.client.apply(plan(1, std::slice::from_ref(&first))).unwrap();
    agent.until_phase(first.vm, Phase::Running);

    let (vms, begin) = ([first, vm(2, "second")], Instant::now());
    let before = agent.until("a report", |_| true);
    agent.client.apply(plan(2, &vms)).unwrap();
    let after = agent
        .until("a running VM", |report| of(report, vms[1].vm).is_some_and(|vm| vm.phase == Phase::Running));
    // The plan, three phases, the end of the launch, and the progress of each second.
    let (revisions, most) = (after.revision - before.revision, 5 + begin.elapsed().as_secs());
    assert!(revisions <= most, "{revisions} revisions instead of {most}");
}

pub fn progress_arrives_by_itself() {
    let agent = Agent::with_settings("templates = 0");
    // Without its content the VM stays in the phase `preparing`.
    let waiting = vm(1, "waiting");
    let mut report = agent.client.apply(plan(1, std::slice::from_ref(&waiting))).unwrap();
    while of(&report, waiting.vm).is_none_or(|vm| vm.start != waiting.start) {
        let next = agent.client.observe(report.agent_instance, report.revision, 20_000).unwrap();
        assert!(next.revision > report.revision, "the start was not reported: {next:#?}");
        report = next;
    }
}
