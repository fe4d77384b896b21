//! The sizes of an ext4 file system that do not follow from the size of its disk. Growth keeps the journal
//! and the density of inodes, so the files of a grown disk may not fit into a new one of the same size.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use serde::{Deserialize, Serialize};

const BLOCK_BYTES: u64 = 4096;
/// The blocks that one block of group descriptors describes.
const BLOCKS_PER_DESCRIPTOR_BLOCK: u64 = 1 << 21;
/// The superblock's offset, and the offsets of its fields (Documentation/filesystems/ext4/super.rst).
const SUPERBLOCK: u64 = 1024;
const INODES_COUNT: u64 = 0;
const FIRST_INO: u64 = 0x54;
const RESERVED_GDT_BLOCKS: u64 = 0xCE;
const JOURNAL_BYTES: u64 = 0x14C;
const PRJ_QUOTA_INUM: u64 = 0x26C;
const ORPHAN_FILE_INUM: u64 = 0x280;

/// The sizes with which a new disk gets as much room as another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Geometry {
    inodes: u32,
    journal_mib: u32,
    /// Blocks that are reserved for the descriptors of further groups.
    reserved_blocks: u32,
}

fn field(disk: &File, offset: u64) -> io::Result<u32> {
    let mut bytes = [0; 4];
    disk.read_exact_at(&mut bytes, SUPERBLOCK + offset)?;
    Ok(u32::from_le_bytes(bytes))
}

impl Geometry {
    /// Reads the geometry of a disk that only this host has written.
    pub(crate) fn of(disk: &File) -> io::Result<Self> {
        Ok(Self {
            inodes: field(disk, INODES_COUNT)?,
            journal_mib: field(disk, JOURNAL_BYTES)? >> 20,
            reserved_blocks: field(disk, RESERVED_GDT_BLOCKS)? & 0xFFFF,
        })
    }

    /// The options of `mkfs.ext4`, and the addition to its `-E`. The numbers come from another host.
    pub(super) fn options(self, size_bytes: u64) -> (Vec<String>, String) {
        let blocks = size_bytes / BLOCK_BYTES;
        let (inodes, journal) = (u64::from(self.inodes).min(blocks), self.journal_mib.clamp(4, 64));
        let mut options = vec![format!("-N{inodes}"), format!("-Jsize={journal}"), "-I256".into()];
        if self.reserved_blocks == 0 {
            options.push("-O^resize_inode".into());
            return (options, String::new());
        }
        let most = blocks + u64::from(self.reserved_blocks) * BLOCKS_PER_DESCRIPTOR_BLOCK;
        (options, format!(",resize={}", most.min(u32::MAX.into())))
    }
}

/// The number of inodes that belong to the file system itself, including the root folder.
pub(crate) fn own_inodes(disk: &File) -> io::Result<u32> {
    let has = |offset| field(disk, offset).map(|inode| u32::from(inode != 0));
    Ok(field(disk, FIRST_INO)?
        .saturating_sub(1)
        .saturating_add(has(PRJ_QUOTA_INUM)? + has(ORPHAN_FILE_INUM)?))
}
