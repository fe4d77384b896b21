//! Encodes the structures of ext4 (Linux `Documentation/filesystems/ext4/`). All numbers are little-endian.

use super::BLOCK_BYTES;
use crate::erofs::encode::{self as erofs, FileKind};
use crate::parts::DataParts;
use crate::tar::Meta;

/// Block size in bytes.
pub const BLOCK: usize = 4096;
/// Size of an inode in bytes.
pub const INODE: usize = 256;
/// Inodes in one block.
pub const INODES_PER_BLOCK: u64 = 16;
/// Number of the root's inode.
pub const ROOT: u32 = 2;
/// Number of the first inode that is not reserved.
pub const FIRST: u32 = 11;
/// Size of a group descriptor in bytes.
pub const DESCRIPTOR: u64 = 32;
/// Largest number of blocks, and of inodes, in a group: a bitmap has one block.
pub const GROUP_MAX: u64 = 32_768;
/// Where the attributes in an inode begin.
pub const OWN_ATTRIBUTES: usize = 160;
/// Longest target of a symbolic link that is in the inode itself.
pub const SHORT_TARGET: u64 = 59;
/// Most names of a file that an inode can count.
const LINKS_MAX: u32 = 65_000;
/// Most blocks of one extent.
const EXTENT_MAX: u64 = 32_768;
/// Most extents in an inode, and in a block.
const EXTENTS_IN_INODE: usize = 4;
const EXTENTS_IN_BLOCK: usize = 340;

/// Size of the file system.
pub struct Size {
    /// Number of blocks.
    pub blocks: u64,
    /// Number of inodes.
    pub inodes: u64,
    /// Number of inodes that are in use.
    pub used_inodes: u64,
    /// Blocks of a group.
    pub group_blocks: u64,
    /// Inodes of a group.
    pub group_inodes: u64,
}

/// Writes numbers at fixed places of a structure.
struct Fields(Vec<u8>);

impl Fields {
    fn put(&mut self, at: usize, bytes: &[u8]) {
        if let Some(field) = self.0.get_mut(at..at + bytes.len()) {
            field.copy_from_slice(bytes);
        }
    }

    fn u16(&mut self, at: usize, number: impl TryInto<u16>) {
        self.put(at, &number.try_into().unwrap_or(u16::MAX).to_le_bytes());
    }

    fn u32(&mut self, at: usize, number: impl TryInto<u32>) {
        self.put(at, &number.try_into().unwrap_or(u32::MAX).to_le_bytes());
    }
}

/// Encodes the superblock. The file system is full and clean, and has no journal and no copies of the
/// superblock.
pub fn superblock(size: &Size) -> Vec<u8> {
    let mut fields = Fields(vec![0; 1024]);
    fields.u32(0x0, size.inodes);
    fields.u32(0x4, size.blocks);
    fields.u32(0x10, size.inodes - size.used_inodes);
    // Blocks and clusters of 4 KiB.
    fields.u32(0x18, 2_u32);
    fields.u32(0x1c, 2_u32);
    fields.u32(0x20, size.group_blocks);
    fields.u32(0x24, size.group_blocks);
    fields.u32(0x28, size.group_inodes);
    // No check after a number of mounts.
    fields.u16(0x36, u16::MAX);
    fields.u16(0x38, 0xef53_u16);
    // Clean; errors are ignored.
    fields.u16(0x3a, 1_u16);
    fields.u16(0x3c, 1_u16);
    // The revision that has features.
    fields.u32(0x4c, 1_u32);
    fields.u32(0x54, FIRST);
    fields.u16(0x58, INODE);
    // ext_attr, sparse_super2
    fields.u32(0x5c, 0x208_u32);
    // filetype, extents, flex_bg
    fields.u32(0x60, 0x242_u32);
    // large_file, dir_nlink, extra_isize
    fields.u32(0x64, 0x62_u32);
    // The same files must give the same bytes, so the identity is fixed.
    fields.put(0x68, b"blixard image 01");
    fields.u16(0x15c, 32_u16);
    fields.u16(0x15e, 32_u16);
    fields.put(0x174, &[4]);
    fields.0
}

