//! When the node gets a new report.

use blixard_agent_api::Phase;

use super::agent::{Agent, of, plan, vm, with_content, write};
use super::vmm::BOOTS_ON;

pub fn progress_arrives_by_itself() {
    let agent = Agent::with_settings("templates = 0");
    with_content(&agent);
    let booting = vm(1, "booting");
    agent.client.apply(plan(1, std::slice::from_ref(&booting))).unwrap();
    let mut report = agent.until("the first status", |report| {
        of(report, booting.vm).is_some_and(|vm| vm.boot.process_start_us.is_some())
    });
    // The stand-in sends its next boot time when its volume has this text. Nothing else changes meanwhile.
    write(&agent, booting.vm, BOOTS_ON);
    while of(&report, booting.vm).is_some_and(|vm| vm.boot.init_start_us.is_none()) {
        let next = agent.client.observe(report.agent_instance, report.revision, 30_000).unwrap();
        assert!(next.revision > report.revision, "the progress caused no report: {next:#?}");
        report = next;
    }
    assert_eq!(of(&report, booting.vm).unwrap().phase, Phase::Starting);
}
