//! The copy of a disk that is a file, made in steps so short that a guest can go on writing to it.
//!
//! A file system locks both files while it shares their extents. It first writes their dirty pages, and then
//! works extent by extent. So this writes the pages before, and the caller keeps each range small.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, FsType, fstatfs};

use super::DiskError;
use crate::copy::{leave_blocks_of_root, reflink};
use crate::holes::{Finder, ZFS};

/// Blocks of zeros of this size become holes. Over older data only larger ones do, because a hole costs more
/// time than a write there.
const BLOCK: usize = 4096;
const BLOCK_OVER_DATA: usize = 64 << 10;
/// Few pages are dirty if their writes are started within the first time, and many if it takes the second.
const FEW_PAGES_TIME: Duration = Duration::from_millis(5);
const MANY_PAGES_TIME: Duration = Duration::from_millis(30);
/// How often to start them for a guest that writes as fast as its drive.
const WRITEBACKS_MAX: usize = 8;
/// The parts in which the dirty pages of a disk are written. Each costs a system call, even if it is clean.
const PART_BYTES_MIN: u64 = 8 << 20;
const PARTS_MAX: u64 = 4096;

/// A disk and its copy, which has holes wherever nothing was copied.
#[derive(Debug)]
pub struct FileCopy {
    from: File,
    to: File,
    size_bytes: u64,
    shares: bool,
    file_system: FsType,
    finder: Finder,
    buffer: Vec<u8>,
    /// The folder that lacks room if a write fails for that reason.
    place: PathBuf,
}

impl FileCopy {
    /// Begins a copy in the empty file `to`. With `shares` the file system can share extents.
    pub(super) fn new(from: File, to: File, shares: bool, place: PathBuf) -> Result<Self, DiskError> {
        let file_system = fstatfs(&from).map_err(|errno| not_copied(errno.into()))?.filesystem_type();
        let (finder, buffer) = (Finder::default(), vec![]);
        let mut copy = Self { from, to, size_bytes: 0, shares, file_system, finder, buffer, place };
        copy.follow_size().map(|_| copy)
    }

    /// Notes that a guest writes to the disk.
    pub(crate) fn beside_guest(self) -> Self {
        Self { finder: Finder::beside_guest(&self.from), ..self }
    }

    /// Whether the copy takes no space, because it shares the extents of the disk.
    pub(crate) fn shares(&self) -> bool {
        self.shares
    }

    /// Gives the copy the present size of the disk, and returns that in bytes.
    pub(crate) fn follow_size(&mut self) -> Result<u64, DiskError> {
        let size_bytes = self.from.metadata().map_err(not_copied)?.len();
        if size_bytes != self.size_bytes {
            self.to.set_len(size_bytes).map_err(|error| self.wrong(error))?;
            self.size_bytes = size_bytes;
        }
        Ok(size_bytes)
    }

    /// About how many bytes a copy of these ranges takes.
    pub(crate) fn needed_bytes(&self, ranges: impl Iterator<Item = Range<u64>>) -> Result<u64, DiskError> {
        if self.shares {
            return Ok(0);
        }
        let data = ranges.flat_map(|bytes| self.finder.data(&self.from, bytes));
        let bytes = data.map(|data| data.map(|it| it.end - it.start)).sum::<io::Result<u64>>();
        // The kernel counts in units of 512 bytes, whatever the block size.
        let used = self.from.metadata().map_err(not_copied)?.blocks().saturating_mul(512);
        Ok(bytes.map_err(not_copied)?.min(used))
    }

    /// The first offset from `at` on that may have data, or else the size of the disk.
    pub(crate) fn next_data(&self, at: u64) -> Result<u64, DiskError> {
        Ok(self.finder.next_data(&self.from, at).map_err(not_copied)?.unwrap_or(self.size_bytes))
    }

