//! Lets one process at a time fill a volume, also among the guests of a shared one.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::statfs::{FUSE_SUPER_MAGIC, statfs};

/// The file to lock in a shared volume, because the lock of a folder stays inside the guest. Its holder
/// removes it.
pub const LOCK: &str = ".blixard-lock";

/// Does `work` while no other process does any in the volume at `top`.
pub fn alone<T>(top: &Path, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    if statfs(top)?.filesystem_type() == FUSE_SUPER_MAGIC {
        return with_file(&top.join(LOCK), work);
    }
    // The workload may have its own lock on the folder, but not on this one.
    let own = File::open("/proc/self/exe")?;
    own.lock()?;
    work()
}

fn with_file<T>(path: &Path, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    // An older init that was interrupted has left a folder.
    if path.is_dir() {
        fs::remove_dir_all(path)?;
    }
    let _held = loop {
        let file = File::options().append(true).create(true).open(path)?;
        file.lock()?;
        let locked = file.metadata()?.ino();
        if path.metadata().is_ok_and(|named| named.ino() == locked) {
            break file;
        }
    };
    let result = work();
    fs::remove_file(path).and(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_take_turns_and_leave_nothing_behind() {
        let volume = tempfile::tempdir().unwrap();
        let (lock, busy) = (volume.path().join(LOCK), volume.path().join("busy"));
        let work = || fs::create_dir(&busy).and_then(|()| fs::remove_dir(&busy));
        fs::create_dir_all(lock.join("0")).unwrap();
        with_file(&lock, work).unwrap();
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..200).for_each(|_| with_file(&lock, work).unwrap()));
            }
        });
        assert!(!lock.exists());
    }
}
