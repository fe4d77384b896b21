//! Decides when the leftovers of a VM are old: its saved memory, and descriptions without a volume.

/// The age from which something is old, in milliseconds: seven days.
const OLD_MS: u64 = 7 * 24 * 3600 * 1000;
/// The beginning of 2025 in milliseconds of Unix time. An earlier time is from a clock that was not set.
const CLOCK_SET_MS: u64 = 1_735_689_600_000;
/// How long the clock must run without a jump before anything is old. A clock that is wrong for a moment, as
/// after a boot before the first reply of a time server, would make everything look old.
const CLOCK_STEADY_MS: u64 = 3600 * 1000;
/// Larger changes of the clock count as a jump.
const CLOCK_STEP_MS: u64 = 60 * 1000;

/// Watches the host's clock for jumps.
#[derive(Debug, Default)]
pub struct AgeClock {
    /// Since when it has run without one: Unix time and CLOCK_BOOTTIME in milliseconds.
    steady_since: Option<(u64, u64)>,
}

impl AgeClock {
    /// The time with which to compute ages: `unix_ms`, or 0 while the clock may be wrong.
    pub fn read(&mut self, unix_ms: u64, boottime_ms: u64) -> u64 {
        let (unix, boottime) = *self.steady_since.get_or_insert((unix_ms, boottime_ms));
        let passed = boottime_ms.saturating_sub(boottime);
        if unix.saturating_add(passed).abs_diff(unix_ms) > CLOCK_STEP_MS {
            self.steady_since = Some((unix_ms, boottime_ms));
            return 0;
        }
        if passed >= CLOCK_STEADY_MS { unix_ms } else { 0 }
    }
}

/// Whether something has been left for long enough to be deleted.
pub fn is_old(since_ms: u64, now_ms: u64) -> bool {
    since_ms >= CLOCK_SET_MS && now_ms.saturating_sub(since_ms) >= OLD_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = CLOCK_SET_MS + 100 * OLD_MS;

    #[test]
    fn something_is_old_after_seven_days_and_never_by_a_clock_that_was_not_set() {
        let found = [NOW - OLD_MS, NOW - OLD_MS + 1, 1000, NOW + OLD_MS].map(|since| is_old(since, NOW));
        assert_eq!(found, [true, false, false, false]);
    }

    #[test]
    fn nothing_is_old_by_a_clock_that_was_set_within_the_last_hour() {
        let (mut clock, hour) = (AgeClock::default(), CLOCK_STEADY_MS);
        assert_eq!(clock.read(NOW, 5), 0, "the agent has just started");
        assert_eq!(clock.read(NOW + hour, 5 + hour), NOW + hour);
        assert_eq!(clock.read(NOW + hour + 2 * OLD_MS, 6 + hour), 0);
        assert_eq!(clock.read(NOW + hour + 60_000, 60_006 + hour), 0, "corrected");
        assert_eq!(clock.read(NOW + 2 * hour + 60_000, 60_006 + 2 * hour), NOW + 2 * hour + 60_000);
    }
}
