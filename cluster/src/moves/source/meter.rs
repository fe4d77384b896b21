//! Counts what a move has copied, and notices when it stands still.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::moves::MoveProgress;
use blixard_util::locks::ignore_poison;
use tokio::time::Instant;

use crate::telemetry::meters::MOVED_BYTES;

/// A step fails if it copies less than [`STALL_BYTES`] for this long.
pub(super) const STALL_TIME: Duration = Duration::from_secs(30);
const STALL_BYTES: u64 = 1 << 20;

/// The counters of one move.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// Bytes of disks and files that are dealt with.
    pub disk: Arc<AtomicU64>,
    pub disk_total: AtomicU64,
    /// Bytes of the VMM's stream.
    pub memory: Arc<AtomicU64>,
    /// The fields that change with each round.
    of_round: Mutex<MoveProgress>,
}

impl Meter {
    pub fn bytes(&self) -> u64 {
        self.disk.load(Ordering::Relaxed) + self.memory.load(Ordering::Relaxed)
    }

    pub fn note(&self, change: impl FnOnce(&mut MoveProgress)) {
        let mut of_round = ignore_poison(self.of_round.lock());
        change(&mut of_round);
    }

    pub fn progress(&self) -> MoveProgress {
        let (disk_bytes, memory_bytes) =
            (self.disk.load(Ordering::Relaxed), self.memory.load(Ordering::Relaxed));
        let of_round = *ignore_poison(self.of_round.lock());
        MoveProgress {
            disk_bytes,
            disk_total_bytes: self.disk_total.load(Ordering::Relaxed).max(disk_bytes),
            memory_bytes,
            memory_total_bytes: of_round.memory_total_bytes.max(memory_bytes),
            ..of_round
        }
    }

    /// The progress when nothing is left. The totals were estimates.
    pub fn final_progress(&self) -> MoveProgress {
        let progress = self.progress();
        MoveProgress {
            disk_total_bytes: progress.disk_bytes,
            memory_total_bytes: progress.memory_bytes,
            ..progress
        }
    }

    /// Ends when hardly anything was copied for [`STALL_TIME`].
    pub async fn stalls(&self) {
        let (mut bytes, mut since) = (self.bytes(), Instant::now());
        while since.elapsed() < STALL_TIME {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if self.bytes() >= bytes + STALL_BYTES {
                (bytes, since) = (self.bytes(), Instant::now());
            }
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        MOVED_BYTES.add(&["disk"], self.disk.load(Ordering::Relaxed));
        MOVED_BYTES.add(&["memory"], self.memory.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_link_goes_on_and_one_that_crawls_stalls() {
        let (meter, begin) = (Meter::default(), Instant::now());
        let copy = async {
            for second in 0..1000 {
                meter.disk.fetch_add(if second < 300 { 100 << 10 } else { 1 << 10 }, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! { () = meter.stalls() => {}, () = copy => {} }
        assert!((300..=345).contains(&begin.elapsed().as_secs()), "{:?}", begin.elapsed());
    }
}
