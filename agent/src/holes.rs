//! Finds the data of a sparse file without holding up a guest that writes to it.
//!
//! ext4 and Btrfs lock a file while they search it, and `SEEK_HOLE` visits each extent up to the next hole.
//! So this asks only where data begins. ZFS answers for a changed file only after it has flushed its whole
//! pool, and all writes to the file wait meanwhile.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::statfs::{FsType, fstatfs};
use nix::unistd::{Whence, lseek64};

/// `ZFS_SUPER_MAGIC` of OpenZFS.
pub const ZFS: FsType = FsType(0x2fc1_2fc1);
/// ZFS has flushed a change that is this old. By default it does so every 5 s.
const FLUSHED_AFTER: Duration = Duration::from_secs(30);
/// Ranges begin at a multiple of this.
const BLOCK: u64 = 4096;
/// Least and most bytes that count as data after one answer.
const WINDOW_MIN: u64 = 64 << 10;
const WINDOW_MAX: u64 = 1 << 20;

/// Searches the files of one file system.
#[derive(Debug, Clone, Copy, Default)]
pub struct Finder {
    /// A file that has changed lately counts as one without holes.
    spares_changed: bool,
}

impl Finder {
    /// A finder for a file to which a guest writes. The default is for one without a writer.
    pub fn beside_guest(file: &File) -> Self {
        Self { spares_changed: fstatfs(file).is_ok_and(|found| found.filesystem_type() == ZFS) }
    }

    /// The first offset from `at` on that may have data; `None` if only a hole follows.
    pub fn next_data(self, file: &File, at: u64) -> io::Result<Option<u64>> {
        let is_flushed = |time: std::time::SystemTime| time.elapsed().is_ok_and(|age| age > FLUSHED_AFTER);
        if self.spares_changed && !is_flushed(file.metadata()?.modified()?) {
            return Ok(Some(at));
        }
        match lseek64(file, at.cast_signed(), Whence::SeekData) {
            Ok(found) => Ok(Some(found.cast_unsigned())),
            Err(Errno::ENXIO) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Ranges of at most 1 MiB that have all data within `bytes`, and some holes too.
    pub fn data(self, file: &File, bytes: Range<u64>) -> impl Iterator<Item = io::Result<Range<u64>>> {
        let (mut at, mut window) = (bytes.start, WINDOW_MIN / 2);
        std::iter::from_fn(move || {
            let from = std::mem::replace(&mut at, bytes.end);
            let found = match (from < bytes.end).then(|| self.next_data(file, from))? {
                Ok(found) => found.filter(|found| *found < bytes.end)?,
                Err(error) => return Some(Err(error)),
            };
            let begin = (found - found % BLOCK).max(from);
            window = if begin == from { WINDOW_MAX.min(2 * window) } else { WINDOW_MIN };
            at = bytes.end.min(begin + window);
            Some(Ok(begin..at))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::time::SystemTime;

    use super::*;

    fn bytes_found(finder: Finder, file: &File) -> u64 {
        finder.data(file, 0..64 << 20).map(|data| data.map(|it| it.end - it.start).unwrap()).sum()
    }

    #[test]
    fn a_file_that_zfs_would_have_to_flush_is_not_searched() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"x", 40 << 20).unwrap();
        file.set_len(64 << 20).unwrap();
        let on_zfs = Finder { spares_changed: true };
        assert_eq!([Finder::default(), on_zfs].map(|it| bytes_found(it, &file)), [WINDOW_MIN, 64 << 20]);
        file.set_modified(SystemTime::now() - 2 * FLUSHED_AFTER).unwrap();
        assert_eq!(bytes_found(on_zfs, &file), WINDOW_MIN);
    }
}
