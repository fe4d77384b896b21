//! Moves with one fault at one step, and hosts with flaws that the checks must find.
#![allow(clippy::print_stdout)]

use std::time::Duration;

use blixard_api::moves::MoveMethod;
use blixard_simulation::moves::{Case, Fault, Flaw, Moment, Role, run};

/// Shorter than a lease.
const SHORT: Duration = Duration::from_secs(1);
/// Long enough for a node to count as down.
const LONG: Duration = Duration::from_secs(15);

fn live(moment: Moment, fault: Fault) -> Case {
    let method = MoveMethod::Live;
    Case { seed: 1, method, drains: false, has_volume: true, moment, fault, outage: SHORT, flaw: None }
}

#[test]
fn a_move_without_a_fault_is_complete_and_a_live_one_boots_nothing() {
    for method in [MoveMethod::Live, MoveMethod::Restart, MoveMethod::Idle] {
        assert_eq!(run(Case { method, ..live(Moment::Begun, Fault::None) }), Ok(true), "{method}");
    }
}

#[test]
fn a_guest_continues_on_the_source_until_the_handover_and_on_the_target_after_it() {
    assert_eq!(run(live(Moment::Sealed, Fault::Node(Role::Source))), Ok(false));
    assert_eq!(run(live(Moment::HandedOver, Fault::Node(Role::Target))), Ok(true));
}

#[test]
fn the_checks_find_the_flaws_of_hosts() {
    let cut_off =
        Case { outage: Duration::from_secs(3), ..live(Moment::HandedOver, Fault::Isolation(Role::Source)) };
    for (flaw, case, finding) in [
        (Flaw::ResumesOnTimeout, cut_off, "several nodes at once"),
        (Flaw::SkipsLastRound, live(Moment::Begun, Fault::None), "flushed writes"),
        (Flaw::LosesMemory, live(Moment::Begun, Fault::None), "has booted 2 times"),
    ] {
        // With most seeds, the source learns of the handover before it is cut off.
        let wrong = (1..=30).find_map(|seed| run(Case { seed, flaw: Some(flaw), ..case }).err());
        assert!(wrong.as_ref().is_some_and(|wrong| wrong.contains(finding)), "{flaw:?}: {wrong:?}");
    }
}

#[test]
#[ignore = "waits for two simulated minutes twice; the suite `simulation` runs it"]
fn the_checks_find_a_move_that_never_ends_and_remains_on_a_target() {
    for (flaw, fault, finding) in
        [(Flaw::NeverEnds, Fault::None, "does not end"), (Flaw::KeepsRemains, Fault::Cancel, "has received")]
    {
        let wrong = run(Case { flaw: Some(flaw), ..live(Moment::Copied, fault) }).unwrap_err();
        assert!(wrong.contains(finding), "{flaw:?}: {wrong}");
    }
}

/// Runs each fault at each moment, briefly and for long. The seed, and with it the leader, changes each time.
fn with_all_faults(model: Case) {
    let (mut seed, mut wrong, mut outcomes) = (model.seed, Vec::new(), Vec::new());
    for (moment, fault) in
        Moment::ALL.into_iter().flat_map(|at| Fault::all().into_iter().map(move |it| (at, it)))
    {
        for outage in [SHORT, LONG] {
            seed += 1;
            let case = Case { seed, moment, fault, outage, ..model };
            let outcome = run(case);
            println!("seed {seed}, {moment:?}, {fault:?} for {outage:?}: {outcome:?}");
            match outcome {
                Ok(is_complete) => outcomes.push(is_complete),
                Err(error) => wrong.push(format!("{case:?}: {error}")),
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let complete = outcomes.iter().filter(|is_complete| **is_complete).count();
    assert!(complete > 10 && outcomes.len() - complete > 10, "{complete} of {} are complete", outcomes.len());
}

#[test]
#[ignore = "takes minutes; the suite `simulation` runs it"]
fn a_live_move_survives_each_fault_at_each_step() {
    with_all_faults(live(Moment::Begun, Fault::None));
}

#[test]
#[ignore = "takes minutes; the suite `simulation` runs it"]
fn a_drain_of_a_vm_that_may_fail_over_survives_each_fault_at_each_step() {
    with_all_faults(Case { seed: 2, drains: true, has_volume: false, ..live(Moment::Begun, Fault::None) });
}

#[test]
#[ignore = "takes minutes; the suite `simulation` runs it"]
fn a_move_with_a_restart_survives_each_fault_at_each_step() {
    with_all_faults(Case { seed: 3, method: MoveMethod::Restart, ..live(Moment::Begun, Fault::None) });
}

#[test]
#[ignore = "takes minutes; the suite `simulation` runs it"]
fn a_drain_of_a_stopped_vm_survives_each_fault_at_each_step() {
    with_all_faults(Case { method: MoveMethod::Idle, drains: true, ..live(Moment::Begun, Fault::None) });
}
