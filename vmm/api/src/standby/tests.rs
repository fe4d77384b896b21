//! Tests of the tracker's decisions.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::blocks::{Blocks, RUNS_MAX};
use super::*;

const BOUND: Armed = Armed { claim: 5, bound_ms: 3 };
const BLOCKS: usize = 6;

fn armed() -> Tracker {
    Tracker::new(Tracking { period: 1, has_cut: true, armed: Some(BOUND), is_lost: false }, vec![1 << 30; 2])
}

fn is_done(message: Option<Message>) -> bool {
    matches!(message, Some(Message::Status(_)))
}

/// Each block has the time of its last write. Even blocks are on the first disk.
type Disks = [u64; BLOCKS];

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    /// The client sends its requests in any order, and relies only on the replies.
    #[test]
    fn a_confirmed_cut_is_one_instant_and_the_writes_that_it_lacks_fit_the_bound(
        steps in prop::collection::vec((0..14u8, 0..BLOCKS), 0..150),
    ) {
        let (mut tracker, mut now, mut in_flight) = (armed(), 0, None);
        let (mut disks, mut journal, mut copy, mut instant): (Disks, Disks, Disks, Disks) = Default::default();
        let mut lost: Vec<u64> = vec![];
        for (step, block) in steps {
            now += 200;
            match step {
                0 | 1 if in_flight.is_none() && tracker.may_write(now) => {
                    (disks[block], in_flight) = (now, Some(block as u64));
                }
                2..=4 => if let Some(block) = in_flight.take() {
                    tracker.wrote(u8::try_from(block % 2).unwrap(), block / 2 * BLOCK_BYTES + 512, 512, now);
                    lost.extend((!tracker.is_late(now)).then_some(now));
                }
                5..=7 => if let Some(Message::Ranges { ranges, .. }) = tracker.ask(Request::Take, now) {
                    for (disk, offset, length) in ranges {
                        for at in offset / BLOCK_BYTES..(offset + length) / BLOCK_BYTES {
                            let block = usize::try_from(at * 2).unwrap() + usize::from(disk);
                            journal[block] = disks[block];
                        }
                    }
                }
                8 => prop_assert_eq!(tracker.ask(Request::Hold(1), now), None),
                9 | 10 if is_done(tracker.ask(Request::Release, now)) => {
                    prop_assert_eq!((journal, in_flight), (disks, None));
                    instant = disks;
                    lost.push(0);
                }
                11 | 12 if is_done(tracker.ask(Request::Confirm, now)) => {
                    prop_assert_eq!(journal, instant);
                    copy = journal;
                    lost.drain(..=lost.iter().rposition(|at| *at == 0).unwrap());
                }
                13 if block == 0 => {
                    tracker.disconnect();
                    journal = copy;
                }
                _ => {}
            }
            tracker.advance(in_flight.is_none(), now);
            let times = || lost.iter().filter(|at| **at > 0);
            prop_assert!(times().max().unwrap_or(&0) - times().min().unwrap_or(&0) <= 3000);
            prop_assert!(!tracker.last().has_cut || in_flight.is_some() || copy == disks);
        }
    }
}

#[test]
fn only_a_higher_claim_disarms_and_only_a_copy_within_the_bound_arms() {
    let mut tracker = armed();
    tracker.wrote(0, 0, 1, 1000);
    assert!(tracker.may_write(4000) && !tracker.may_write(4001));
    tracker.ask(Request::Disarm(5), 5000);
    assert!(tracker.is_late(5000));
    tracker.ask(Request::Disarm(6), 5000);
    assert!(tracker.may_write(5000));
    assert_eq!(tracker.ask(Request::Arm(BOUND), 5000), Some(Message::Refused(Refusal::Behind)));
    assert!(is_done(tracker.ask(Request::Arm(Armed { claim: 6, bound_ms: 9 }), 5000)));
    assert!(!is_done(tracker.ask(Request::Arm(Armed { claim: 5, bound_ms: 9 }), 5000)));
    let unknown =
        Tracker::new(Tracking { period: 1, has_cut: false, armed: Some(BOUND), is_lost: false }, vec![]);
    assert!(unknown.is_late(0));
}

#[test]
fn a_hold_whose_writes_do_not_finish_is_refused_and_lost_writes_end_all_cuts() {
    let mut tracker = armed();
    tracker.ask(Request::Hold(50), 0);
    assert_eq!((tracker.advance(false, 49_000), tracker.may_write(49_000)), (None, false));
    assert_eq!(tracker.advance(false, 50_000), Some(Message::Refused(Refusal::Void)));
    tracker.ask(Request::Hold(50), 50_000);
    assert!(is_done(tracker.advance(true, 50_000)));
    tracker.lose();
    assert_eq!(tracker.ask(Request::Release, 50_000), Some(Message::Refused(Refusal::Lost)));
    assert!(tracker.may_write(50_000) && !tracker.last().has_cut);
    assert!(tracker.tracking().is_lost && tracker.last().is_lost);
}

#[test]
fn a_slowed_guest_writes_at_the_rate_until_the_client_leaves() {
    let mut tracker =
        Tracker::new(Tracking { period: 1, has_cut: true, armed: None, is_lost: false }, vec![1 << 30]);
    tracker.ask(Request::Slow(1000 * BLOCK_BYTES), 0);
    let mut writes = 0;
    for now in (0..1_000_000).step_by(100) {
        tracker.advance(true, now);
        if tracker.may_write(now) {
            tracker.wrote(0, 0, 512, now);
            writes += 1;
        }
    }
    assert_eq!((writes, tracker.take_announcement(), tracker.take_announcement()), (1000, true, false));
    tracker.disconnect();
    assert!(tracker.may_write(999_900));
}

#[test]
fn a_set_with_too_many_runs_merges_them_and_loses_no_block() {
    let (mut blocks, count) = (Blocks::default(), RUNS_MAX as u64 + 1);
    (0..count).for_each(|run| blocks.add(2 * run, 2 * run + 1));
    blocks.add(1 << 40, (1 << 40) + 1);
    assert_eq!(blocks.count(), 2 * count);
    assert_eq!(blocks.take_from(0), Some((0, 2 * count - 1)));
}

#[test]
fn the_longest_reply_fits_into_a_message() {
    let longest = Message::Ranges { ranges: vec![(15, 16 << 40, 16 << 40); RANGES_MAX], more: false };
    assert!(serde_json::to_vec(&longest).unwrap().len() <= crate::control::MESSAGE_BYTES_MAX);
}
