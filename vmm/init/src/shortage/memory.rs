//! Notices when the kernel kills a process for lack of memory.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;

/// Time between two checks while the workload runs. Each one wakes an idle guest.
pub const PAUSE: Duration = Duration::from_secs(15);
/// For so long after a kill was noticed, it explains a failure of the workload.
const RECENT: Duration = Duration::from_secs(10);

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
