//! The descriptors of the agent as disks.

use std::io;
use std::os::fd::OwnedFd;

use blixard_standby::BLOCK;
use nix::errno::Errno;
use nix::sys::statvfs::fstatvfs;
use nix::unistd::{Whence, lseek};

use crate::disk::Disk;

/// A journal leaves this many bytes free, for the VMs and the records of its host.
const RESERVE_BYTES: u64 = 64 << 20;

/// A disk, a copy or a journal.
pub(super) struct Opened {
    disk: Disk,
    /// Nobody will read it, so it leaves the page cache when it is flushed.
    is_copy: bool,
}

impl Opened {
    pub fn new(file: OwnedFd) -> io::Result<Self> {
        Ok(Self { disk: Disk::new(file.into())?, is_copy: false })
    }

    pub fn copy(file: OwnedFd) -> io::Result<Self> {
        Ok(Self { is_copy: true, ..Self::new(file)? })
    }

    fn is_direct(&self) -> bool {
        self.disk.alignment() > 1
    }
}

/// Calls `work` with memory that fits `O_DIRECT`.
fn aligned(length: usize, work: impl FnOnce(&mut [u8]) -> io::Result<()>) -> io::Result<()> {
    let mut bytes = vec![0; length + BLOCK];
    let address = bytes.as_ptr().addr();
    work(bytes.split_at_mut(address.next_multiple_of(BLOCK) - address).1.split_at_mut(length).0)
}

impl blixard_standby::Disk for Opened {
    fn size(&self) -> io::Result<u64> {
        self.disk.size()
    }

    fn read(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        if !self.is_direct() {
            return self.disk.read(into, offset);
        }
        aligned(into.len(), |bytes| self.disk.read(bytes, offset).map(|()| into.copy_from_slice(bytes)))
    }

    fn write(&self, from: &[u8], offset: u64) -> io::Result<()> {
        if !self.is_direct() {
            return self.disk.write(from, offset);
        }
        aligned(from.len(), |bytes| {
            bytes.copy_from_slice(from);
            self.disk.write(bytes, offset)
        })
    }

    fn clear(&self, offset: u64, length: u64) -> io::Result<()> {
        self.disk.punch((offset, length))
    }

    fn flush(&self) -> io::Result<()> {
        // Also after a failure: the cache then has data that the disk lacks, and that a comparison would see.
        let flushed = self.disk.flush();
        if self.is_copy {
            self.disk.evict((0, 0));
        }
        flushed
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.disk.resize(size)
    }

    fn data_from(&self, from: u64) -> io::Result<Option<u64>> {
        if !self.disk.finds_data_quickly() {
            return Ok(Some(from));
        }
        match lseek(self.disk.file(), from.cast_signed(), Whence::SeekData) {
            Ok(found) => Ok(Some(found.cast_unsigned())),
            Err(Errno::ENXIO) => Ok(None),
            // A block device.
            Err(Errno::EINVAL) => Ok(Some(from)),
            Err(error) => Err(error.into()),
        }
    }

    fn room(&self) -> io::Result<u64> {
        let found = fstatvfs(self.disk.file())?;
        Ok(found.blocks_available().saturating_mul(found.fragment_size()).saturating_sub(RESERVE_BYTES))
    }
}
