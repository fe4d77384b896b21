//! While the log calls a copy current, the writes that it lacks span at most the bound.

use std::time::{Duration, Instant};

use blixard_standby::{Facts, Likeness, Step, Watch};
use proptest::prelude::*;

const BOUND: Duration = Duration::from_secs(4);

fn facts() -> Facts {
    Facts {
        claim: 1,
        is_current: true,
        bound: BOUND,
        runs: true,
        is_settled: true,
        armed: Some(1),
        oldest: None,
        likeness: Likeness::Follows(1),
    }
}

proptest! {
    #![proptest_config(crate::cases(3000))]

    /// Entries arrive late, in any order or never. The source and its agent learn of them later still.
    #[test]
    fn a_current_copy_lacks_no_more_than_the_bound(
        events in prop::collection::vec((0..16, 0..4_usize), 0..200),
    ) {
        let (mut watch, mut seen, mut now) = (Watch::default(), facts(), Instant::now());
        let (mut log, mut proposals, mut newest) = ((1, true), Vec::new(), now);
        for (event, choice) in events {
            let is_late = seen.oldest.is_some_and(|oldest| now - oldest > BOUND);
            match event {
                0 | 1 => now += Duration::from_millis([500, 1500, 4500, 31_000][choice]),
                2 | 3 if seen.armed.is_none() || !is_late => (seen.oldest, newest) = (seen.oldest.or(Some(now)), now),
                4 | 5 => seen.oldest = None,
                6..=9 => match watch.step(&seen, now) {
                    Step::Arm if !is_late => seen.armed = Some(seen.claim),
                    Step::Disarm => seen.armed = None,
                    Step::Current(_) => proposals.push((seen.claim, true)),
                    Step::Behind => proposals.push((seen.claim, false)),
                    Step::Arm | Step::Wait(_) => {}
                },
                10 | 11 if !proposals.is_empty() => {
                    let (claim, is_current) = proposals.swap_remove(choice % proposals.len());
                    if claim == log.0 {
                        log = (claim + u64::from(!is_current), is_current);
                    }
                }
                12 | 13 => (seen.claim, seen.is_current) = log,
                14 => seen.armed = seen.armed.filter(|armed| *armed >= log.0),
                // The node restarts, or the state raises the claim by itself.
                15 if choice == 0 => watch = Watch::default(),
                15 if choice == 1 => log = (log.0 + 1, false),
                _ => {}
            }
            prop_assert!(!log.1 || seen.oldest.is_none_or(|oldest| newest - oldest <= BOUND));
            prop_assert!(!log.1 || seen.armed == Some(log.0));
        }
    }
}

#[test]
fn a_late_copy_falls_behind_at_half_the_bound_and_needs_thirty_good_seconds() {
    let (mut watch, start) = (Watch::default(), Instant::now());
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut seen = Facts { oldest: Some(start), ..facts() };
    assert_eq!(watch.step(&seen, at(1)), Step::Wait(Some(at(2))));
    assert_eq!(watch.step(&seen, at(2)), Step::Behind);
    (seen.claim, seen.is_current) = (2, false);
    assert_eq!(watch.step(&seen, at(2)), Step::Disarm);
    (seen.armed, seen.oldest) = (None, None);
    watch.failed(at(10));
    assert_eq!(watch.step(&seen, at(39)), Step::Wait(Some(at(40))));
    assert_eq!(watch.step(&seen, at(40)), Step::Arm);
    seen.armed = Some(2);
    assert_eq!(watch.step(&seen, at(40)), Step::Current(1));
}

#[test]
fn a_copy_that_was_compared_is_current_at_once_unless_a_start_is_under_way() {
    let (mut watch, now) = (Watch::default(), Instant::now());
    let resting = Facts { runs: false, armed: None, ..facts() };
    assert_eq!(watch.step(&Facts { likeness: Likeness::Unknown, ..resting }, now), Step::Wait(None));
    assert_eq!(watch.step(&Facts { likeness: Likeness::Differs, ..resting }, now), Step::Behind);
    let behind = Facts { claim: 2, is_current: false, ..resting };
    assert_eq!(watch.step(&Facts { is_settled: false, ..behind }, now), Step::Wait(None));
    assert_eq!(watch.step(&behind, now), Step::Current(1));
}
