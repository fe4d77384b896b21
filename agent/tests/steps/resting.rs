//! A VM that is paused, suspended and put to sleep while its agent dies and its host loses power.

use blixard_agent::steps::{Desired, Fault, Observed, Step, Stopping, steps};
use blixard_agent_api::{Epoch, Inactive, Start};
use proptest::prelude::*;

use super::host::{Agent, DESIRED, Host};

pub const RUNNING: Desired =
    Desired { epoch: Epoch(1), start: Start(1), run: true, nic: true, may_sleep: true, ..DESIRED };

#[derive(Debug, Clone, Copy)]
enum Event {
    Inactive(Option<Inactive>),
    Idle,
    Packet,
    /// The agent carries out this many steps.
    Work(u32),
    /// The agent dies after this many parts of the next step.
    Crash(u32),
    Stop(Stopping),
    Start,
    VmmEnds,
    PowerLoss,
}

fn harmless() -> impl Strategy<Value = Event> {
    let inactive = prop_oneof![Just(None), Just(Some(Inactive::Paused)), Just(Some(Inactive::Suspended))];
    prop_oneof![
        3 => inactive.prop_map(Event::Inactive),
        2 => Just(Event::Idle),
        1 => Just(Event::Packet),
        5 => (1u32..6).prop_map(Event::Work),
        4 => (0u32..6).prop_map(Event::Crash),
    ]
}

fn any_event() -> impl Strategy<Value = Event> {
    let stopping = prop_oneof![Just(Stopping::Graceful), Just(Stopping::AtOnce), Just(Stopping::WithHost)];
    prop_oneof![
        15 => harmless(),
        1 => stopping.prop_map(Event::Stop),
        1 => Just(Event::Start),
        1 => Just(Event::VmmEnds),
        2 => Just(Event::PowerLoss),
    ]
}

/// The guest writes after each step, and [`Host::write`] checks that its memory fits its disk.
fn play(events: &[Event]) -> (Host, Agent, Desired) {
    let (mut host, mut agent, mut desired) = (Host::default(), Agent::default(), RUNNING);
    host.finish(&mut agent, Some(desired), true);
    for event in events {
        match *event {
            Event::Inactive(inactive) => desired.inactive = inactive,
            Event::Idle => agent.idle = host.runs(),
            Event::Packet => (agent.idle, agent.wanted) = (false, agent.listening),
            Event::Work(count) => (0..count).for_each(|_| host.work(&mut agent, Some(desired))),
            Event::Crash(part) => agent = host.crash(agent, Some(desired), part),
            Event::Stop(stopping) => desired = Desired { run: false, stopping, inactive: None, ..desired },
            Event::Start => desired = Desired { start: Start(desired.start.0 + 1), ..RUNNING },
            Event::VmmEnds => host.end_vmm(&mut agent),
            Event::PowerLoss => agent = host.lose_power(),
        }
        host.write();
    }
    (host, agent, desired)
}

#[test]
fn a_resting_vm_does_not_wake_after_its_volume_has_got_another_claim() {
    let (host, agent, _) = play(&[Event::Idle, Event::Work(9)]);
    let recorded = host.recorded().unwrap();
    let last = |desired, reclaimed| {
        let observed = Observed { reclaimed, wanted: true, ..host.observed(&agent, Some(desired), true) };
        steps(Some(desired), Some(&recorded), &observed).pop().unwrap()
    };
    for (desired, step) in [
        (RUNNING, Step::Fail(Fault::MemoryOutdated)),
        (Desired { start: Start(2), ..RUNNING }, Step::DiscardMemory),
        (Desired { run: false, ..RUNNING }, Step::DiscardMemory),
    ] {
        assert_eq!([last(desired, false), last(desired, true)], [Step::Wake, step]);
    }
}

#[test]
fn a_sleeping_vm_that_a_user_suspends_no_longer_counts_as_asleep() {
    let is_asleep = |events: &[Event]| play(events).0.recorded().unwrap().saved.unwrap().asleep;
    assert!(is_asleep(&[Event::Idle, Event::Work(9)]));
    let suspend = Event::Inactive(Some(Inactive::Suspended));
    assert!(!is_asleep(&[Event::Idle, Event::Work(9), suspend, Event::Work(9), Event::PowerLoss]));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..Default::default() })]

    #[test]
    fn a_resting_vm_loses_no_memory_when_its_agent_dies(
        events in proptest::collection::vec(harmless(), 0..30),
    ) {
        let (mut host, mut agent, desired) = play(&events);
        host.finish(&mut agent, Some(desired), true);
        let is_saved = host.recorded().unwrap().saved.is_some();
        match desired.inactive {
            Some(Inactive::Paused) => prop_assert!(host.vmms == 1 && !host.runs()),
            Some(Inactive::Suspended) => prop_assert!(is_saved && host.vmms == 0 && !host.nic),
            None => prop_assert!(host.runs() || (is_saved && host.vmms == 0 && agent.listening)),
        }
        if is_saved {
            agent = host.lose_power();
        }
        (agent.idle, agent.wanted) = (false, true);
        host.finish(&mut agent, Some(RUNNING), true);
        host.write();
        prop_assert!(host.runs() && host.memory.is_none());
        prop_assert_eq!(host.launched, [(Epoch(1), Start(1))]);
    }

    #[test]
    fn a_resting_vm_never_continues_from_memory_that_is_older_than_its_disk(
        events in proptest::collection::vec(any_event(), 0..40),
    ) {
        let (mut host, mut agent, desired) = play(&events);
        let stopped = Desired { run: false, stopping: Stopping::Graceful, inactive: None, ..desired };
        host.finish(&mut agent, Some(stopped), true);
        prop_assert!(host.vmms == 0 && host.memory.is_none() && !host.nic && !host.cgroup);
        host.finish(&mut agent, Some(Desired { start: Start(desired.start.0 + 1), ..RUNNING }), true);
        prop_assert!(host.runs());
        prop_assert!(host.launched.windows(2).all(|pair| pair[0] < pair[1]), "{:?}", host.launched);
    }
}
