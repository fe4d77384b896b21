//! The storage behind a disk: a regular file or a block device, given as an open descriptor.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};

use crate::ioctl;

/// Bytes of a sector: the unit of all addresses (virtio 1.3 section 5.2.4).
pub const SECTOR: u64 = 512;

// include/uapi/linux/fs.h: _IOR(0x12, 114, size_t), _IO(0x12, 104), _IO(0x12, 119).
const BLKGETSIZE64: libc::Ioctl = ioctl::number(0x8008_1272);
const BLKSSZGET: libc::Ioctl = ioctl::number(0x1268);
const BLKDISCARD: libc::Ioctl = ioctl::number(0x1277);

/// Why a descriptor cannot be the backing of a disk.
#[derive(Debug, thiserror::Error)]
pub enum BackingError {
    /// Its type, size or flags cannot be read.
    #[error("cannot determine {0}")]
    Ask(&'static str, #[source] io::Error),
    /// For example a directory, a socket or a terminal.
    #[error("it is neither a regular file nor a block device")]
    Kind,
    /// It has no bytes.
    #[error("it is empty")]
    Empty,
    /// Not a whole number of sectors.
    #[error("its size of {0} bytes is not a multiple of {SECTOR}")]
    Partial(u64),
    /// More bytes than a file offset can address.
    #[error("its size of {0} bytes is over 2^63 - 1")]
    TooLarge(u64),
    /// The descriptor cannot be read.
    #[error("it is not open for reading")]
    NotReadable,
    /// The disk is writable, but the descriptor is not.
    #[error("it is not open for writing, and the disk is not read-only")]
    NotWritable,
    /// `O_APPEND`: all writes would go to the end of the file, whatever their offset.
    #[error("it is open for appending")]
    Append,
}

/// An open backing and what it can do.
#[derive(Debug)]
pub struct Backing {
    file: File,
    /// Size in bytes, a multiple of [`SECTOR`].
    size: u64,
    block_size: u32,
    is_device: bool,
    can_discard: bool,
    is_cached: bool,
    is_direct: bool,
}

impl Backing {
    /// Uses `fd` as backing. Probes whether a writable backing can discard, which changes no stored data.
    ///
    /// # Errors
    /// Why it cannot be used.
    pub fn new(fd: OwnedFd, read_only: bool) -> Result<Self, BackingError> {
        let file = File::from(fd);
        let metadata = file.metadata().map_err(|e| BackingError::Ask("its type", e))?;
        let is_device = metadata.file_type().is_block_device();
        if !is_device && !metadata.file_type().is_file() {
            return Err(BackingError::Kind);
        }
        let flags = check_flags(&file, read_only)?;
        let is_cached = flags & (libc::O_DIRECT | libc::O_DSYNC) == 0;
        let is_direct = flags & libc::O_DIRECT != 0;
        let (size, block_size) = measure(&file, is_device)?;
        let mut backing =
            Self { file, size, block_size, is_device, can_discard: false, is_cached, is_direct };
        backing.can_discard = !read_only && backing.probe_discard();
        Ok(backing)
    }

    /// Reads the size again, for example after a resize.
    ///
    /// # Errors
    /// The new size cannot be read or used; the old one stays in effect.
    pub fn refresh(&mut self) -> Result<(), BackingError> {
        (self.size, _) = measure(&self.file, self.is_device)?;
        Ok(())
    }

    /// The descriptor.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Size in sectors.
    pub fn sectors(&self) -> u64 {
        self.size / SECTOR
    }

    /// Logical block size in bytes.
    pub fn block_size(&self) -> u32 {
        self.block_size
    }

    /// The whole blocks in a range of bytes. If it has none, the result is empty but still within it.
    pub fn whole_blocks(&self, offset: u64, length: u64) -> Range<u64> {
        let (block, end) = (u64::from(self.block_size), offset + length);
        let start = offset.next_multiple_of(block).min(end);
        start..(end - end % block).max(start)
    }

