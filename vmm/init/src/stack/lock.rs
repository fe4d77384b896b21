//! Lets one process at a time fill a volume.
//!
//! File locks of virtio-fs do not reach other guests, but only one guest can create a file. So the lock of a
//! shared volume is a folder with numbered files. The creator of the highest one holds it, and keeps writing
//! to that file. If it stops, another guest creates the next one.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, SystemTime};

use nix::sys::statfs::{FUSE_SUPER_MAGIC, fstatfs};

/// The folder, which exists only while the lock is held.
pub const LOCK: &str = ".blixard-lock";
/// After this time without a sign of life, the holder counts as dead.
const PATIENCE: Duration = Duration::from_secs(30);
/// Time between two signs of life, and between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// Does `work` while no other process does any in the volume at `top`.
pub fn alone<T>(top: &Path, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let folder = File::open(top)?;
    if fstatfs(&folder)?.filesystem_type() != FUSE_SUPER_MAGIC {
        // The workload may have its own lock on the folder, but not on this one.
        let own = File::open("/proc/self/exe")?;
        own.lock()?;
        return work();
    }
    among_guests(&top.join(LOCK), PATIENCE, || {
        // This guest may remember names that the last holder has replaced.
        fs::write("/proc/sys/vm/drop_caches", "2")?;
        work()
    })
}

fn among_guests<T>(lock: &Path, patience: Duration, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let (number, file) = take(lock, patience, || drop(wait_for_storage(lock)))?;
    let result = std::thread::scope(|scope| {
        let (_working, ended) = mpsc::channel::<()>();
        std::thread::Builder::new().spawn_scoped(scope, move || {
            while ended.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
                let _tried_again = file.write_all_at(&now.to_le_bytes(), 0);
            }
        })?;
        work()
    });
    if highest(lock) != Some(number) {
        return Err(io::Error::other("another VM took over the volume while this one was paused"));
    }
    for number in 0..=number {
        blixard_copy::tree::remove(&numbered(lock, number))?;
    }
    let _has_the_next_holder = fs::remove_dir(lock);
    result
}

fn numbered(lock: &Path, number: u16) -> PathBuf {
    lock.join(number.to_string())
}

fn highest(lock: &Path) -> Option<u16> {
    fs::read_dir(lock).ok()?.flatten().filter_map(|it| it.file_name().to_str()?.parse::<u16>().ok()).max()
}

/// Returns when the volume takes writes and is flushed. A holder gives no sign of life while the host has
/// frozen the volume for a copy, or while its virtiofsd waits for a flush.
fn wait_for_storage(lock: &Path) -> io::Result<()> {
    File::open(lock)?.set_modified(SystemTime::now())?;
    blixard_copy::tree::sync(lock)
}

/// Calls `wait` when half of the patience is used up. The other half begins when that returns.
fn take(lock: &Path, patience: Duration, mut wait: impl FnMut()) -> io::Result<(u16, File)> {
    let (mut seen, mut since, mut has_waited) = (None, Instant::now(), false);
    loop {
        let holder = highest(lock);
        let sign = holder.map(|number| (number, fs::read(numbered(lock, number)).ok()));
        if sign != seen {
            (seen, since, has_waited) = (sign, Instant::now(), false);
        }
        let is_silent = since.elapsed() >= patience / 2;
        if is_silent && !has_waited {
            wait();
            (since, has_waited) = (Instant::now(), true);
        } else if holder.is_none() || is_silent {
            let next =
                holder.map_or(Some(0), |number| number.checked_add(1)).ok_or(ErrorKind::InvalidData)?;
            match fs::create_dir_all(lock).and_then(|()| File::create_new(numbered(lock, next))) {
                Err(error) if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => {}
                created => return created.map(|file| (next, file)),
            }
        }
        std::thread::sleep(PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_holder_that_waits_for_the_storage_keeps_the_lock() {
        let volume = tempfile::tempdir().unwrap();
        let lock = volume.path().join(LOCK);
        let (held, _file) = take(&lock, PATIENCE, || {}).unwrap();
        let finish_after_a_freeze = || {
            std::thread::sleep(2 * PAUSE);
            assert_eq!(highest(&lock), Some(held));
            fs::remove_dir_all(&lock).unwrap();
        };
        assert_eq!(take(&lock, PAUSE, finish_after_a_freeze).unwrap().0, 0);
    }

    #[test]
    fn guests_take_turns_after_a_holder_has_died() {
        let volume = tempfile::tempdir().unwrap();
        let (lock, busy) = (volume.path().join(LOCK), volume.path().join("busy"));
        drop(take(&lock, PATIENCE, || {}).unwrap());
        let work = || {
            fs::create_dir(&busy)?;
            std::thread::sleep(2 * PAUSE);
            fs::remove_dir(&busy)
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| among_guests(&lock, Duration::from_secs(3), work).unwrap());
            }
        });
        assert!(!lock.exists());
    }
}
