//! Decides when a description without a volume is old.

/// The age from which something is old, in milliseconds: seven days.
const OLD_MS: u64 = 7 * 24 * 3600 * 1000;
/// The beginning of 2025 in milliseconds of Unix time. An earlier time is from a clock that was not set.
const CLOCK_SET_MS: u64 = 1_735_689_600_000;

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
}
