//! How long a guest that was restored from a template may take to ask for its assignment.
//!
//! If it does not ask, the agent discards the template and boots the VM. On an overloaded host that would add
//! to the load, so a guest that only lacks processor time gets longer.

use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(60);
const PERIODS_MAX: u32 = 10;
/// A VM that uses less processor time in a period is idle.
const PROGRESS_MIN: Duration = Duration::from_millis(100);
/// A VM that uses more processor time in total is in a loop. It needs a few milliseconds, or about a second
/// on an emulated processor.
const WORK_MAX: Duration = Duration::from_secs(10);

/// The current period of the wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    pub(super) ends_at: Instant,
    periods: u32,
    /// Processor time of the VMM before this period.
    used: Duration,
}

impl Patience {
    pub(super) fn new(now: Instant) -> Self {
        Self { ends_at: now + PERIOD, periods: 1, used: Duration::ZERO }
    }

    /// The next period, if the guest gets one. `used` is the processor time of the VMM so far.
    pub(super) fn renewed(self, now: Instant, used: Duration) -> Option<Self> {
        let is_starved = (self.used + PROGRESS_MIN..WORK_MAX).contains(&used);
        let next = Self { ends_at: now + PERIOD, periods: self.periods + 1, used };
        (is_starved && self.periods < PERIODS_MAX).then_some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_guest_that_lacks_processor_time_gets_more_than_a_minute() {
        let minutes = |used_ms: fn(u64) -> u64| {
            let begin = Instant::now();
            let renew = |old: &Patience| {
                old.renewed(old.ends_at, Duration::from_millis(used_ms((old.ends_at - begin).as_secs() / 60)))
            };
            std::iter::successors(Some(Patience::new(begin)), renew).count()
        };
        assert_eq!(minutes(|minute| minute * 20), 1, "idle");
        assert_eq!(minutes(|minute| minute * 60_000), 1, "in a loop");
        assert_eq!(minutes(|minute| minute * 600), 10, "one of a hundred on a processor");
        assert_eq!(minutes(|_| 600), 2, "idle after some work");
    }
}
