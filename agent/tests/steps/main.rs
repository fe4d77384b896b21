//! Runs the steps on a model of a host: after every interruption they lead to the desired state, in order,
//! with one VMM at most.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a failed test is what they are for"
)]

mod guest;
mod host;
mod moves;
mod resting;

use std::collections::BTreeSet;

use blixard_agent::plan_check::{Objection, objection};
use blixard_agent::record::Recorded;
use blixard_agent::steps::Desired;
use blixard_agent_api::{Epoch, Generation, HostPlan, Start};
use proptest::prelude::*;

use host::{Agent, DESIRED, Host, vm};

#[derive(Debug, Clone)]
enum Event {
    /// A new plan. With `None` it lacks the VM.
    Desired(Option<Desired>),
    /// A plan that says that a user removed the VM.
    Removed,
    /// A plan of another cluster, which knows nothing of the VM.
    Foreign,
    /// Root releases the host from its cluster.
    Release,
    /// The agent's state folder is empty after a boot.
    Lost,
    /// The agent carries out this many steps, the last one only up to this part, and then dies.
    Crash(u32, u32),
    /// The same, but the VMM ends before the next agent observes it.
    CrashUnseen(u32, u32),
    /// The agent works until there are no steps.
    Finish,
    /// The VMM ends by itself.
    VmmEnds,
    /// The host reboots.
    Reboot,
    /// Content is lost or arrives.
    Content(bool),
    /// The snapshot is lost.
    Forgotten,
}

fn desired() -> impl Strategy<Value = Option<Desired>> {
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    let some = (1u64..4, 0u64..5, flags).prop_map(|(epoch, start, (run, nic, large))| {
        let (epoch, start) = (Epoch(epoch), Start(start));
        let volume_bytes = DESIRED.volume_bytes << u32::from(large);
        Some(Desired { epoch, start, run, nic, volume_bytes, ..DESIRED })
    });
    prop_oneof![4 => some, 1 => Just(None)]
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        3 => desired().prop_map(Event::Desired),
        1 => Just(Event::Removed),
        1 => Just(Event::Foreign),
        1 => Just(Event::Release),
        1 => Just(Event::Lost),
        5 => (0u32..8, 0u32..4).prop_map(|(steps, part)| Event::Crash(steps, part)),
        1 => Just(Event::Finish),
        1 => Just(Event::VmmEnds),
        1 => Just(Event::Reboot),
        1 => any::<bool>().prop_map(Event::Content),
        1 => Just(Event::Forgotten),
    ];
    proptest::collection::vec(event, 0..24)
}

fn play(events: Vec<Event>) -> (Host, Option<Desired>) {
    let mut host = Host::default();
    let (mut agent, mut desired, mut content) = (Agent::default(), None, true);
    host.plan.cluster = 1;
    for event in events {
        match event {
            Event::Desired(new) => (desired, host.plan.removed) = (new, vec![]),
            Event::Removed => {
                (desired, host.plan.removed) = (None, vec![vm()]);
                // Its identity is not used again, so its history no longer matters.
                host.placements.clear();
                host.kept_volumes.clear();
            }
            Event::Foreign => {
                let generation = Generation(host.plan.generation.0 + 1);
                let plan = HostPlan { cluster: host.plan.cluster + 1, generation, ..HostPlan::default() };
                if objection(&host.plan, &plan, host.recorded().is_some()).is_none() {
                    (desired, host.plan) = (None, plan);
                }
            }
            Event::Release => host.plan.cluster = 0,
            Event::Lost => {
                let (placements, launched) = (host.placements, host.launched);
                host = Host { placements, launched, boots: host.boots + 1, ..Host::default() };
                agent = Agent::default();
            }
            Event::Content(new) => content = new,
            Event::Finish => host.finish(&mut agent, desired, content),
            Event::VmmEnds => host.vmms = 0,
            Event::Forgotten => host.snapshot = None,
            Event::Reboot => {
                host.boots += 1;
                (host.vmms, host.nic, host.cgroup, host.sockets) = (0, false, false, false);
                host.snapshot = host.snapshot.filter(|_| host.kept);
                agent = host.look();
            }
            Event::Crash(count, part) | Event::CrashUnseen(count, part) => {
                for number in 0..=count {
                    let list = host.next(&agent, desired, content);
                    let Some(step) = list.first() else { break };
                    host.take(
                        &mut agent,
                        desired,
                        &step.clone(),
                        if number == count { part } else { u32::MAX },
                    );
                }
                if matches!(event, Event::CrashUnseen(..)) {
                    host.vmms = 0;
                }
                agent = host.look();
            }
        }
    }
    (host, desired)
}

#[test]
fn a_plan_of_another_cluster_is_taken_only_where_nothing_can_be_lost() {
    let plan =
        |cluster, generation| HostPlan { cluster, generation: Generation(generation), ..HostPlan::default() };
    let stored = plan(1, 5);
    assert_eq!(objection(&stored, &plan(2, 9), true), Some(Objection::Foreign));
    assert_eq!(objection(&stored, &plan(2, 1), false), None, "its numbers begin elsewhere");
    assert_eq!(objection(&stored, &plan(1, 4), true), Some(Objection::Stale));
    assert_eq!(objection(&stored, &plan(1, 5), true), None);
    assert_eq!(objection(&plan(0, 5), &plan(2, 6), true), None, "the host was released");
}

