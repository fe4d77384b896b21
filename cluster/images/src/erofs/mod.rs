//! Writes a [`Tree`] as an EROFS image.
//!
//! No existing tool meets our requirements:
//!
//! * Images must be uncompressed, so that guests can map them from the host's page cache and share one copy.
//! * An unprivileged process must be able to create them. It cannot first unpack an archive into a directory,
//!   because that needs files of other owners and devices.
//! * The same input must give the same bytes.
//!
//! `mkfs.erofs` reads archives only in newer versions than distributions carry.
//!
//! Format: Linux `Documentation/filesystems/erofs.rst` and `fs/erofs/erofs_fs.h`. The writer uses 4 KiB
//! blocks, extended inodes (64 bytes, the only ones with a time), and attributes that follow their inode.
//! File data is in blocks of its own or, if it is small, follows the inode. Kernels since 5.4 can read
//! all of this. Files with large holes consist of chunks, which need Linux 5.15.
//!
//! Layout: superblock at byte 1024, then all inodes from the root on, then the blocks of directories and
//! files in the same order. Regular files get whole blocks unless they are small, because a guest can
//! directly map only whole blocks.

mod chunks;
pub(crate) mod encode;
pub(crate) mod image;
#[cfg(test)]
pub(crate) mod reader;
pub(crate) mod sink;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;

use crate::limits::{Budget, LimitReached, length};
use crate::parts::DataParts;
use crate::spool::{Spool, SpoolError};
use crate::tree::{Kind, Node, NodeId, Tree};
use chunks::Chunks;
use encode::{DirEntry, INODE, Record, SUPERBLOCK_AT, SUPERBLOCK_END};
use sink::Sink;

const BLOCK_BYTES: u64 = 4096;
/// Inodes begin at multiples of this; an inode's number is its position divided by it (`EROFS_ISLOTBITS`).
const SLOT: u64 = 32;
/// Regular files up to this size follow their inode. In a block of its own, such a file would waste
/// half or more.
const SMALL_FILE_MAX: u64 = 2048;

/// Why an image cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum ErofsError {
    /// The image file cannot be written.
    #[error("cannot write the image")]
    Write(#[source] io::Error),
    /// Contents of a file cannot be read back.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// The image would be too large.
    #[error(transparent)]
    Limit(#[from] LimitReached),
    /// Sizes do not add up: a bug in this program.
    #[error("the layout of the image is inconsistent at byte {0}")]
    Layout(u64),
}

/// A finished image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// SHA-256 of all bytes.
    pub sha256: [u8; 32],
    /// Length in bytes, a multiple of 4096.
    pub bytes: u64,
    /// Number of inodes: files, directories and so on.
    pub inodes: u64,
}

/// Where the parts of one inode are in the image.
struct Placed<'a> {
    node: &'a Node,
    /// Index of the first directory that contains it.
    parent: usize,
    links: u32,
    /// Encoded attributes with their header; empty if there are none.
    xattrs: Vec<u8>,
    /// Length of its data in bytes.
    size: u64,
    /// How much of the data follows the inode.
    inline: u64,
    chunks: Option<Box<Chunks>>,
    position: u64,
    /// First block of the rest of the data.
    block: u64,
}

impl Placed<'_> {
    /// The data that is stored in blocks.
    fn parts(&self) -> DataParts {
        self.chunks.as_ref().map_or_else(|| DataParts::whole(self.size - self.inline), |c| c.parts.clone())
    }

    fn blocks(&self) -> u64 {
        self.chunks
            .as_ref()
            .map_or(self.size - self.inline, |chunks| chunks.parts.bytes())
            .div_ceil(BLOCK_BYTES)
    }

    fn nid(&self) -> u64 {
        self.position / SLOT
    }
}