/// A group of blocks and inodes.
pub struct Group {
    /// Block with the bitmap of its blocks.
    pub block_bitmap: u64,
    /// Block with the bitmap of its inodes.
    pub inode_bitmap: u64,
    /// First block of its inodes.
    pub inode_table: u64,
    /// Number of free inodes.
    pub free_inodes: u64,
    /// Number of directories.
    pub directories: u32,
}

/// Encodes the descriptor of a group.
pub fn descriptor(group: &Group) -> Vec<u8> {
    let mut fields = Fields(vec![0; 32]);
    fields.u32(0x0, group.block_bitmap);
    fields.u32(0x4, group.inode_bitmap);
    fields.u32(0x8, group.inode_table);
    fields.u16(0xe, group.free_inodes);
    fields.u16(0x10, group.directories);
    fields.0
}

/// Encodes a bitmap of a group with `count` members, of which the first `used` are in use. What follows the
/// last member counts as used.
pub fn bitmap(used: u64, count: u64) -> Vec<u8> {
    let is_set = |bit: u64| bit < used || bit >= count;
    let byte = |at: u64| (0..8).fold(0, |byte, bit| byte | u8::from(is_set(at * 8 + bit)) << bit);
    (0..GROUP_MAX / 8).map(byte).collect()
}

/// Returns the number of blocks that list the extents of a file, or `None` if the file is too large.
pub fn leaves(parts: &DataParts) -> Option<u64> {
    let extents: u64 =
        parts.0.iter().map(|part| (part.end - part.start).div_ceil(EXTENT_MAX * BLOCK_BYTES)).sum();
    let leaves = if extents <= 4 { 0 } else { extents.div_ceil(340) };
    (leaves <= 4).then_some(leaves)
}

/// Encodes a node of the tree of extents with its header.
fn extent_node(entries: &[[u8; 12]], most: usize, depth: u16) -> Vec<u8> {
    let mut bytes = vec![0x0a, 0xf3];
    for number in [entries.len(), most] {
        bytes.extend(u16::try_from(number).unwrap_or(u16::MAX).to_le_bytes());
    }
    bytes.extend(depth.to_le_bytes());
    bytes.extend([0; 4]);
    bytes.extend(entries.iter().flatten());
    bytes
}

/// Returns the extents of parts that are stored one after the other from block `next` on.
fn extents(mut next: u64, parts: &DataParts) -> Vec<[u8; 12]> {
    let mut found = vec![];
    for part in &parts.0 {
        let (mut at, end) = (part.start / BLOCK_BYTES, part.end.div_ceil(BLOCK_BYTES));
        while at < end {
            let count = (end - at).min(EXTENT_MAX);
            let mut fields = Fields(vec![0; 12]);
            fields.u32(0, at);
            fields.u16(4, count);
            fields.u32(8, next);
            found.push(fields.0.try_into().unwrap_or_default());
            (at, next) = (at + count, next + count);
        }
    }
    found
}

/// Encodes the blocks that list the extents of a file, if it needs some. The data follows them.
pub fn leaf_blocks(first: u64, parts: &DataParts) -> Vec<Vec<u8>> {
    let extents = extents(first, parts);
    if extents.len() <= EXTENTS_IN_INODE {
        return vec![];
    }
    let leaf = |part: &[[u8; 12]]| {
        let mut bytes = extent_node(part, EXTENTS_IN_BLOCK, 0);
        bytes.resize(BLOCK, 0);
        bytes
    };
    extents.chunks(EXTENTS_IN_BLOCK).map(leaf).collect()
}

/// Encodes the root of a file's extents: `leaves` blocks from `first` on, then the data.
fn extent_root(first: u64, leaves: u64, parts: &DataParts) -> Vec<u8> {
    let extents = extents(first + leaves, parts);
    if leaves == 0 {
        return extent_node(&extents, EXTENTS_IN_INODE, 0);
    }
    let index = |(leaf, extent): (u64, &[u8; 12])| {
        let mut fields = Fields(vec![0; 12]);
        fields.put(0, &extent[..4]);
        fields.u32(4, first + leaf);
        fields.0.try_into().unwrap_or_default()
    };
    extent_node(
        &(0..leaves).zip(extents.iter().step_by(EXTENTS_IN_BLOCK)).map(index).collect::<Vec<_>>(),
        EXTENTS_IN_INODE,
        1,
    )
}