#[test]
fn a_fork_that_is_suspended_after_a_start_was_prepared_begins_with_one_instant_too() {
    let desired = |start, run| {
        let desired = Desired { epoch: Epoch(1), start: Start(start), run, fork: true, ..DESIRED };
        Event::Desired(Some(desired))
    };
    let prepared = [desired(1, true), Event::Crash(3, 3)];
    let suspended =
        [desired(0, false), Event::Forgotten, Event::Crash(0, 1), Event::Crash(0, 1), desired(1, true)];
    let (mut host, desired) = play(prepared.into_iter().chain(suspended).collect());
    let mut agent = host.look();
    host.finish(&mut agent, desired, true);
    assert_eq!((host.vmms, host.snapshots), (1, 2));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn whatever_happened_before_the_wanted_state_is_reached(history in events(), last in desired()) {
        let (mut host, _) = play(history);
        let epoch = host.recorded().map_or(Epoch(0), |k| k.epoch);
        let begun = host.recorded().map_or(Start(0), |k| k.begun_start());
        let mut agent = host.look();
        host.finish(&mut agent, last, true);
        match last {
            None => {
                prop_assert!(host.recorded().is_none() && host.vmms == 0 && host.volume.is_none() && !host.half_volume);
                prop_assert!(!host.nic && !host.cgroup && !host.sockets && !host.files);
            }
            // An older placement changes nothing.
            Some(last) if last.epoch < epoch => prop_assert_eq!(host.recorded().unwrap().epoch, epoch),
            Some(last) if !last.run => prop_assert!(host.vmms == 0 && !host.nic && !host.cgroup && !host.sockets),
            Some(last) if last.start > begun || (last.epoch > epoch && last.start > Start(0)) => {
                // A VM whose removal was interrupted has run, too.
                let has_run = host.placements.contains(&last.epoch) || host.recorded().is_some_and(|recorded| recorded.ran);
                let lost = host.volume.is_none() && has_run;
                prop_assert!(host.vmms == 1 || lost);
                prop_assert!(host.volume.is_none_or(|volume| volume.bytes >= last.volume_bytes));
            }
            // This start runs or has ended. A start older than the newest one is never begun.
            Some(last) => {
                let ended = host.recorded().unwrap_or_default().ended_start() == Some(begun);
                prop_assert!(host.vmms == 1 || ended || last.start < begun || last.start == Start(0));
            }
        }
    }

    #[test]
    fn a_fork_begins_with_memory_and_volume_of_one_instant_whatever_happened_before(history in events()) {
        // Before its first start a fork is suspended.
        let fork = |desired: Desired| Desired { fork: true, run: desired.run && desired.start > Start(0), ..desired };
        let history = history.into_iter().map(|event| match event {
            Event::Desired(Some(desired)) => Event::Desired(Some(fork(desired))),
            Event::Crash(count, part) if count % 2 == 1 => Event::CrashUnseen(count, part),
            other => other,
        });
        let (mut host, desired) = play(history.collect());
        let mut agent = host.look();
        // The launch step itself checks what it launches.
        host.finish(&mut agent, desired, true);
        let recorded = host.recorded().unwrap_or_default();
        if let Some(desired) = desired.filter(|desired| desired.start == Start(0) && desired.epoch >= recorded.epoch) {
            let can_go_on = recorded.suspended && host.snapshot.is_some() && host.kept;
            prop_assert!(can_go_on || recorded.end.is_some() || recorded.ran, "{desired:?} {host:?}");
        }
    }

    #[test]
    fn no_start_is_launched_twice_and_none_after_a_later_one(mut history in events()) {
        // A cluster never returns to an older placement, which an agent could have forgotten.
        let mut newest = Epoch(0);
        for event in &mut history {
            if let Event::Desired(Some(desired)) = event {
                newest = newest.max(desired.epoch);
                desired.epoch = newest;
            }
        }
        let mut placements: Vec<Vec<(Epoch, Start)>> = vec![vec![]];
        // When a VM leaves and comes back, its starts are counted from the beginning.
        let leaves = |event: &Event| {
            matches!(event, Event::Desired(None) | Event::Removed | Event::Foreign | Event::Lost)
        };
        for piece in history.split(leaves) {
            let (host, _) = play(piece.to_vec());
            placements.push(host.launched);
        }
        for launched in placements {
            prop_assert!(launched.windows(2).all(|pair| pair[0] < pair[1]), "{launched:?}");
        }
    }

    /// `delete_volume` checks each deletion.
    #[test]
    fn no_volume_with_data_is_ever_deleted_unless_a_user_removed_its_vm(history in events()) {
        let history = history.into_iter().filter(|event| !matches!(event, Event::Removed | Event::Lost));
        let (mut host, _) = play(history.collect());
        let written = |host: &Host| {
            let all = host.kept_volumes.iter().map(|(_, volume)| volume).chain(&host.volume);
            all.filter(|volume| volume.written.is_some()).count()
        };
        let before = written(&host);
        let mut agent = host.look();
        host.finish(&mut agent, None, true);
        prop_assert_eq!(written(&host), before);
        let placements: BTreeSet<Epoch> = host.launched.iter().map(|(epoch, _)| *epoch).collect();
        prop_assert!(before >= placements.len(), "each placement has its own");
    }

    #[test]
    fn a_volume_is_made_once(history in events()) {
        let (mut host, desired) = play(history);
        let same = |recorded: &Recorded| desired.is_some_and(|desired| desired.epoch == recorded.epoch);
        if host.recorded().is_some_and(|recorded| recorded.volume_bytes.is_some() && same(&recorded)) {
            host.volume = None;
            let mut agent = host.look();
            host.finish(&mut agent, desired, true);
            prop_assert!(host.volume.is_none());
        }
    }
}
