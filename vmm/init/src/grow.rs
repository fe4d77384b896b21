//! Makes file systems as large as their disks: when they are mounted, and when the host has enlarged a disk.

use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use blixard_util::locks::ignore_poison;

use crate::devices::{self, Announcements};
use crate::{console, sys};

/// Where the superblock is on a disk, and the size of the part that is read, in bytes.
const SUPERBLOCK: u64 = 1024;
const SUPERBLOCK_BYTES: usize = 512;
/// How long to wait for the next announcement of a device. Afterwards the disks are only checked again.
const WAIT: Duration = Duration::from_secs(24 * 3600);

/// A mounted ext4 file system and its disk.
pub struct Growing {
    top: File,
    disk: PathBuf,
    /// Size of the disk at the last attempt to resize the file system; 0 if there was none.
    checked_bytes: Cell<u64>,
}

impl Growing {
    /// The file system with this top folder on this disk, a device node.
    pub fn new(top: File, disk: PathBuf, checked_bytes: u64) -> Self {
        Self { top, disk, checked_bytes: Cell::new(checked_bytes) }
    }

    fn fill_disk(&self, bytes: u64) -> io::Result<()> {
        // Two threads follow a disk that is getting full, and ext4 refuses a second resize at a time.
        static RESIZING: Mutex<()> = Mutex::new(());
        let _alone = ignore_poison(RESIZING.lock());
        let mut superblock = [0; SUPERBLOCK_BYTES];
        File::open(&self.disk)?.read_exact_at(&mut superblock, SUPERBLOCK)?;
        let (count, size) = blocks(&superblock).ok_or(io::ErrorKind::InvalidData)?;
        let possible = bytes / size;
        if possible > count { sys::resize_ext4(self.top.as_fd(), possible) } else { Ok(()) }
    }

    /// Whether the size of the disk has changed since the last [`Self::grow`].
    pub fn has_new_size(&self) -> bool {
        devices::size(Path::new("/sys"), &self.disk).is_some_and(|bytes| bytes != self.checked_bytes.get())
    }

    /// Lets the file system use the whole disk, if the disk has grown. A failure is only reported: the file
    /// system works with its old size. Returns the size of the disk if this call has succeeded.
    pub fn grow(&self) -> Option<u64> {
        let bytes = devices::size(Path::new("/sys"), &self.disk)?;
        if self.checked_bytes.replace(bytes) == bytes {
            return None;
        }
        if let Err(error) = self.fill_disk(bytes) {
            console::line(&format!("cannot enlarge the file system on {}: {error}", self.disk.display()));
            return None;
        }
        Some(bytes)
    }
}

/// Number and size in bytes of the blocks of an ext4 file system (Linux
/// `Documentation/filesystems/ext4/super.rst`).
fn blocks(superblock: &[u8]) -> Option<(u64, u64)> {
    const HAS_64_BITS: u32 = 0x80;
    let word = |at: usize| Some(u32::from_le_bytes(*superblock.get(at..)?.first_chunk()?));
    let magic = u16::from_le_bytes(*superblock.get(0x38..)?.first_chunk()?);
    let high = if word(0x60)? & HAS_64_BITS == 0 { 0 } else { word(0x150)? };
    let size = 1024_u64.checked_shl(word(0x18)?).filter(|size| (1024..=65_536).contains(size))?;
    (magic == 0xEF53).then_some((u64::from(high) << 32 | u64::from(word(0x4)?), size))
}

/// Starts a thread that enlarges these file systems whenever the host enlarges their disks.
///
/// # Errors
/// The thread cannot be started.
pub fn follow(disks: Vec<Growing>, announcements: Announcements) -> io::Result<()> {
    let follow = move || {
        loop {
            // The kernel announces a new size like a new device.
            let _none = announcements.wait_for(WAIT, || {
                for disk in &disks {
                    disk.grow();
                }
                None::<()>
            });
        }
    };
    std::thread::Builder::new().name("disks".into()).spawn(follow).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_a_file_system_is_read_from_its_superblock() {
        let mut superblock = vec![0; SUPERBLOCK_BYTES];
        assert_eq!(blocks(&superblock), None);
        // As `mkfs.ext4 -b 4096` writes it for 64 MiB, and then for more blocks than fit into 32 bits.
        superblock[0x4..0x8].copy_from_slice(&16_384_u32.to_le_bytes());
        superblock[0x18] = 2;
        superblock[0x38..0x3a].copy_from_slice(&[0x53, 0xEF]);
        superblock[0x150] = 1;
        assert_eq!(blocks(&superblock), Some((16_384, 4096)));
        superblock[0x60] = 0xC2;
        assert_eq!(blocks(&superblock), Some(((1 << 32) + 16_384, 4096)));
        superblock[0x18] = 60;
        assert_eq!(blocks(&superblock), None);
        assert_eq!(blocks(&superblock[..100]), None);
    }
}
