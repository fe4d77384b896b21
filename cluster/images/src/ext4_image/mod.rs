//! Writes the files of an EROFS image as an ext4 file system, for guests whose kernel has no EROFS. All
//! guests have ext4, because their volumes need it.
//!
//! The file system is read-only and has no free block. Layout: superblock, descriptors, bitmaps and inodes of
//! all groups, then the data in order of the inodes. The feature `flex_bg` allows the metadata of all groups
//! at the beginning, and with `sparse_super2` there are no copies of the superblock between the data.

mod attributes;
mod encode;

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;

use crate::erofs::encode as erofs;
use crate::erofs::image::{ImageError, ImageFile, Inode};
use crate::erofs::sink::Sink;
use crate::erofs::{ErofsError, Written};
use crate::import::Modest;
use crate::limits::{Budget, LimitReached, Limits, length};
use crate::parts::DataParts;
use attributes::Place;
use encode::{
    DESCRIPTOR, Data, Directory, DirectorySize, FIRST, GROUP_MAX, Group, INODES_PER_BLOCK, ROOT, Record,
    SHORT_TARGET, Size,
};

const BLOCK_BYTES: u64 = 4096;
/// Most parts of a sparse file. An inode gets at most 1,360 extents, of which 64 GiB of data need 512.
const PARTS_MAX: usize = 800;