/// What the blocks of an inode hold.
pub enum Data<'a> {
    /// This many blocks with extents from block `first` on, then the data.
    Blocks {
        /// The first of them.
        first: u64,
        /// Number of blocks with extents.
        leaves: u64,
        /// The data.
        parts: DataParts,
    },
    /// The target of a symbolic link, in the inode itself.
    Target(&'a [u8]),
    /// The number of a device, as EROFS has it.
    Device(u32),
    /// Nothing.
    None,
}

/// Fields of an inode.
pub struct Record<'a> {
    /// The `S_IFMT` bits of its mode.
    pub kind: u16,
    /// Owner and so on.
    pub meta: &'a Meta,
    /// Number of names. A directory has one more for each directory in it.
    pub links: u32,
    /// Length of the data in bytes.
    pub size: u64,
    /// The data.
    pub data: Data<'a>,
    /// Block with its attributes, or 0.
    pub attribute_block: u64,
    /// The attributes that fit into the inode.
    pub own_attributes: &'a [u8],
}

/// Encodes an inode.
pub fn inode(record: &Record<'_>) -> Vec<u8> {
    let meta = record.meta;
    let mut fields = Fields(vec![0; INODE]);
    fields.u16(0x0, record.kind | meta.mode);
    // The halves of a number are far apart.
    fields.u16(0x2, meta.uid & 0xffff);
    fields.u16(0x78, meta.uid >> 16);
    fields.u16(0x18, meta.gid & 0xffff);
    fields.u16(0x7a, meta.gid >> 16);
    fields.u32(0x4, record.size & 0xffff_ffff);
    fields.u32(0x6c, record.size >> 32);
    let (seconds, extra) = time(meta.mtime, meta.mtime_nanos);
    for (at, extra_at) in [(0x8, 0x8c), (0xc, 0x84), (0x10, 0x88)] {
        fields.put(at, &seconds);
        fields.put(extra_at, &extra);
    }
    // A directory with more links has the number 1 (`dir_nlink`).
    let is_directory = record.kind == erofs::DIRECTORY.0;
    let most = if is_directory { 1 } else { LINKS_MAX };
    fields.u16(0x1a, if record.links > LINKS_MAX { most } else { record.links });
    let mut blocks = u64::from(record.attribute_block > 0);
    match &record.data {
        Data::Blocks { first, leaves, parts } => {
            blocks += leaves + parts.bytes().div_ceil(BLOCK_BYTES);
            // The data is described by extents.
            fields.u32(0x20, 0x8_0000_u32);
            fields.put(0x28, &extent_root(*first, *leaves, parts));
        }
        Data::Target(target) => fields.put(0x28, target),
        Data::Device(number) => {
            let (major, minor) = erofs::device_parts(*number);
            // Small numbers have the old form.
            if major < 256 && minor < 256 {
                fields.u32(0x28, major << 8 | minor);
            } else {
                fields.u32(0x2c, *number);
            }
        }
        Data::None => {}
    }
    // Counted in sectors of 512 bytes.
    fields.u32(0x1c, blocks * 8);
    fields.u32(0x68, record.attribute_block);
    // Length of the fields from 0x80 on.
    fields.u16(0x80, 32_u16);
    fields.put(OWN_ATTRIBUTES, record.own_attributes);
    fields.0
}

/// Encodes a time: its low 32 bits, and two more bits with the nanoseconds.
fn time(seconds: i64, nanos: u32) -> ([u8; 4], [u8; 4]) {
    let seconds = seconds.clamp(i64::from(i32::MIN), i64::from(i32::MAX) + 3 * (1 << 32));
    let low = seconds.to_le_bytes();
    let low = [low[0], low[1], low[2], low[3]];
    let epoch = (seconds - i64::from(i32::from_le_bytes(low))) >> 32;
    let extra = nanos << 2 | u32::try_from(epoch & 3).unwrap_or(0);
    (low, extra.to_le_bytes())
}

