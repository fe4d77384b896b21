//! Slows down a guest that writes its memory faster than it is sent: its vCPUs run and stop in turns. A limit
//! of the cgroup would slow down the sender too.

use std::time::{Duration, Instant};

/// When the vCPUs run.
#[derive(Debug, Clone, Copy)]
pub struct Throttle {
    run: Duration,
    hold: Duration,
    /// The vCPUs are stopped now.
    pub holds: bool,
    /// When that changes.
    pub until: Instant,
}

impl Throttle {
    /// Stops the vCPUs for `percent` of the time, 1 to 99. They run first. Above 90 percent a cycle takes
    /// longer than `period`, because shorter runs would be mostly overhead.
    pub fn new(percent: u8, period: Duration, now: Instant) -> Self {
        let held = u32::from(percent.min(99));
        let run = period * (100 - held).max(10) / 100;
        Self { run, hold: run * held / (100 - held), holds: false, until: now + run }
    }

    /// Begins the other part of the cycle.
    pub fn switch(&mut self, now: Instant) {
        self.holds = !self.holds;
        self.until = now + if self.holds { self.hold } else { self.run };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vcpus_are_stopped_for_their_share_of_each_cycle() {
        let cycle_ms = |percent| {
            let now = Instant::now();
            let mut throttle = Throttle::new(percent, Duration::from_millis(100), now);
            [false, true, false].map(|holds| {
                assert_eq!(throttle.holds, holds);
                let part = throttle.until - now;
                throttle.switch(now);
                part.as_millis()
            })
        };
        assert_eq!([20, 90, 99].map(cycle_ms), [[80, 20, 80], [10, 90, 10], [10, 990, 10]]);
    }
}