    /// Starts to write all dirty pages, so that the following steps do not wait for them one by one. If they
    /// are many, this flushes them. A step would otherwise wait with the disk locked: behind them, or for a
    /// write to the journal, which first empties the cache of the drive.
    pub(crate) fn start_writeback(&self) -> Result<(), DiskError> {
        for _ in (0..WRITEBACKS_MAX).filter(|_| self.shares) {
            let begin = Instant::now();
            self.write_back_in_parts().map_err(not_copied)?;
            if begin.elapsed() < MANY_PAGES_TIME {
                break;
            }
            self.from.sync_data().map_err(not_copied)?;
        }
        Ok(())
    }

    /// Lets the drive store each part that has many dirty pages before the next. A guest's write can wait
    /// for the journal, and that waits for everything in the cache of the drive.
    fn write_back_in_parts(&self) -> io::Result<()> {
        let length = PART_BYTES_MIN.max(self.size_bytes / PARTS_MAX);
        for part in (0..self.size_bytes.div_ceil(length)).map(|it| it * length..(it + 1) * length) {
            let begin = Instant::now();
            self.write_back(part.clone(), false)?;
            if begin.elapsed() > FEW_PAGES_TIME {
                self.write_back(part, true)?;
                // This empties the cache of the drive. A flush of the disk would take all its pages.
                self.to.sync_data()?;
            }
        }
        Ok(())
    }

    /// Shares all extents at once, and returns whether that has worked. A file system that can share extents
    /// may still refuse those of one file.
    pub(crate) fn share_all(&self) -> bool {
        self.shares && reflink(&self.from, &self.to)
    }

    /// Copies a range for the first time. Returns how many bytes it had to write.
    pub(crate) fn copy_new(&mut self, bytes: Range<u64>) -> Result<u64, DiskError> {
        let copied = if self.shares { self.share(bytes) } else { self.write(bytes, true) };
        copied.map_err(|error| self.wrong(error))
    }

    /// Copies a range to which the guest has just written. Returns how many bytes it had to write.
    pub(crate) fn copy_again(&mut self, bytes: Range<u64>) -> Result<u64, DiskError> {
        // ZFS shares a block only after it has flushed its whole pool.
        let shares = self.shares && self.file_system != ZFS;
        let copied = if shares { self.share(bytes) } else { self.write(bytes, false) };
        copied.map_err(|error| self.wrong(error))
    }

    fn wrong(&self, error: io::Error) -> DiskError {
        not_copied(error).or_no_space(self.size_bytes, &self.place)
    }

    /// Writes the dirty pages of a range of the disk, without its lock. `0..0` is the whole disk.
    fn write_back(&self, bytes: Range<u64>, must_wait: bool) -> io::Result<()> {
        let waits = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
        let flags = libc::SYNC_FILE_RANGE_WRITE | if must_wait { waits } else { 0 };
        let (at, length) = (bytes.start.cast_signed(), (bytes.end - bytes.start).cast_signed());
        // SAFETY: the call takes only numbers.
        Errno::result(unsafe { libc::sync_file_range(self.from.as_raw_fd(), at, length, flags) })?;
        Ok(())
    }

