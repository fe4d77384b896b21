//! Notices a disk that no longer completes writes. Writes are counted, and the counters are checked by a task
//! that does not wait for the disk. Otherwise a leader whose disk hangs would continue to lead, with its log
//! only in memory and more and more blocked threads.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::telemetry::meters::WRITE_TIME;

/// A write that takes longer than this hangs.
pub const WRITE_MAX: Duration = Duration::from_secs(30);

/// Additional time for a write that seems to hang.
const GRACE: Duration = Duration::from_secs(1);

/// Counts writes. Only one is done at a time.
#[derive(Debug, Default)]
pub struct Writes {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Writes {
    /// Does a write and counts it.
    pub fn count<T>(&self, write: impl FnOnce() -> T) -> T {
        self.begun.fetch_add(1, Ordering::SeqCst);
        let written = write();
        self.ended.fetch_add(1, Ordering::SeqCst);
        written
    }

    /// Like [`Self::count`], for a write to `store` that ends with a flush. Its time is a metric.
    pub fn flush<T>(&self, store: &str, write: impl FnOnce() -> T) -> T {
        self.count(|| WRITE_TIME.time(&[store], write))
    }

    /// Returns once a write has taken a little longer than [`WRITE_MAX`], at the latest after
    /// twice that time.
    pub async fn hang(&self) {
        loop {
            let begun = self.begun.load(Ordering::SeqCst);
            tokio::time::sleep(WRITE_MAX).await;
            if self.ended.load(Ordering::SeqCst) >= begun {
                continue;
            }
            // If the whole process stood still, the write has had no time either.
            tokio::time::sleep(GRACE).await;
            if self.ended.load(Ordering::SeqCst) < begun {
                return;
            }
        }
    }
}
