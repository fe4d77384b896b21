//! Measures how full the memory is, and notices when the kernel kills a process for lack of it.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;

/// Time between two checks while the workload runs. Each one wakes an idle guest.
pub const PAUSE: Duration = Duration::from_secs(15);
/// For so long after a kill was noticed, it explains a failure of the workload.
const RECENT: Duration = Duration::from_secs(10);

/// Emptier memory is not reported, so most guests never wake their host for it.
const REPORTED_PERMILLE: u16 = 500;
/// Smaller changes are not reported.
const STEP_PERMILLE: u16 = 3;

/// Thousandths of the memory that the kernel cannot reclaim, as the host should know them. The host cannot
/// measure this: to it, the page cache looks like any other memory of the guest.
pub fn fullness(meminfo: &str, reported: Option<u16>) -> Option<u16> {
    let kib = |name: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        value.split_whitespace().next()?.parse::<u64>().ok()
    };
    let (total, available) = (kib("MemTotal:")?, kib("MemAvailable:")?);
    let now = u16::try_from(total.saturating_sub(available).saturating_mul(1000).checked_div(total)?).ok()?;
    reported.filter(|it| it.abs_diff(now) < STEP_PERMILLE).or((now >= REPORTED_PERMILLE).then_some(now))
}

/// The kernel's count of kills, and when it was seen to change.
#[derive(Default)]
pub struct Kills(Mutex<(u64, Option<Instant>)>);

impl Kills {
    /// Whether a process was killed since the last check, or shortly before it.
    pub fn is_recent(&self) -> bool {
        let mut seen = ignore_poison(self.0.lock());
        let counters = std::fs::read_to_string("/proc/vmstat").unwrap_or_default();
        let count = counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse::<u64>().ok());
        if let Some(count) = count.filter(|count| *count > seen.0) {
            *seen = (count, Some(Instant::now()));
        }
        seen.1.is_some_and(|at| at.elapsed() < RECENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_memory_that_is_half_full_is_reported_and_small_changes_are_not() {
        let of = |available: u32, reported| {
            fullness(
                &format!("MemTotal:  1000 kB\nMemFree:  1 kB\nMemAvailable:  {available} kB\n"),
                reported,
            )
        };
        assert_eq!([of(501, None), of(500, None), of(0, None)], [None, Some(500), Some(1000)]);
        assert_eq!([98, 97, 600].map(|it| of(it, Some(900))), [Some(900), Some(903), None]);
        assert_eq!(fullness("", Some(900)), None);
    }
}
