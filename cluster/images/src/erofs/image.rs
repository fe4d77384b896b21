//! Reads EROFS images that [`super::write`] has made. Only a part of the metadata is in memory at a time. A
//! damaged image causes errors, never a panic.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::encode::{self, BLOCK, DIRENT, INODE, MAGIC, SUPERBLOCK_AT, XATTR_HEADER, XATTR_PREFIXES};
use super::{BLOCK_BYTES, SLOT};
use crate::parts::DataParts;
use crate::tar::Meta;

/// Metadata is read in pieces of this size, because inodes of one directory follow each other.
const WINDOW: usize = 16 << 10;
/// The bits of a mode that hold the file type.
const KIND_MASK: u16 = 0o170_000;

/// Why an image cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The file cannot be read.
    #[error("cannot read the image")]
    Read(#[source] io::Error),
    /// The file is not an image that this program has written, or it is damaged.
    #[error("the image is damaged: {0}")]
    Damaged(&'static str),
}

/// An open image.
#[derive(Debug)]
pub struct ImageFile {
    file: File,
    length: u64,
    /// Number of the root's inode.
    pub root: u64,
    window: Vec<u8>,
    window_at: u64,
}

/// A file, directory or other inode.
#[derive(Debug)]
pub struct Inode {
    /// File type: the `S_IFMT` bits of stat(2).
    pub kind: u16,
    /// Owner and so on.
    pub meta: Meta,
    /// Length of the data in bytes.
    pub size: u64,
    /// Number of names.
    pub links: u32,
    /// First block of the data, or the device number.
    pub place: u32,
    /// How much of the data follows the inode, and where.
    tail: u64,
    tail_at: u64,
    /// The size of its chunks, whose map is at `tail_at`.
    chunk_bytes: Option<u64>,
}

fn number(bytes: &[u8], range: Range<usize>) -> u64 {
    let bytes = bytes.get(range).unwrap_or_default();
    bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte))
}

fn small(bytes: &[u8], at: usize) -> u32 {
    u32::try_from(number(bytes, at..at + 4)).unwrap_or(u32::MAX)
}

fn short(bytes: &[u8], at: usize) -> u16 {
    u16::try_from(number(bytes, at..at + 2)).unwrap_or(u16::MAX)
}

impl ImageFile {
    /// Opens an image.
    ///
    /// # Errors
    /// See [`ImageError`].
    pub fn open(file: File) -> Result<Self, ImageError> {
        let length = file.metadata().map_err(ImageError::Read)?.len();
        let mut image = Self { file, length, root: 0, window: vec![], window_at: 0 };
        let superblock = image.metadata(SUPERBLOCK_AT, 128)?;
        let known = small(superblock, 0) == MAGIC
            && superblock.get(12) == Some(&encode::BLOCK_BITS)
            && small(superblock, 40) == 0
            && small(superblock, 80) & !encode::HAS_CHUNKS == 0;
        let root = u64::from(short(superblock, 14));
        if !known {
            return Err(ImageError::Damaged("its first block is not that of an image"));
        }
        image.root = root;
        Ok(image)
    }

    /// Returns `count` bytes of metadata.
    fn metadata(&mut self, at: u64, count: usize) -> Result<&[u8], ImageError> {
        let within = |start: u64, length: usize| {
            let start = usize::try_from(at.checked_sub(start)?).ok()?;
            let range = start..start.checked_add(count)?;
            (range.end <= length).then_some(range)
        };
        let mut range = within(self.window_at, self.window.len());
        if range.is_none() {
            let left = usize::try_from(self.length.saturating_sub(at)).unwrap_or(usize::MAX);
            self.window.resize(left.min(WINDOW.max(count)), 0);
            self.window_at = at;
            self.file.read_exact_at(&mut self.window, at).map_err(ImageError::Read)?;
            range = within(at, self.window.len());
        }
        range.and_then(|range| self.window.get(range)).ok_or(ImageError::Damaged("it ends too early"))
    }

    /// Returns the inode with this number.
    ///
    /// # Errors
    /// See [`ImageError`].
    pub fn inode(&mut self, nid: u64) -> Result<Inode, ImageError> {
        let at = nid.checked_mul(SLOT).ok_or(ImageError::Damaged("an inode lies outside"))?;
        let bytes = self.metadata(at, 64)?;
        let (format, mode) = (short(bytes, 0), short(bytes, 4));
        let place = small(bytes, 16);
        let (is_inline, chunk_bytes) = match format ^ encode::EXTENDED {
            0 => (false, None),
            encode::FLAT_INLINE => (true, None),
            encode::CHUNKED if place < 32 => (false, Some(BLOCK_BYTES << place)),
            _ => return Err(ImageError::Damaged("an inode has an unknown form")),
        };
        let xattrs = match usize::from(short(bytes, 2)) {
            0 => 0,
            count => XATTR_HEADER + (count - 1) * 4,
        };
        let size = number(bytes, 8..16);
        let mtime = i64::from_le_bytes(number(bytes, 32..40).to_le_bytes());
        let meta = Meta {
            mode: mode & !KIND_MASK,
            uid: small(bytes, 24),
            gid: small(bytes, 28),
            mtime,
            mtime_nanos: small(bytes, 40),
            xattrs: BTreeMap::new(),
        };
        let mut inode = Inode {
            kind: mode & KIND_MASK,
            meta,
            size,
            links: small(bytes, 44),
            place,
            chunk_bytes,
            tail: if is_inline { size % BLOCK_BYTES } else { 0 },
            tail_at: at + INODE + u64::try_from(xattrs).unwrap_or(0),
        };
        if xattrs > 0 {
            inode.meta.xattrs = attributes(self.metadata(at + INODE, xattrs)?)?;
        }
        Ok(inode)
    }