/// Writes `tree` to `out`, at most `bytes_max` bytes.
///
/// # Errors
/// See [`ErofsError`].
pub fn write(tree: &Tree, spool: &Spool, bytes_max: u64, out: &mut dyn Write) -> Result<Written, ErofsError> {
    let image = Image::lay_out(tree, spool, bytes_max)?;
    let mut sink = Sink::new(out)?;
    sink.pad_to(SUPERBLOCK_AT)?;
    let inodes = u64::try_from(image.inodes.len()).unwrap_or(u64::MAX);
    let root = image.inodes.first().map_or(0, Placed::nid);
    let has_chunks = image.inodes.iter().any(|inode| inode.chunks.is_some());
    sink.write(&encode::superblock(root, inodes, image.blocks, has_chunks))?;
    for (number, inode) in (1..).zip(&image.inodes) {
        sink.pad_to(inode.position)?;
        sink.write(&encode::inode(&record(inode, number)))?;
        sink.write(&inode.xattrs)?;
        if let Some(chunks) = &inode.chunks {
            chunks.write_map(inode.block, &mut sink)?;
        } else if inode.inline > 0 {
            image.write_data(inode, inode.size - inode.inline..inode.size, spool, &mut sink)?;
        }
    }
    for inode in image.inodes.iter().filter(|inode| inode.blocks() > 0) {
        sink.pad_to(inode.block * BLOCK_BYTES)?;
        for part in inode.parts().0 {
            image.write_data(inode, part, spool, &mut sink)?;
        }
    }
    let bytes = image.blocks * BLOCK_BYTES;
    sink.pad_to(bytes)?;
    Ok(Written { sha256: sink.finish()?, bytes, inodes })
}

fn record(inode: &Placed<'_>, number: u32) -> Record {
    let (kind, special) = match &inode.node.kind {
        Kind::Directory(_) => (encode::DIRECTORY, None),
        Kind::File(_) => (encode::FILE, inode.chunks.as_deref().map(Chunks::format)),
        Kind::Symlink(_) => (encode::SYMLINK, None),
        Kind::Character(major, minor) => (encode::CHARACTER, Some(encode::device(*major, *minor))),
        Kind::Block(major, minor) => (encode::BLOCK_DEVICE, Some(encode::device(*major, *minor))),
        Kind::Fifo => (encode::FIFO, None),
    };
    // `lay_out` has checked that block numbers fit.
    let block = if inode.blocks() > 0 { u32::try_from(inode.block).unwrap_or(u32::MAX) } else { 0 };
    let meta = &inode.node.meta;
    Record {
        kind,
        layout: match (&inode.chunks, inode.inline) {
            (Some(_), _) => encode::CHUNKED,
            (None, 1..) => encode::FLAT_INLINE,
            (None, 0) => 0,
        },
        xattrs: inode.xattrs.len(),
        mode: meta.mode,
        size: inode.size,
        place: special.unwrap_or(block),
        number,
        uid: meta.uid,
        gid: meta.gid,
        mtime: meta.mtime,
        mtime_nanos: meta.mtime_nanos,
        links: inode.links,
    }
}

struct Image<'a> {
    inodes: Vec<Placed<'a>>,
    /// Index of the inode of each node that is in the image.
    indices: Vec<Option<usize>>,
    blocks: u64,
}

impl<'a> Image<'a> {
    fn lay_out(tree: &'a Tree, spool: &Spool, bytes_max: u64) -> Result<Self, ErofsError> {
        let mut image = Self { inodes: vec![], indices: vec![None; tree.len()], blocks: 0 };
        image.collect(tree);
        let mut position = SUPERBLOCK_END;
        for inode in &mut image.inodes {
            position = place(inode, position);
            inode.position = position;
            position += INODE + length(&inode.xattrs) + inode.inline;
            if let Kind::File(contents) = inode.node.kind {
                inode.chunks = Chunks::of(contents, spool)?.map(Box::new);
                position += inode.chunks.as_deref().map_or(0, Chunks::map_bytes);
            }
        }
        let mut block = position.div_ceil(BLOCK_BYTES);
        for inode in &mut image.inodes {
            inode.block = block;
            block = block.saturating_add(inode.blocks());
        }
        // A block number has 32 bits; the highest is reserved.
        let most = (bytes_max / BLOCK_BYTES).min(u64::from(u32::MAX - 1));
        Budget::new("blocks of 4096 bytes in the image", most).take(block)?;
        image.blocks = block;
        Ok(image)
    }

    /// Collects all inodes, directory by directory, and counts their links.
    fn collect(&mut self, tree: &'a Tree) {
        self.add(tree, tree.root(), 0);
        let mut next = 0;
        while let Some(directory) = self.inodes.get(next) {
            if let Kind::Directory(children) = &directory.node.kind {
                for id in children.values() {
                    if let Some(known) = self.index(*id).and_then(|index| self.inodes.get_mut(index)) {
                        known.links += 1;
                    } else if self.add(tree, *id, next)
                        && let Some(parent) = self.inodes.get_mut(next)
                    {
                        parent.links += 1;
                    }
                }
            }
            next += 1;
        }
    }

