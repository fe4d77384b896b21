//! The conversion of an old state survives a crash at each step.

use std::time::Duration;

use blixard_simulation::upgrade::{Step, Victim, convert, raise};

const STEPS: [Step; 6] =
    [Step::Started, Step::Elected, Step::Begun, Step::Sending, Step::Replaced, Step::Stored];

fn at_each_step(victim: Victim, first_seed: u64) {
    for (step, seed) in STEPS.into_iter().zip(first_seed..) {
        assert_eq!(convert(seed, step, victim), Ok(()), "seed {seed}: {victim:?} at {step:?}");
    }
}

#[test]
fn an_old_state_is_converted_although_the_leader_crashes() {
    at_each_step(Victim::Leader, 1);
}

#[test]
fn an_old_state_is_converted_although_all_nodes_crash() {
    at_each_step(Victim::All, 10);
}

#[test]
#[ignore = "takes minutes; the suite `simulation` runs it"]
fn an_old_state_is_converted_with_further_seeds_and_whichever_node_crashes() {
    for first_seed in [100, 111, 122] {
        [Victim::Leader, Victim::Follower, Victim::All]
            .into_iter()
            .for_each(|it| at_each_step(it, first_seed));
    }
}

#[test]
#[ignore = "takes a minute; the suite `simulation` runs it"]
fn the_leader_raises_the_level_ten_minutes_after_all_nodes_have_the_new_program() {
    let raised = raise(1).unwrap();
    assert!(raised > Duration::from_mins(9), "{raised:?}");
}