    /// Whether a range of bytes begins or ends within a block.
    pub fn splits_blocks(&self, offset: u64, length: u64) -> bool {
        !(offset | length).is_multiple_of(self.block_size.into())
    }

    /// Whether reads and writes go through the host's page cache. Otherwise they wait for the storage.
    pub fn is_cached(&self) -> bool {
        self.is_cached
    }

    /// Whether it is opened with `O_DIRECT`.
    pub fn is_direct(&self) -> bool {
        self.is_direct
    }

    /// Whether a write that failed with this error must wait for room.
    pub fn write_must_wait(&self, error: &io::Error) -> bool {
        must_wait(error, self.is_device && self.is_direct)
    }

    /// Whether a flush that failed with this error must wait for room.
    pub fn flush_must_wait(&self, error: &io::Error) -> bool {
        can_repeat_flush(error, self.is_device && self.is_direct)
    }

    /// Whether [`Self::discard`] is supported.
    pub fn can_discard(&self) -> bool {
        self.can_discard
    }

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// The system call failed.
    pub fn flush(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Frees the space of the whole blocks in a range of bytes. Their content is lost.
    ///
    /// # Errors
    /// The system call failed.
    pub fn discard(&self, offset: u64, length: u64) -> io::Result<()> {
        let Range { start, end } = self.whole_blocks(offset, length);
        match end - start {
            0 => Ok(()),
            length if self.is_device => self.discard_device(start, length),
            length => self.punch(start, length),
        }
    }

    /// Makes a range of whole blocks read as zeroes. With `unmap` its space may be freed.
    ///
    /// # Errors
    /// The system call failed.
    pub fn write_zeroes(&self, offset: u64, length: u64, unmap: bool) -> io::Result<()> {
        let mut result = Err(io::ErrorKind::Unsupported.into());
        if unmap {
            result = self.punch(offset, length);
        }
        if is_unsupported(&result) {
            result = self.allocate(libc::FALLOC_FL_ZERO_RANGE, offset, length);
        }
        if is_unsupported(&result) {
            result = self.write_plain_zeroes(offset, length);
        }
        result
    }

    // If this were inlined, each VM with a disk would keep the 16 KiB of stack.
    #[inline(never)]
    fn write_plain_zeroes(&self, offset: u64, length: u64) -> io::Result<()> {
        let zeroes = [0; 16 << 10];
        let (mut at, end) = (offset, offset.saturating_add(length));
        while at < end {
            let part = usize::try_from(end - at).unwrap_or(usize::MAX).min(zeroes.len());
            self.file.write_all_at(zeroes.get(..part).unwrap_or_default(), at)?;
            at += part as u64;
        }
        Ok(())
    }

    fn punch(&self, offset: u64, length: u64) -> io::Result<()> {
        self.allocate(libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE, offset, length)
    }

    fn allocate(&self, mode: libc::c_int, offset: u64, length: u64) -> io::Result<()> {
        let (Ok(offset), Ok(length)) = (i64::try_from(offset), i64::try_from(length)) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        // SAFETY: the call takes numbers only.
        let result = unsafe { libc::fallocate(self.file.as_raw_fd(), mode, offset, length) };
        answer(result)
    }

    fn discard_device(&self, offset: u64, length: u64) -> io::Result<()> {
        let range = [offset, length];
        // SAFETY: BLKDISCARD reads two u64 from `range`, which lives until the call returns.
        let result = unsafe { libc::ioctl(self.file.as_raw_fd(), BLKDISCARD, range.as_ptr()) };
        answer(result)
    }

    fn probe_discard(&self) -> bool {
        let result = if self.is_device {
            // The kernel checks whether the device can discard before it checks the offset. So EINVAL for
            // this misaligned offset means that it can.
            self.discard_device(1, SECTOR)
        } else {
            // A hole beyond the end of the file changes no data.
            self.punch(self.size, SECTOR)
        };
        match result {
            Ok(()) => true,
            Err(error) => self.is_device && error.kind() == io::ErrorKind::InvalidInput,
        }
    }
}

/// Whether the error can mean that the storage is full. A thin pool without free metadata fails writes with
/// `EIO` (Linux `drivers/md/dm-thin.c`), which cannot be told from a broken disk. The guest still has the
/// data, so waiting is safe in both cases.
fn must_wait(error: &io::Error, is_direct_device: bool) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || (is_direct_device && error.raw_os_error() == Some(libc::EIO))
}

/// Whether a flush has failed without losing data. The page cache drops what it could not write. `EIO` can
/// mean that a thin pool has failed to commit and has rolled back its newest mappings. The next flush then
/// finds nothing to commit and succeeds (`__write_changed_details` in Linux `drivers/md/dm-thin-metadata.c`).
fn can_repeat_flush(error: &io::Error, is_direct_device: bool) -> bool {
    is_direct_device && error.kind() == io::ErrorKind::StorageFull
}

fn is_unsupported(result: &io::Result<()>) -> bool {
    matches!(result, Err(e) if e.kind() == io::ErrorKind::Unsupported || e.raw_os_error() == Some(libc::ENOSYS))
}

fn answer(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn check_flags(file: &File, read_only: bool) -> Result<libc::c_int, BackingError> {
    // SAFETY: F_GETFL takes no argument.
    let flags = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) };
    answer(flags.min(0)).map_err(|e| BackingError::Ask("its open flags", e))?;
    let mode = flags & libc::O_ACCMODE;
    if mode == libc::O_WRONLY || flags & libc::O_PATH != 0 {
        return Err(BackingError::NotReadable);
    }
    if !read_only && mode != libc::O_RDWR {
        return Err(BackingError::NotWritable);
    }
    if !read_only && flags & libc::O_APPEND != 0 {
        return Err(BackingError::Append);
    }
    Ok(flags)
}