/// Why an image cannot be converted.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    /// The image cannot be read.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The file system cannot be written.
    #[error(transparent)]
    Write(#[from] ErofsError),
    /// The image is too large for the limits of this node.
    #[error(transparent)]
    Limit(#[from] LimitReached),
    /// ext4 cannot store a file.
    #[error("a file of the image has {0}, which ext4 cannot store")]
    File(&'static str),
}

/// A file, directory or other inode of the image.
struct Placed {
    /// Its number in the EROFS image.
    nid: u64,
    /// Index of the directory that contains it.
    parent: usize,
    /// Number of blocks with data, and of those that list them.
    blocks: u64,
    leaves: u64,
    has_attribute_block: bool,
    /// First of all its blocks.
    first: u64,
}

impl Placed {
    fn data_at(&self) -> u64 {
        self.first + u64::from(self.has_attribute_block)
    }
}

/// Writes the files of the EROFS image `from` as ext4 to `out`, an empty file on the file system of
/// `directory`.
///
/// # Errors
/// See [`ConvertError`]. `out` may then contain a part of the file system.
pub fn convert_to_ext4(
    from: File,
    directory: &Path,
    limits: &Limits,
    out: &mut File,
) -> Result<Written, ConvertError> {
    let mut image = ImageFile::open(from)?;
    let mut inodes = find(&mut image, limits)?;
    let (size, data_at) = lay_out(&mut inodes, limits)?;
    let mut numbers: Vec<(u64, u32)> = (0..).zip(&inodes).map(|(index, i)| (i.nid, number(index))).collect();
    numbers.sort_unstable();
    let mut out = Modest::new(out, directory, limits);
    let mut sink = Sink::plain(&mut out).map_err(ConvertError::Write)?;
    write_groups(&mut image, &inodes, &size, &mut sink)?;
    sink.pad_to(data_at * BLOCK_BYTES)?;
    for (index, placed) in inodes.iter().enumerate() {
        write_data(&mut image, &numbers, (index, placed), &mut sink)?;
    }
    let bytes = size.blocks * BLOCK_BYTES;
    sink.pad_to(bytes)?;
    Ok(Written { sha256: sink.finish()?, bytes, inodes: length_of(&inodes) })
}

fn length_of(inodes: &[Placed]) -> u64 {
    u64::try_from(inodes.len()).unwrap_or(u64::MAX)
}

/// The number of the inode with this index.
fn number(index: usize) -> u32 {
    if index == 0 { ROOT } else { u32::try_from(index).unwrap_or(u32::MAX).saturating_add(FIRST - 1) }
}

/// Calls `each` with all names of a directory.
fn for_names(
    image: &mut ImageFile,
    directory: &Inode,
    mut each: impl FnMut(&mut ImageFile, Vec<u8>, u64) -> Result<(), ConvertError>,
) -> Result<(), ConvertError> {
    for block in 0..directory.size.div_ceil(BLOCK_BYTES) {
        for (name, nid) in image.names(directory, block)? {
            each(image, name, nid)?;
        }
    }
    Ok(())
}

/// Returns the parts of an inode that are stored. Unless it is a regular file, they fill `blocks`.
fn stored(image: &mut ImageFile, inode: &Inode, blocks: u64) -> Result<DataParts, ImageError> {
    if inode.kind == erofs::FILE.0 {
        return Ok(image.parts(inode)?.at_most(PARTS_MAX));
    }
    Ok(DataParts::whole(blocks.saturating_mul(BLOCK_BYTES)))
}

/// Finds all inodes, directory by directory.
fn find(image: &mut ImageFile, limits: &Limits) -> Result<Vec<Placed>, ConvertError> {
    let mut entries = Budget::new("files", limits.entries);
    let mut linked = HashSet::new();
    let mut found = vec![(image.root, 0)];
    let mut placed = vec![];
    while let Some((nid, parent)) = found.get(placed.len()).copied() {
        let inode = image.inode(nid)?;
        let mut blocks = inode.size.div_ceil(BLOCK_BYTES);
        if inode.kind == erofs::DIRECTORY.0 {
            let (mut size, own) = (DirectorySize::new(), placed.len());
            for_names(image, &inode, |image, name, nid| {
                entries.take(1)?;
                size.add(&name);
                // Only files with several names can come again.
                let child = image.inode(nid)?;
                if child.kind == erofs::DIRECTORY.0 || child.links == 1 || linked.insert(nid) {
                    found.push((nid, own));
                }
                Ok(())
            })?;
            blocks = size.blocks;
        } else if inode.kind == erofs::SYMLINK.0 && inode.size <= SHORT_TARGET {
            blocks = 0;
        }
        let has_attribute_block = match attributes::place(&inode.meta.xattrs) {
            Place::Inode(_) => false,
            Place::Block(_) => true,
            Place::None => return Err(ConvertError::File("more than 4 KiB of extended attributes")),
        };
        let parts = stored(image, &inode, blocks)?;
        let blocks = parts.bytes().div_ceil(BLOCK_BYTES);
        let leaves = encode::leaves(&parts).ok_or(ConvertError::File("more than 170 GiB"))?;
        placed.push(Placed { nid, parent, blocks, leaves, has_attribute_block, first: 0 });
    }
    Ok(placed)
}

/// Gives all inodes their blocks. Returns the size of the file system and where the data begins.
fn lay_out(inodes: &mut [Placed], limits: &Limits) -> Result<(Size, u64), ConvertError> {
    let of = |placed: &Placed| u64::from(placed.has_attribute_block) + placed.leaves + placed.blocks;
    let data = inodes.iter().map(of).fold(0, u64::saturating_add);
    // Those before the first are reserved; the root is one of them.
    let used_inodes = length_of(inodes) + u64::from(FIRST) - 2;
    let mut groups = 1;
    let (group_inodes, data_at) = loop {
        // A group cannot have more inodes than its bitmap.
        let group_inodes =
            used_inodes.max(u64::from(FIRST)).div_ceil(groups).next_multiple_of(INODES_PER_BLOCK);
        let descriptors = (groups * DESCRIPTOR).div_ceil(BLOCK_BYTES);
        let data_at = 1 + descriptors + groups * (2 + group_inodes / INODES_PER_BLOCK);
        let needed = data_at.saturating_add(data).max(used_inodes).div_ceil(GROUP_MAX);
        if needed <= groups {
            break (group_inodes, data_at);
        }
        groups = needed;
    };
    let blocks = data_at.saturating_add(data);
    // Groups are smaller if there are so many inodes that more groups are needed than for the blocks.
    let is_usual = blocks.div_ceil(GROUP_MAX) == groups;
    let group_blocks = if is_usual { GROUP_MAX } else { blocks.div_ceil(groups).next_multiple_of(8) };
    let most = (limits.image_bytes / BLOCK_BYTES).min(u64::from(u32::MAX - 1));
    Budget::new("blocks of 4096 bytes in the image", most).take(blocks)?;
    let mut at = data_at;
    for placed in inodes {
        placed.first = at;
        at += of(placed);
    }
    Ok((Size { blocks, inodes: groups * group_inodes, used_inodes, group_blocks, group_inodes }, data_at))
}

/// Writes everything before the data.
fn write_groups(
    image: &mut ImageFile,
    inodes: &[Placed],
    size: &Size,
    sink: &mut Sink<'_>,
) -> Result<(), ConvertError> {
    let groups = size.inodes / size.group_inodes;
    let bitmaps_at = 1 + (groups * DESCRIPTOR).div_ceil(BLOCK_BYTES);
    let table_blocks = size.group_inodes / INODES_PER_BLOCK;
    let used_in =
        |group: u64| size.used_inodes.saturating_sub(group * size.group_inodes).min(size.group_inodes);
    let mut directories = vec![0_u32; usize::try_from(groups).unwrap_or(0)];
    for (index, placed) in inodes.iter().enumerate() {
        let group = u64::from(number(index) - 1) / size.group_inodes;
        let is_directory = image.inode(placed.nid)?.kind == erofs::DIRECTORY.0;
        if let Some(count) = directories.get_mut(usize::try_from(group).unwrap_or(usize::MAX)) {
            *count += u32::from(is_directory);
        }
    }
    sink.pad_to(1024)?;
    sink.write(&encode::superblock(size))?;
    sink.pad_to(BLOCK_BYTES)?;
    for (group, directories) in (0..).zip(directories) {
        sink.write(&encode::descriptor(&Group {
            block_bitmap: bitmaps_at + group,
            inode_bitmap: bitmaps_at + groups + group,
            inode_table: bitmaps_at + 2 * groups + group * table_blocks,
            free_inodes: size.group_inodes - used_in(group),
            directories,
        }))?;
    }
    sink.pad_to(bitmaps_at * BLOCK_BYTES)?;
    for group in 0..groups {
        let count = size.blocks.saturating_sub(group * size.group_blocks).min(size.group_blocks);
        sink.write(&encode::bitmap(count, count))?;
    }
    for group in 0..groups {
        sink.write(&encode::bitmap(used_in(group), size.group_inodes))?;
    }
    let tables_at = (bitmaps_at + 2 * groups) * BLOCK_BYTES;
    for (index, placed) in inodes.iter().enumerate() {
        sink.pad_to(tables_at + u64::from(number(index) - 1) * 256)?;
        sink.write(&encode_inode(image, placed)?)?;
        if index == 0 {
            // The reserved inodes after the root are empty.
            sink.pad_to(tables_at + u64::from(FIRST - 1) * 256)?;
        }
    }
    Ok(())
}

fn encode_inode(image: &mut ImageFile, placed: &Placed) -> Result<Vec<u8>, ConvertError> {
    let inode = image.inode(placed.nid)?;
    let own_attributes = match attributes::place(&inode.meta.xattrs) {
        Place::Inode(own) => own,
        _ => vec![],
    };
    let mut target = vec![];
    let data = match (inode.kind, placed.blocks) {
        (kind, 0) if kind == erofs::SYMLINK.0 => {
            target.resize(usize::try_from(inode.size).unwrap_or(0), 0);
            image.read(&inode, 0, &mut target)?;
            Data::Target(&target)
        }
        (kind, blocks) if [erofs::FILE.0, erofs::DIRECTORY.0, erofs::SYMLINK.0].contains(&kind) => {
            Data::Blocks {
                first: placed.data_at(),
                leaves: placed.leaves,
                parts: stored(image, &inode, blocks)?,
            }
        }
        (kind, _) if kind == erofs::FIFO.0 => Data::None,
        _ => Data::Device(inode.place),
    };
    let is_directory = inode.kind == erofs::DIRECTORY.0;
    Ok(encode::inode(&Record {
        kind: inode.kind,
        meta: &inode.meta,
        links: inode.links,
        size: if is_directory { placed.blocks * BLOCK_BYTES } else { inode.size },
        data,
        attribute_block: if placed.has_attribute_block { placed.first } else { 0 },
        own_attributes: &own_attributes,
    }))
}

/// Writes the blocks of an inode.
fn write_data(
    image: &mut ImageFile,
    numbers: &[(u64, u32)],
    (index, placed): (usize, &Placed),
    sink: &mut Sink<'_>,
) -> Result<(), ConvertError> {
    if placed.blocks == 0 && !placed.has_attribute_block {
        return Ok(());
    }
    let inode = image.inode(placed.nid)?;
    if let Place::Block(block) = attributes::place(&inode.meta.xattrs) {
        sink.write(&block)?;
    }
    let parts = stored(image, &inode, placed.blocks)?;
    for leaf in encode::leaf_blocks(placed.data_at() + placed.leaves, &parts) {
        sink.write(&leaf)?;
    }
    if inode.kind == erofs::DIRECTORY.0 {
        let mut directory = Directory::new(number(index), number(placed.parent));
        for_names(image, &inode, |image, name, nid| {
            let at = numbers.binary_search_by_key(&nid, |(nid, _)| *nid).ok();
            let number = at.and_then(|at| numbers.get(at)).map_or(0, |(_, number)| *number);
            let kind = image.inode(nid)?.kind;
            let kinds = [
                erofs::FILE,
                erofs::DIRECTORY,
                erofs::CHARACTER,
                erofs::BLOCK_DEVICE,
                erofs::FIFO,
                erofs::SYMLINK,
            ];
            let kind = kinds.into_iter().find(|(bits, _)| *bits == kind);
            directory.add(&name, number, kind.ok_or(ConvertError::File("an unknown type"))?);
            Ok(())
        })?;
        sink.write(&directory.finish())?;
    } else {
        for part in parts.0 {
            let (mut at, end) = (part.start, part.end.min(inode.size));
            while at < end {
                let room = sink.room(end - at)?;
                image.read(&inode, at, room)?;
                at += length(room);
            }
        }
    }
    Ok(sink.pad_to((placed.data_at() + placed.leaves + placed.blocks) * BLOCK_BYTES)?)
}