    fn share(&mut self, bytes: Range<u64>) -> io::Result<u64> {
        self.write_back(bytes.clone(), true)?;
        // With its lock held, Btrfs also starts to write the pages outside of the range.
        for _ in (0..WRITEBACKS_MAX).filter(|_| self.file_system == BTRFS_SUPER_MAGIC) {
            let begin = Instant::now();
            self.write_back(0..0, false)?;
            if begin.elapsed() < FEW_PAGES_TIME {
                break;
            }
        }
        let range = libc::file_clone_range {
            src_fd: self.from.as_raw_fd().into(),
            src_offset: bytes.start,
            src_length: bytes.end - bytes.start,
            dest_offset: bytes.start,
        };
        // SAFETY: the kernel reads one `file_clone_range`, which outlives the call.
        match Errno::result(unsafe { libc::ioctl(self.to.as_raw_fd(), libc::FICLONERANGE, &raw const range) })
        {
            Ok(_) => Ok(0),
            // ZFS refuses blocks that it has not flushed, possibly after it has shared others.
            Err(Errno::EAGAIN | Errno::EINVAL | Errno::EXDEV | Errno::EOPNOTSUPP) => self.write(bytes, false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Reads and writes a range. With `is_blank` the copy has a hole there.
    fn write(&mut self, bytes: Range<u64>, is_blank: bool) -> io::Result<u64> {
        let (mut buffer, mut written) = (std::mem::take(&mut self.buffer), 0);
        let mut zeros_from = bytes.start;
        let clear = |zeros: Range<u64>| if is_blank { Ok(()) } else { self.clear(zeros) };
        let block = if is_blank { BLOCK } else { BLOCK_OVER_DATA };
        for data in self.finder.data(&self.from, bytes.clone()) {
            let Range { start, end } = data?;
            let length = usize::try_from(end - start).map_err(io::Error::other)?;
            if buffer.len() < length {
                buffer = vec![0; length];
            }
            let read = buffer.get_mut(..length).unwrap_or_default();
            self.from.read_exact_at(read, start)?;
            let (zeros, mut at) = (read.chunks(block).map(is_zero).collect::<Vec<_>>(), 0);
            for run in zeros.chunk_by(|one, next| one == next) {
                let part = read.get(at..length.min(at + run.len() * block)).unwrap_or_default();
                if run.first() == Some(&false) {
                    let offset = start + at as u64;
                    clear(zeros_from..offset)?;
                    leave_blocks_of_root(&self.to, part.len())?;
                    self.to.write_all_at(part, offset)?;
                    (zeros_from, written) = (offset + part.len() as u64, written + part.len() as u64);
                }
                at += part.len();
            }
        }
        clear(zeros_from..bytes.end)?;
        self.buffer = buffer;
        Ok(written)
    }

    /// Makes a range of the copy read as zeros.
    fn clear(&self, bytes: Range<u64>) -> io::Result<()> {
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        for data in self.finder.data(&self.to, bytes) {
            let Range { start, end } = data?;
            match fallocate(&self.to, hole, start.cast_signed(), (end - start).cast_signed()) {
                // This file system cannot punch holes.
                Err(Errno::EOPNOTSUPP) => {
                    let length = usize::try_from(end - start).map_err(io::Error::other)?;
                    self.to.write_all_at(&vec![0; length], start)?;
                }
                punched => punched?,
            }
        }
        Ok(())
    }
}

fn not_copied(source: io::Error) -> DiskError {
    DiskError::Io { operation: "copy", source }
}

fn is_zero(bytes: &[u8]) -> bool {
    // The `memcmp` of musl compares single bytes.
    let (words, rest) = bytes.as_chunks::<16>();
    words.iter().all(|word| u128::from_ne_bytes(*word) == 0) && rest.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_range_that_is_copied_again_loses_its_older_data_also_if_it_cannot_be_shared() {
        for shares in [false, true] {
            let [from, to] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
            let disk = from.as_file();
            disk.write_all_at(&[1; 300_000], 5000).unwrap();
            disk.write_all_at(b"outside", 3 << 20).unwrap();
            let files = [&from, &to].map(|file| file.as_file().try_clone().unwrap());
            let [original, copied] = files;
            let mut copy = FileCopy::new(original, copied, shares, PathBuf::new()).unwrap();
            let is_equal = || fs::read(&to).unwrap()[..2 << 20] == fs::read(&from).unwrap()[..2 << 20];
            copy.copy_new(0..2 << 20).unwrap();
            assert!(is_equal());

            let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            fallocate(disk, hole, 0, 100_000).unwrap();
            disk.write_all_at(&[0; 200_000], 150_000).unwrap();
            disk.write_all_at(b"new", 1 << 20).unwrap();
            copy.copy_again(0..2 << 20).unwrap();
            assert!(is_equal());
            assert!(is_zero(&fs::read(&to).unwrap()[2 << 20..]));
            assert!(to.as_file().metadata().unwrap().blocks() * 512 < 400_000, "holes stay holes");
        }
    }
}
