//! Simulates the control plane: some seeds each time, those that once found a bug, and single scenarios. The
//! same seed must always give the same run.
#![allow(clippy::unwrap_used)]

mod linear;
mod moves;
mod plans;
mod upgrade;

use std::time::Duration;

use blixard_simulation::run::{Outcome, Settings, run};
use blixard_simulation::{agentless, alone, amnesia, change, distant, outdated, stalled, takeover, transfer};

fn simulate(seed: u64) -> Outcome {
    run(Settings { seed, nodes: None, steps: 60, loss: false, print: false }).unwrap()
}

/// Simulates a seed whose run must keep all rules.
fn passing(seed: u64) -> Outcome {
    let outcome = simulate(seed);
    assert_eq!(outcome.wrong, None, "seed {seed}: simulate --seed {seed} --print shows all events");
    assert!(outcome.answered > 0, "seed {seed}: no request was answered");
    outcome
}

fn repeated(seed: u64) -> Outcome {
    let first = passing(seed);
    // On another thread, because a run must not depend on earlier ones of its thread.
    let again = std::thread::spawn(move || simulate(seed)).join().unwrap();
    assert_eq!(first, again, "seed {seed}");
    first
}

#[test]
fn the_cluster_recovers_from_failures_and_the_same_seed_gives_the_same_run() {
    assert_ne!(repeated(1).sum, passing(2).sum);
}

#[test]
#[ignore = "takes minutes; the suite `simulation` runs it"]
fn further_seeds_give_the_same_run_again() {
    assert_ne!(repeated(2).sum, repeated(3).sum);
}

#[test]
#[ignore = "takes minutes; the suite `simulation` runs it"]
fn after_any_failures_acknowledged_writes_remain_no_vm_runs_twice_and_the_cluster_recovers() {
    // A seed can take a minute in a development build. The suite runs a thousand more in an optimised one.
    for seed in 1000..1003 {
        passing(seed);
    }
}

#[test]
fn a_node_that_lost_its_state_folder_is_replaced_and_no_disk_is_lost() {
    for (seed, case) in FOUND_WITH_LOSS {
        let outcome = run(Settings { seed, nodes: None, steps: 60, loss: true, print: false }).unwrap();
        assert_eq!(outcome.wrong, None, "seed {seed} with --loss: {case}");
    }
}

/// Seeds that once failed with `--loss`, and what happens in them.
const FOUND_WITH_LOSS: [(u64, &str); 5] = [
    (62, "the old set of voters has only two nodes, so neither may be lost"),
    (1116, "the host of a fork loses power before the cluster knows that the fork runs"),
    (1264, "a node with a backup receives entries from when it was the only voter, and must not lead"),
    (2443, "the old set of voters has only one node, so its files may not be damaged"),
    (4150, "the only voter is removed and crashes, and must be started again to hand over its vote"),
];

/// Seeds that once found a bug, with a description of it. The bugs are fixed, and the runs have changed with
/// the program since.
const FOUND: [(u64, &str); 14] = [
    (12, "a restarted leader kept leading in its term, and answered reads without all committed entries"),
    (
        2,
        "a leader whose applied state lacked the address of a voter never reached it, and retried without a pause",
    ),
    (119, "the same, by another path"),
    (
        307,
        "a node whose state was from when it was alone told its agent that there are no leases: a VM ran twice",
    ),
    (371, "the same, with a disk that had failed"),
    (
        200_351,
        "a leader that became a learner kept leading, heard from no node, and declared a live node down",
    ),
    (144, "a VM that its policy should have restarted had lost its room to another one and waited forever"),
    (
        500_137,
        "a voter promised to ignore a node, restarted with an older state and replied to it: the node's VM ran twice",
    ),
    (3, "a node that lagged behind reported no such VM, although another one had acknowledged it"),
    (806_782, "a VM was refused because the node that was chosen for it had been removed meanwhile"),
    (
        113,
        "a member that had lost its disk got the log from its beginning, and elected itself as its first voter",
    ),
    (946, "a member did not notice that it had lost its state and the first entry of its log"),
    (
        302_213,
        "a node that had just joined got more VMs than it had room for, before it had reported its capacity",
    ),
    (
        245,
        "a node with a backup from when it was alone elected itself, and took a term that it had led before for its own",
    ),
];

