//! The clocks of this host, and facts about it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::sys::timerfd::{Expiration, TimerFd, TimerSetTimeFlags};
use nix::time::{ClockId, clock_gettime};

/// Microseconds of CLOCK_MONOTONIC.
pub fn monotonic_us() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

/// Sleeps until a moment of CLOCK_BOOTTIME, in milliseconds, or until a signal comes.
///
/// # Errors
/// An I/O error.
pub fn sleep_until(timer: &TimerFd, until_ms: u64) -> Result<(), Errno> {
    // 0 would disarm the timer.
    let until = Expiration::OneShot(Duration::from_millis(until_ms.max(1)).into());
    timer.set(until, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
    match timer.wait() {
        Ok(()) | Err(Errno::EINTR) => Ok(()),
        Err(errno) => Err(errno),
    }
}

/// Milliseconds of Unix time.
pub fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Milliseconds of CLOCK_BOOTTIME.
pub fn boottime_ms() -> u64 {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).map(Duration::from).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Identifies the current boot of the host.
///
/// # Errors
/// It cannot be read, as one sentence.
pub fn boot_id() -> Result<String, String> {
    blixard_agent_api::held::boot_id().map_err(|e| format!("cannot read the boot id: {e}"))
}

/// A random number. It is never 0, which means that there is none.
///
/// # Errors
/// It cannot be read, as one sentence.
pub fn random() -> Result<u64, String> {
    getrandom::u64().map(|number| number.max(1)).map_err(|e| format!("cannot get random bytes: {e}"))
}
