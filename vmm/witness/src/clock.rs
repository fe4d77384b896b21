//! Checks that no vCPU reads an earlier time than any vCPU has read before.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use crate::tally::Checked;

/// The latest readings of all vCPUs.
pub struct Clocks {
    pub begin: Instant,
    monotonic: AtomicU64,
    counter: AtomicU64,
}

impl Clocks {
    pub fn new() -> Self {
        Self { begin: Instant::now(), monotonic: 0.into(), counter: 0.into() }
    }

    /// Linux holds its clock still while the counter is behind, so the clock alone could hide a step back.
    pub fn check(&self) -> Checked {
        let nanoseconds = || u64::try_from(self.begin.elapsed().as_nanos()).unwrap_or(u64::MAX);
        match (step_back(&self.counter, counter), step_back(&self.monotonic, nanoseconds)) {
            (Some(cycles), _) => Err(format!("the time stamp counter went back by {cycles} cycles")),
            (_, Some(time)) => Err(format!("the monotonic clock went back by {time} ns")),
            (None, None) => Ok(1),
        }
    }
}

/// By how much a new reading is before the latest one.
fn step_back(latest: &AtomicU64, read: impl FnOnce() -> u64) -> Option<u64> {
    let before = latest.load(SeqCst);
    let now = read();
    if now < before {
        // One step back is one fault, however long the clock takes to catch up.
        latest.store(now, SeqCst);
        return Some(before - now);
    }
    latest.fetch_max(now, SeqCst);
    None
}

fn counter() -> u64 {
    let (low, high): (u32, u32);
    // SAFETY: every x86-64 processor has these instructions, and they write only the two outputs. The fences
    // keep the processor from reading the counter before earlier loads.
    unsafe {
        std::arch::asm!("mfence", "lfence", "rdtsc", out("eax") low, out("edx") high, options(nostack))
    };
    (u64::from(high) << 32) | u64::from(low)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reading_before_that_of_another_processor_is_one_fault() {
        let clocks = Clocks::new();
        for (latest, name) in [(&clocks.counter, "time stamp counter"), (&clocks.monotonic, "monotonic")] {
            assert_eq!(clocks.check(), Ok(1));
            latest.fetch_add(1 << 50, SeqCst);
            assert!(clocks.check().unwrap_err().contains(name));
        }
        assert_eq!(clocks.check(), Ok(1));
    }
}
