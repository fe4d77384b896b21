//! Waits a limited time for the lock of a file. `flock(2)` itself has no timeout.

use std::fs::TryLockError;
use std::io;
use std::time::{Duration, Instant};

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(5);

/// Repeats `try_lock` until it succeeds. Returns false if the file is still locked after `time`.
///
/// # Errors
/// The file cannot be locked for another reason.
pub fn within(time: Duration, try_lock: impl Fn() -> Result<(), TryLockError>) -> io::Result<bool> {
    let deadline = Instant::now() + time;
    loop {
        match try_lock() {
            Ok(()) => return Ok(true),
            Err(TryLockError::Error(error)) if error.kind() != io::ErrorKind::Interrupted => {
                return Err(error);
            }
            Err(_) if Instant::now() >= deadline => return Ok(false),
            Err(_) => std::thread::sleep(PAUSE),
        }
    }
}
