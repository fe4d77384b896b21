//! How `make test` runs, skips and reports its tiers (`tests/tiers.sh`).
#![allow(clippy::unwrap_used)]

use std::process::Command;

use blixard_tests::host::Answer;

/// Runs a script in an empty folder, with this many seconds until the deadline.
fn run(seconds: i32, script: &str) -> Answer {
    let folder = tempfile::tempdir().unwrap();
    let script = format!(
        "BLIXARD_UNTIL=$(($(date +%s) + {seconds})); . \"$0/tiers.sh\"
        first() {{ echo ran; }}; second() {{ echo ran; }}
        {script}
        sum_up"
    );
    let mut command = Command::new("timeout");
    command.args(["120", "bash", "-euc", &script, env!("CARGO_MANIFEST_DIR")]).current_dir(&folder);
    command.env_remove("BLIXARD_SLOWNESS").output().unwrap().into()
}

#[test]
fn after_the_deadline_only_required_tiers_run_and_each_skipped_one_has_a_line() {
    let out = run(-5, "tier 100 first; always 100 second").good();
    assert!(out.contains("second | ran\n") && !out.contains("first | "), "{out}");
    assert!(out.ends_with("\nskipped: first: it takes up to 3 min here, 0 min are left\n"), "{out}");
}

#[test]
fn a_tier_that_usually_fits_is_skipped_if_earlier_ones_were_slow() {
    let after = |usual| run(1000, &format!("nap() {{ sleep 2; }}; alone always {usual} nap; tier 500 first"));
    assert!(after(100).good().contains("first | ran"));
    assert!(after(1).good().contains("skipped: first"));
}

#[test]
fn after_a_slow_build_a_long_tier_is_skipped_and_a_short_one_waits_for_the_required_one() {
    let script = "BLIXARD_SLOWNESS=400; nap() { sleep 2; touch ended; }; short() { ls ended; }
        always 100 nap; tier 50 short; tier 400 first";
    let out = run(1000, script).good();
    assert!(out.contains("short | ended") && out.contains("skipped: first"), "{out}");
}

#[test]
fn any_failed_command_of_a_tier_fails_the_run_and_later_tiers_still_run() {
    let answer = run(1000, "broken() { false; true; }; alone always 100 broken; tier 1 second");
    assert_eq!(answer.code, 1, "{answer:?}");
    assert!(answer.out.contains("second | ran") && answer.out.ends_with("failed: broken\n"), "{answer:?}");
}

#[test]
fn no_tier_runs_after_a_failed_preparation() {
    let answer = run(1000, "prepare false; always 1 first");
    assert!(answer.code == 1 && !answer.out.contains("first"), "{answer:?}");
}

#[test]
fn two_tiers_run_at_once_and_a_third_one_waits() {
    let script = "mkfifo pipe
        reads() { cat pipe; sleep 1; touch ended; }; writes() { echo met >pipe; sleep 1; touch ended; }
        third() { ls ended; }
        always 1 reads; always 1 writes; always 1 third";
    assert!(run(1000, script).good().contains("reads | met"));
}

#[test]
fn tests_in_a_tier_can_be_interrupted() {
    let script = "signal() { sh -c 'kill -QUIT $$' || echo $?; }; ulimit -c 0; always 1 signal";
    assert!(run(1000, script).good().contains("signal | 131"));
}

#[test]
fn a_tier_whose_log_cannot_be_written_fails() {
    let answer = run(1000, "mkdir $logs/first.log; always 1 first");
    assert!(answer.code == 1 && answer.out.ends_with("failed: first\n"), "{answer:?}");
}

#[test]
fn a_tier_that_hangs_beyond_the_deadline_is_ended_and_fails() {
    let answer = run(-397, "silence=1; hangs() { sleep 1000; }; always 1 hangs");
    assert!(answer.code == 1 && answer.out.ends_with("failed: hangs\n"), "{answer:?}");
}

#[test]
fn a_required_tier_runs_beyond_the_deadline_while_it_prints() {
    let script = "silence=5; touch -d yesterday $logs/slow.log
        slow() { for step in $(seq 8); do sleep 1; echo $step; done; }; always 1 slow";
    assert!(run(-1000, script).good().contains("slow | 8"));
}

#[test]
fn an_optional_tier_is_ended_after_the_deadline_although_it_prints() {
    let answer = run(1000, "slow() { while sleep 1; do echo; done; }; tier 1 slow; BLIXARD_UNTIL=0");
    assert!(answer.code == 1 && answer.out.ends_with("failed: slow\n"), "{answer:?}");
}

#[test]
fn a_tier_that_was_cut_short_does_not_make_the_machine_seem_fast() {
    let script = "nap() { sleep 2; }; short() { skip 'short: no time'; }
        always 1 nap; alone always 900 short; tier 500 first";
    assert!(run(1000, script).good().contains("skipped: first"));
}
