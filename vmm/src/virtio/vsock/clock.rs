//! When to tell the guest the time: every minute, and at once when the host's clock was set or the host has
//! slept. The clock of a guest follows the processor's counter. So it gets no corrections of the host's
//! clock, and may stand still while the host sleeps.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const INTERVAL: Duration = Duration::from_secs(60);
/// Shorter sleeps do not matter. The two clocks that show them are read one after the other.
const SLEEP_MIN: Duration = Duration::from_millis(500);

/// A timer that also ends when the host's clock jumps.
pub(super) struct Clock {
    timer: OwnedFd,
    runs: bool,
    /// How long the host had slept since its start when the guest was last told the time.
    slept: Duration,
}

impl Clock {
    pub(super) fn new() -> io::Result<Self> {
        // SAFETY: the call takes numbers only.
        let fd =
            unsafe { libc::timerfd_create(libc::CLOCK_REALTIME, libc::TFD_NONBLOCK | libc::TFD_CLOEXEC) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just created and nothing else owns it.
        let timer = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(Self { timer, runs: false, slept: slept() })
    }

    pub(super) fn fd(&self) -> RawFd {
        self.timer.as_raw_fd()
    }

    /// Lets the timer run while a guest listens, so that no other VM wakes up for it.
    pub(super) fn run(&mut self, wanted: bool) {
        if wanted != self.runs {
            self.runs = wanted;
            self.start(wanted);
        }
    }

    /// Starts the next interval if the timer runs. Returns whether the host has slept in the last one.
    pub(super) fn next(&mut self) -> bool {
        self.start(self.runs);
        let before = std::mem::replace(&mut self.slept, slept());
        self.slept > before + SLEEP_MIN
    }

    fn start(&self, wanted: bool) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let end = if wanted { now + INTERVAL } else { Duration::ZERO };
        let it_value = libc::timespec {
            tv_sec: end.as_secs().try_into().unwrap_or_default(),
            tv_nsec: end.subsec_nanos().into(),
        };
        let time = libc::itimerspec { it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        let flags = libc::TFD_TIMER_ABSTIME | libc::TFD_TIMER_CANCEL_ON_SET;
        // ECANCELED reports a jump of the clock, and the timer runs nevertheless.
        // SAFETY: the pointer is to a value that outlives the call. A null pointer asks for no old value.
        let _jumped =
            unsafe { libc::timerfd_settime(self.fd(), flags, &raw const time, std::ptr::null_mut()) };
    }
}

/// How long the host has slept since its start: `CLOCK_MONOTONIC` stands still meanwhile.
fn slept() -> Duration {
    let awake = crate::times::read(libc::CLOCK_MONOTONIC);
    crate::times::read(libc::CLOCK_BOOTTIME).saturating_sub(awake)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timer_runs_only_for_a_connected_guest_and_ends_after_a_minute_or_a_clock_change() {
        let mut clock = Clock::new().unwrap();
        let state =
            |clock: &Clock| std::fs::read_to_string(format!("/proc/self/fdinfo/{}", clock.fd())).unwrap();
        clock.run(true);
        for _ in 0..2 {
            let running = state(&clock);
            assert!(running.contains("settime flags: 03"), "{running}");
            assert!(running.contains("it_value: (59,") || running.contains("it_value: (58,"), "{running}");
            assert!(!clock.next(), "this host has not slept");
        }
        clock.run(false);
        assert!(state(&clock).contains("it_value: (0, 0)"));
    }
}