    fn index(&self, id: NodeId) -> Option<usize> {
        self.indices.get(id.index()).copied().flatten()
    }

    /// Adds one inode. Returns true for a directory, whose `..` is another link to its parent.
    fn add(&mut self, tree: &'a Tree, id: NodeId, parent: usize) -> bool {
        let Some(node) = tree.node(id) else { return false };
        let is_directory = matches!(node.kind, Kind::Directory(_));
        let size = match &node.kind {
            Kind::Directory(children) => encode::directory_size(&names(children)),
            Kind::File(contents) => contents.length,
            Kind::Symlink(target) => length(target),
            Kind::Character(..) | Kind::Block(..) | Kind::Fifo => 0,
        };
        let xattrs = encode::xattrs(&node.meta.xattrs);
        let tail = size % BLOCK_BYTES;
        let may = !matches!(node.kind, Kind::File(_)) || size <= SMALL_FILE_MAX;
        let fits = INODE + length(&xattrs) + tail <= BLOCK_BYTES;
        let inline = if may && fits { tail } else { 0 };
        if let Some(index) = self.indices.get_mut(id.index()) {
            *index = Some(self.inodes.len());
        }
        let links = if is_directory { 2 } else { 1 };
        self.inodes.push(Placed {
            node,
            parent,
            links,
            xattrs,
            size,
            inline,
            chunks: None,
            position: 0,
            block: 0,
        });
        is_directory
    }

    /// Writes a part of an inode's data.
    fn write_data(
        &self,
        inode: &Placed<'_>,
        part: Range<u64>,
        spool: &Spool,
        sink: &mut Sink<'_>,
    ) -> Result<(), ErofsError> {
        let at = sink.position;
        let outside = || ErofsError::Layout(at);
        let range = usize::try_from(part.start).ok().zip(usize::try_from(part.end).ok());
        match &inode.node.kind {
            Kind::Directory(children) => {
                let bytes = encode::directory(&self.entries(inode, children));
                let bytes = range.and_then(|(from, end)| bytes.get(from..end)).ok_or_else(outside)?;
                sink.write(bytes)
            }
            Kind::Symlink(target) => {
                sink.write(range.and_then(|(from, end)| target.get(from..end)).ok_or_else(outside)?)
            }
            Kind::File(contents) => {
                let mut position = part.start;
                while position < part.end {
                    let room = sink.room(part.end - position)?;
                    spool.read(*contents, position, room)?;
                    position += length(room);
                }
                Ok(())
            }
            Kind::Character(..) | Kind::Block(..) | Kind::Fifo => Ok(()),
        }
    }

    /// Returns the entries of a directory, including `.` and `..`, sorted by the bytes of their names.
    fn entries<'n>(&self, inode: &Placed<'_>, children: &'n BTreeMap<Vec<u8>, NodeId>) -> Vec<DirEntry<'n>> {
        let parent = self.inodes.get(inode.parent).map_or(0, Placed::nid);
        let mut entries = vec![
            DirEntry { name: b".", nid: inode.nid(), kind: encode::DIRECTORY },
            DirEntry { name: b"..", nid: parent, kind: encode::DIRECTORY },
        ];
        for (name, id) in children {
            if let Some(child) = self.index(*id).and_then(|index| self.inodes.get(index)) {
                entries.push(DirEntry { name, nid: child.nid(), kind: record(child, 0).kind });
            }
        }
        entries.sort_unstable_by_key(|entry| entry.name);
        entries
    }
}

fn names(children: &BTreeMap<Vec<u8>, NodeId>) -> Vec<&[u8]> {
    let mut names: Vec<&[u8]> = children.keys().map(Vec::as_slice).chain([b".".as_slice(), b".."]).collect();
    names.sort_unstable();
    names
}

/// Returns the first position from `position` on where the inode can be stored. It must begin at a slot
/// and not cross the end of a block. The data that follows it must be in one block, because the kernel
/// maps it as one.
fn place(inode: &Placed<'_>, position: u64) -> u64 {
    let position = position.next_multiple_of(SLOT);
    let next_block = position.next_multiple_of(BLOCK_BYTES);
    let tail = position + INODE + length(&inode.xattrs);
    let head_fits = position % BLOCK_BYTES + INODE <= BLOCK_BYTES;
    let tail_fits = inode.inline == 0 || tail % BLOCK_BYTES + inode.inline <= BLOCK_BYTES;
    if head_fits && tail_fits { position } else { next_block }
}
