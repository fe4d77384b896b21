//! Waits for conditions that no request can wait for.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use blixard_tests::patience::Patience;

/// The limit of one wait. In a rig, host 0 may be idle while another host works.
pub(crate) fn patience() -> Patience {
    Patience::new(Duration::from_secs(if crate::is_lab() { 30 } else { 300 }))
}

/// Repeats `look` until its result is good, and returns that result. A timeout shows the last result.
#[track_caller]
pub fn eventually<T: Debug>(what: &str, mut look: impl FnMut() -> T, is_good: impl Fn(&T) -> bool) -> T {
    let (mut patience, begin) = (patience(), Instant::now());
    loop {
        let seen = look();
        if is_good(&seen) {
            return seen;
        }
        assert!(!patience.is_over(), "timed out while waiting until {what}; last seen: {seen:?}");
        // Each check takes processor time from the work that it waits for.
        std::thread::sleep((begin.elapsed() / 4).clamp(Duration::from_millis(50), Duration::from_secs(1)));
    }
}

/// Waits until a condition holds.
#[track_caller]
pub fn until(what: &str, holds: impl FnMut() -> bool) {
    eventually(what, holds, |holds| *holds);
}