/// Length of a directory entry.
fn entry_length(name: &[u8]) -> usize {
    (8 + name.len()).next_multiple_of(4)
}

/// Counts the blocks of a directory while its names are added.
pub struct DirectorySize {
    /// Number of blocks.
    pub blocks: u64,
    used: usize,
}

impl DirectorySize {
    /// The size of a directory with `.` and `..` only.
    pub fn new() -> Self {
        Self { blocks: 1, used: 24 }
    }

    /// Adds a name.
    pub fn add(&mut self, name: &[u8]) {
        let length = entry_length(name);
        if self.used + length > BLOCK {
            (self.blocks, self.used) = (self.blocks + 1, 0);
        }
        self.used += length;
    }
}

/// Encodes the blocks of a directory.
pub struct Directory {
    bytes: Vec<u8>,
    /// Where the last entry begins.
    last: usize,
}

impl Directory {
    /// A directory with `.` and `..`.
    pub fn new(own: u32, parent: u32) -> Self {
        let mut directory = Self { bytes: vec![], last: 0 };
        directory.add(b".", own, erofs::DIRECTORY);
        directory.add(b"..", parent, erofs::DIRECTORY);
        directory
    }

    /// Adds a name.
    pub fn add(&mut self, name: &[u8], inode: u32, kind: FileKind) {
        let length = entry_length(name);
        if self.bytes.len() % BLOCK + length > BLOCK {
            self.fill();
        }
        self.last = self.bytes.len();
        self.bytes.extend(inode.to_le_bytes());
        self.bytes.extend(u16::try_from(length).unwrap_or(u16::MAX).to_le_bytes());
        self.bytes.extend([u8::try_from(name.len()).unwrap_or(u8::MAX), kind.1]);
        self.bytes.extend(name);
        self.bytes.resize(self.last + length, 0);
    }

    /// Extends the last entry to the end of its block.
    fn fill(&mut self) {
        let end = self.bytes.len().next_multiple_of(BLOCK);
        let length = u16::try_from(end - self.last).unwrap_or(u16::MAX).to_le_bytes();
        if let Some(field) = self.bytes.get_mut(self.last + 4..self.last + 6) {
            field.copy_from_slice(&length);
        }
        self.bytes.resize(end, 0);
    }

    /// Returns the blocks.
    pub fn finish(mut self) -> Vec<u8> {
        self.fill();
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(bytes: &[u8], at: usize) -> u32 {
        u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap())
    }

    #[test]
    fn a_file_of_more_than_four_extents_has_a_block_that_lists_them() {
        let blocks = 4 * EXTENT_MAX + 7;
        let file = |blocks: u64| DataParts::whole(blocks * BLOCK_BYTES);
        let leaves = |blocks| leaves(&file(blocks));
        assert_eq!((leaves(blocks - 7), leaves(blocks), leaves(1 << 40)), (Some(0), Some(1), None));
        let leaf = leaf_blocks(101, &file(blocks)).remove(0);
        assert_eq!((leaf.len(), leaf[2], leaf[6]), (BLOCK, 5, 0), "five extents, depth 0");
        let last = 12 + 4 * 12;
        assert_eq!(
            (number(&leaf, last), leaf[last + 4], number(&leaf, last + 8)),
            (4 << 15, 7, 101 + (4 << 15))
        );
        let root = extent_root(100, 1, &file(blocks));
        assert_eq!((root[2], root[6], number(&root, 12), number(&root, 16)), (1, 1, 0, 100));
    }

    #[test]
    fn times_after_2038_have_two_more_bits() {
        assert_eq!(time(1, 5), ([1, 0, 0, 0], [20, 0, 0, 0]));
        assert_eq!(time(-1, 0), ([255; 4], [0; 4]));
        assert_eq!(time(1 << 32, 0), ([0; 4], [1, 0, 0, 0]));
    }
}