/// Size and logical block size in bytes.
fn measure(file: &File, is_device: bool) -> Result<(u64, u32), BackingError> {
    let (size, block_size) = if is_device {
        device_size(file)?
    } else {
        (file.metadata().map_err(|e| BackingError::Ask("its size", e))?.size(), 512)
    };
    if size == 0 {
        return Err(BackingError::Empty);
    }
    if !size.is_multiple_of(SECTOR) {
        return Err(BackingError::Partial(size));
    }
    if i64::try_from(size).is_err() {
        return Err(BackingError::TooLarge(size));
    }
    Ok((size, block_size))
}

fn device_size(file: &File) -> Result<(u64, u32), BackingError> {
    let mut size = 0u64;
    // SAFETY: BLKGETSIZE64 writes one u64, to `size`.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), BLKGETSIZE64, &raw mut size) };
    answer(result).map_err(|e| BackingError::Ask("its size", e))?;
    let mut block_size: libc::c_int = 0;
    // SAFETY: BLKSSZGET writes one int, to `block_size`.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), BLKSSZGET, &raw mut block_size) };
    answer(result).map_err(|e| BackingError::Ask("its block size", e))?;
    Ok((size, u32::try_from(block_size).unwrap_or(0).max(512)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_io_error_waits_for_room_only_on_a_device_without_page_cache() {
        let waits =
            |errno| [false, true].map(|direct| must_wait(&io::Error::from_raw_os_error(errno), direct));
        assert_eq!([libc::ENOSPC, libc::EDQUOT].map(waits), [[true, true]; 2]);
        assert_eq!(waits(libc::EIO), [false, true]);
        assert_eq!([libc::EINVAL, libc::EPERM].map(waits), [[false, false]; 2]);
    }

    #[test]
    fn a_flush_that_may_have_lost_data_is_not_repeated() {
        let repeats = |errno| can_repeat_flush(&io::Error::from_raw_os_error(errno), true);
        assert_eq!([libc::ENOSPC, libc::EIO].map(repeats), [true, false]);
    }

    #[test]
    fn a_failed_flush_of_a_file_is_not_repeated() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(SECTOR).unwrap();
        let backing = Backing::new(file.into(), false).unwrap();
        let full = io::Error::from_raw_os_error(libc::ENOSPC);
        assert!(backing.write_must_wait(&full) && !backing.flush_must_wait(&full));
    }
}
