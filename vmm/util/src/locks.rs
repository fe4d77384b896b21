//! Locks whose holder may have panicked.

use std::sync::{LockResult, PoisonError};

/// Returns the guard also if a thread panicked while it held the lock: `ignore_poison(mutex.lock())`, and the
/// same for a [`RwLock`](std::sync::RwLock) and for the waits of a [`Condvar`](std::sync::Condvar).
pub fn ignore_poison<G>(locked: LockResult<G>) -> G {
    locked.unwrap_or_else(PoisonError::into_inner)
}
