//! Tests of what events say about the life of VMs and nodes.

use blixard_vmm_api::health::Health;

use super::*;
use crate::Leaving;
use crate::testing::{Cluster, create, id, tell};

/// A cluster whose events are noted.
struct Story {
    cluster: Cluster,
    chronicle: Chronicle,
}

impl Story {
    fn new(nodes: u64) -> Self {
        let mut cluster = Cluster::with_nodes(16, nodes);
        for node in (2..=nodes).map(NodeId) {
            cluster.run(tell(node)).unwrap();
        }
        cluster.state.take_changed();
        let chronicle = Chronicle::of(&cluster.state);
        Self { cluster, chronicle }
    }

    /// Applies a command and returns its events as text.
    fn run(&mut self, command: Command) -> Vec<String> {
        let revision = self.cluster.state.revision() + 1;
        let proposal = Proposal { now_ms: 5, key: None, by: None, command };
        self.cluster.state.apply(revision, &proposal).unwrap();
        let changed = self.cluster.state.take_changed();
        let events = self.chronicle.note(&self.cluster.state, &proposal, &changed);
        assert!(events.iter().all(|event| event.revision == revision && event.at_ms == 5));
        assert!(events.iter().all(|event| blixard_api::event::ACTIONS.contains(&event.action.as_ref())));
        let text = |event: Event| {
            let Event { name, action, node, reason, .. } = event;
            [name, action.into_owned(), node, reason].join(" ").trim_end().to_owned()
        };
        events.into_iter().map(text).collect()
    }

    /// A report about the newest start of the VM.
    fn report(&mut self, change: impl FnOnce(&mut Observed)) -> Vec<String> {
        let vm = self.cluster.state.vm(id(1)).unwrap();
        let mut observed = Observed::nothing(vm.start);
        change(&mut observed);
        let (node, epoch) = (vm.node, vm.epoch);
        self.run(Command::RecordReport { id: id(1), node, epoch, observed: Box::new(observed) })
    }

    fn runs(&mut self) -> Vec<String> {
        self.report(|seen| (seen.phase, seen.guest_ready) = (Phase::Running, true))
    }
}

#[test]
fn events_cover_the_life_of_a_vm_from_creation_to_its_exit_code() {
    let mut story = Story::new(1);
    assert_eq!(story.run(create(1, "a")), ["a created one", "a placed one"]);
    assert_eq!(story.run(create(1, "a")), [""; 0], "repeating a request is no event");
    assert_eq!(story.report(|seen| seen.phase = Phase::Preparing), [""; 0]);
    assert_eq!(story.report(|seen| seen.phase = Phase::Starting), ["a started one"]);
    assert_eq!(story.runs(), ["a ready one"]);
    let ended = story.report(|seen| {
        (seen.phase, seen.guest_ready) = (Phase::Stopped, true);
        (seen.workload, seen.exit) = (Some(WorkloadExit::Code(3)), Some(ExitReason::PowerOff));
    });
    assert_eq!(ended, ["a ended one exit code 3"]);
    assert_eq!(story.run(Command::StartVm { id: id(1), if_generation: None }), ["a starting one requested"]);
    assert_eq!(story.runs(), ["a started one", "a ready one"], "a fast start has one report");
    let restart = Command::RestartVm { id: id(1), grace_ms: 1, if_generation: None };
    assert_eq!(story.run(restart), ["a restarted one requested"]);
    story.runs();
    let stop = Command::StopVm { id: id(1), grace_ms: 1, if_generation: None };
    assert_eq!(story.run(stop), ["a stopping one requested"]);
    let killed = |seen: &mut Observed| (seen.phase, seen.exit) = (Phase::Stopped, Some(ExitReason::Killed));
    assert_eq!(story.report(killed), ["a ended one killed on request"]);
    let delete = Command::DeleteVm { id: id(1), force: false, if_generation: None };
    assert_eq!(story.run(delete), ["a removing one requested"]);
    assert_eq!(story.run(Command::ForgetVm { id: id(1), epoch: 1 }), ["a removed one"]);
}

#[test]
fn a_guest_that_reboots_has_ended_and_is_restarted() {
    let mut story = Story::new(1);
    story.run(create(1, "a"));
    story.runs();
    let rebooted = story.report(|seen| {
        (seen.phase, seen.guest_ready, seen.exit) = (Phase::Stopped, true, Some(ExitReason::Reset));
    });
    assert_eq!(rebooted, ["a ended one the guest asked for a reset", "a restarted one its guest rebooted"]);
}

#[test]
fn the_event_of_an_unhealthy_vm_has_the_output_of_its_check() {
    let mut story = Story::new(1);
    story.run(create(1, "a"));
    let mut health = |state, output: &str| {
        let found = Health { state, output: output.into() };
        story.report(|seen| {
            (seen.phase, seen.guest_ready, seen.health) = (Phase::Running, true, Some(found));
        })
    };
    assert_eq!(health(HealthState::Healthy, "").last().unwrap(), "a healthy one");
    assert_eq!(health(HealthState::Unhealthy, "refused\n"), ["a unhealthy one refused"]);
}

#[test]
fn a_node_is_suspected_down_and_up_and_its_vms_move() {
    let mut story = Story::new(3);
    story.run(Command::Node { node: NodeId(1), change: crate::NodeChange::Leased(true) });
    story.run(create(1, "a"));
    story.runs();
    use crate::NodeChange::{Clear, Down, Suspect};
    assert_eq!(
        story.run(Command::Node { node: NodeId(1), change: Suspect }),
        ["one suspected  it does not answer"]
    );
    let suspicion = story.cluster.state.node(NodeId(1)).unwrap().offer.suspicion;
    let down = Command::Node { node: NodeId(1), change: Down { suspicion, settled: 0 } };
    assert_eq!(story.run(down), ["one down  it does not answer, and its lease has ended"]);
    let place = Command::Vm { id: id(1), epoch: 1, change: VmChange::Place { node: NodeId(2) } };
    assert_eq!(story.run(place), ["a moved n2 from one: one is down"]);
    assert_eq!(story.run(Command::Node { node: NodeId(1), change: Clear }), ["one up  it answers again"]);
}

#[test]
fn events_name_the_reason_why_a_vm_leaves_a_drained_node() {
    let mut story = Story::new(2);
    story.run(create(1, "a"));
    story.runs();
    let drain = crate::NodeChange::Drain { grace_ms: 1 };
    assert_eq!(story.run(Command::Node { node: NodeId(1), change: drain }), ["one draining  requested"]);
    let evict = VmChange::Evict { why: Departure::Drained, grace_ms: 1 };
    let left = story.run(Command::Vm { id: id(1), epoch: 1, change: evict });
    assert_eq!(left, ["a leaving one its node is drained"]);
    let leaving = Some(Leaving { why: Departure::Drained, grace_ms: 1, released: false });
    assert_eq!(story.cluster.state.vm(id(1)).unwrap().upkeep.leaving, leaving);
}

#[test]
fn long_reasons_are_truncated() {
    let mut story = Story::new(1);
    story.run(create(1, "a"));
    let failed = story.report(|seen| {
        (seen.phase, seen.reason) = (Phase::Failed, Some("ä".repeat(REASON_MAX + 1)));
    });
    assert_eq!(failed, [format!("a failed one {}", "ä".repeat(REASON_MAX))]);
}
