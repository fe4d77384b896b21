//! The clocks of the host. Decisions of the cluster use only the time of a [`Clock`], and a simulation gives
//! each node one that runs differently.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// The clocks of a host.
pub trait Time: Send + Sync {
    /// Unix time, which an administrator of the host may set.
    fn unix(&self) -> Duration;
    /// CLOCK_MONOTONIC, which agent and VMM use for their timestamps.
    fn monotonic(&self) -> Duration;
    /// CLOCK_BOOTTIME, which continues while the host sleeps and is never set. Leases use this clock.
    fn boottime(&self) -> Duration;
}

/// The clocks of the host that a part of the node runs on. Clones share the same clocks.
#[derive(Clone)]
pub struct Clock {
    time: Arc<dyn Time>,
    /// Where the periods of [`Clock::beat`] begin.
    begin: Instant,
}

impl Default for Clock {
    fn default() -> Self {
        Self::new(Arc::new(Host))
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

impl Clock {
    /// Uses `time` instead of the clocks of this host.
    pub fn new(time: Arc<dyn Time>) -> Self {
        Self { time, begin: Instant::now() }
    }

    /// Milliseconds of Unix time.
    pub fn now_ms(&self) -> u64 {
        millis(self.time.unix())
    }

    /// Microseconds of CLOCK_MONOTONIC.
    pub fn monotonic_us(&self) -> u64 {
        u64::try_from(self.time.monotonic().as_micros()).unwrap_or(u64::MAX)
    }

    /// Milliseconds of CLOCK_BOOTTIME.
    pub fn boottime_ms(&self) -> u64 {
        millis(self.time.boottime())
    }

    /// Waits for the next beat. Beats are `period` apart, and the same for all callers. Periodic tasks wait
    /// for them, so that an idle node wakes once for all of these tasks. A process that was stopped does not
    /// make up for the beats that it missed.
    pub async fn beat(&self, period: Duration) {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let (passed, period) = (micros(self.begin.elapsed()), micros(period).max(1));
        let next = (passed / period).saturating_add(1).saturating_mul(period);
        tokio::time::sleep_until(self.begin + Duration::from_micros(next)).await;
    }
}

/// Milliseconds of Unix time on this host, for code without a [`Clock`].
pub fn now_ms() -> u64 {
    millis(Host.unix())
}

/// Nanoseconds of Unix time on this host, for spans of traces.
pub fn now_ns() -> u64 {
    u64::try_from(Host.unix().as_nanos()).unwrap_or(u64::MAX)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The clocks of this host.
struct Host;

impl Time for Host {
    fn unix(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO)
    }

    fn monotonic(&self) -> Duration {
        clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default()
    }

    fn boottime(&self) -> Duration {
        clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timers_fire_at_common_times_and_skip_missed_ticks() {
        let clock = Clock::default();
        let since = Instant::now();
        let period = Duration::from_millis(500);
        tokio::time::advance(Duration::from_millis(130)).await;
        clock.beat(period).await;
        assert_eq!(since.elapsed(), Duration::from_millis(500));
        clock.beat(period * 2).await;
        assert_eq!(since.elapsed(), Duration::from_millis(1000), "longer periods wake with shorter ones");
        tokio::time::advance(Duration::from_millis(1700)).await;
        clock.beat(period).await;
        assert_eq!(since.elapsed(), Duration::from_millis(3000));
    }
}