    /// Fills `buffer` with the data of an inode from `at` on.
    ///
    /// # Errors
    /// See [`ImageError`].
    pub fn read(&self, inode: &Inode, at: u64, buffer: &mut [u8]) -> Result<(), ImageError> {
        let length = u64::try_from(buffer.len()).unwrap_or(u64::MAX);
        if at.checked_add(length).is_none_or(|end| end > inode.size) {
            return Err(ImageError::Damaged("a file is shorter than its inode says"));
        }
        if let Some(chunk_bytes) = inode.chunk_bytes {
            return self.read_chunks(inode.tail_at, chunk_bytes, at, buffer);
        }
        let in_blocks = (inode.size - inode.tail).saturating_sub(at).min(length);
        let split = usize::try_from(in_blocks).unwrap_or(usize::MAX).min(buffer.len());
        let (blocks, tail) = buffer.split_at_mut(split);
        let start = u64::from(inode.place) * BLOCK_BYTES;
        let tail_start = inode.tail_at + (at + in_blocks).saturating_sub(inode.size - inode.tail);
        for (part, from) in [(blocks, start.saturating_add(at)), (tail, tail_start)] {
            if !part.is_empty() {
                self.file.read_exact_at(part, from).map_err(ImageError::Read)?;
            }
        }
        Ok(())
    }

    fn read_chunks(
        &self,
        map: u64,
        chunk: u64,
        mut at: u64,
        mut buffer: &mut [u8],
    ) -> Result<(), ImageError> {
        let read = |to: &mut [u8], from| self.file.read_exact_at(to, from).map_err(ImageError::Read);
        while !buffer.is_empty() {
            let count = usize::try_from(chunk - at % chunk).unwrap_or(usize::MAX).min(buffer.len());
            let (piece, rest) = buffer.split_at_mut(count);
            let mut entry = [0; 4];
            read(&mut entry, map + at / chunk * encode::CHUNK_ENTRY)?;
            match u32::from_le_bytes(entry) {
                encode::NO_BLOCK => piece.fill(0),
                block => read(piece, u64::from(block) * BLOCK_BYTES + at % chunk)?,
            }
            (at, buffer) = (at + crate::limits::length(piece), rest);
        }
        Ok(())
    }

    /// Returns the parts of an inode that are not holes. Each begins at a multiple of the block size.
    ///
    /// # Errors
    /// See [`ImageError`].
    pub fn parts(&mut self, inode: &Inode) -> Result<DataParts, ImageError> {
        let Some(chunk) = inode.chunk_bytes else { return Ok(DataParts::whole(inode.size)) };
        let mut parts = DataParts::default();
        for index in 0..inode.size.div_ceil(chunk) {
            if small(self.metadata(inode.tail_at + index * encode::CHUNK_ENTRY, 4)?, 0) != encode::NO_BLOCK {
                parts.push(index * chunk..(index + 1).saturating_mul(chunk).min(inode.size));
            }
        }
        Ok(parts)
    }

    /// Returns the names in one block of a directory with the numbers of their inodes, without `.` and `..`.
    ///
    /// # Errors
    /// See [`ImageError`].
    pub fn names(&self, directory: &Inode, block: u64) -> Result<Vec<(Vec<u8>, u64)>, ImageError> {
        const WRONG: ImageError = ImageError::Damaged("a directory has an invalid entry");
        let at = block.saturating_mul(BLOCK_BYTES);
        let length = directory.size.saturating_sub(at).min(BLOCK_BYTES);
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(BLOCK)];
        self.read(directory, at, &mut bytes)?;
        let names_at = usize::from(short(&bytes, 8));
        if names_at == 0 || names_at % DIRENT != 0 || names_at > bytes.len() {
            return Err(WRONG);
        }
        let mut found = Vec::with_capacity(names_at / DIRENT);
        for at in (0..names_at).step_by(DIRENT) {
            let next = at + DIRENT;
            let start = usize::from(short(&bytes, at + 8));
            let end = if next < names_at { usize::from(short(&bytes, next + 8)) } else { bytes.len() };
            let name = bytes.get(start..end).ok_or(WRONG)?;
            // What follows the last name of a block is zero.
            let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
            if name.is_empty() || name.contains(&b'/') {
                return Err(WRONG);
            }
            if !matches!(name, b"." | b"..") {
                found.push((name.to_vec(), number(&bytes, at..at + 8)));
            }
        }
        Ok(found)
    }
}

/// Reads the attributes that follow an inode.
fn attributes(bytes: &[u8]) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, ImageError> {
    const WRONG: ImageError = ImageError::Damaged("a file has invalid attributes");
    let mut found = BTreeMap::new();
    let mut left = bytes.get(XATTR_HEADER..).ok_or(WRONG)?;
    while let [name_length, index, ..] = left {
        let name_end = 4 + usize::from(*name_length);
        let end = name_end + usize::from(short(left, 2));
        let prefix = XATTR_PREFIXES.iter().find(|(known, _)| known == index).ok_or(WRONG)?.1;
        let name = [prefix, left.get(4..name_end).ok_or(WRONG)?].concat();
        found.insert(name, left.get(name_end..end).ok_or(WRONG)?.to_vec());
        left = left.get(end.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(found)
}