#[test]
#[ignore = "takes minutes; the suite `simulation` runs it"]
fn seeds_that_once_found_bugs_pass() {
    for (seed, mistake) in FOUND {
        assert_eq!(simulate(seed).wrong, None, "seed {seed} once found: {mistake}");
    }
}

#[test]
fn the_vms_of_a_dead_host_run_elsewhere_within_ten_seconds_however_many_nodes_there_are() {
    for (nodes, seeds) in [(3, 1..=5), (25, 1..=1)] {
        for (seed, leader) in seeds.flat_map(|seed| [(seed, false), (seed, true)]) {
            let missed = takeover::run(seed, nodes, leader).unwrap();
            assert!(
                missed <= Duration::from_secs(10),
                "{nodes} nodes, seed {seed}, leader {leader}: {missed:?}"
            );
        }
    }
}

#[test]
fn vms_of_a_dead_agent_keep_running_for_a_minute_and_then_move_to_other_nodes() {
    for leader in [false, true] {
        let (ran_on, moved) = agentless::lost(1, leader).unwrap();
        assert!(ran_on >= Duration::from_secs(60), "{ran_on:?}");
        assert!(moved <= Duration::from_secs(75) && moved > ran_on, "{ran_on:?} {moved:?}");
    }
}

#[test]
fn vms_of_a_dead_agent_keep_running_when_their_node_restarts() {
    assert!(agentless::lost_before_the_node(1, Duration::from_secs(30)).unwrap());
}

#[test]
fn vms_keep_running_while_their_node_waits_for_a_proposal() {
    for seed in 1..=3 {
        assert!(stalled::during_a_record(seed, Duration::from_secs(20)).unwrap(), "seed {seed}");
    }
}

#[test]
fn the_only_node_of_a_cluster_does_not_stay_down() {
    assert_eq!(alone::declared_down(1, Duration::from_secs(5)), Ok(blixard_node::state::NodeStatus::Up));
}

#[test]
fn no_volume_is_lost_when_a_node_starts_with_an_empty_folder_or_a_backup() {
    assert_eq!(amnesia::empty(1).unwrap(), 3, "the agent takes no plan of another cluster");
    assert_eq!(amnesia::older(1).unwrap(), 0, "the plans became newer, and the VMs are in none of them");
}

#[test]
fn a_run_fails_if_a_host_deletes_the_disk_of_a_vm_that_no_client_removed() {
    let wrong = amnesia::unasked(1).unwrap_err();
    assert!(wrong.contains("no client asked for that"), "{wrong}");
}

#[test]
fn a_voter_restored_from_a_backup_gets_missing_entries_from_the_others() {
    for seed in 1..=3 {
        let took = amnesia::older_voter(seed).unwrap();
        assert!(took < Duration::from_secs(10), "seed {seed}: {took:?}");
    }
}

#[test]
fn an_agent_that_cannot_store_plans_keeps_its_lease_unless_a_plan_removes_a_vm() {
    assert!(agentless::full(1, Duration::from_secs(45)).unwrap());
    assert_eq!(agentless::full_after_a_move(1, Duration::from_secs(30)).unwrap(), 0);
}

#[test]
fn leadership_reaches_the_requested_voter_even_if_another_one_is_elected_first() {
    let twice = (1..=10).filter(|seed| transfer::run(*seed).unwrap()).count();
    assert!(twice > 0, "in none of the runs was the other one elected");
}

#[test]
fn two_of_three_voters_continue_if_the_first_one_dies_while_the_others_are_promoted() {
    let mut unfinished = 0;
    for seed in 1..=5 {
        let result = change::run(seed);
        assert!(result.is_ok(), "seed {seed}: {result:?}");
        unfinished += usize::from(result.unwrap());
    }
    assert!(unfinished > 0, "in none of the runs did the first voter come back with two sets of voters");
}

#[test]
fn the_leader_stays_and_answers_with_round_trips_of_100_ms() {
    for seed in 1..=3 {
        assert_eq!(distant::run(seed), Ok(0), "seed {seed}");
    }
}

#[test]
fn an_outdated_leader_does_not_rebuild_a_damaged_member() {
    for seed in 1..=5 {
        let reason = outdated::run(seed).unwrap();
        assert!(reason.contains("too few voters can be reached"), "seed {seed}: {reason}");
    }
}
