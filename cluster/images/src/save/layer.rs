//! Writes the files of an image as one layer: a tar archive, from which an import makes the same image again.

use std::collections::HashMap;
use std::io::Write;
use std::ops::Range;

use blixard_tar::pax::Time;
use blixard_tar::write::{Head, sparse_map, sparse_records};
use ring::digest::{Context, SHA256};

use super::SaveError;
use crate::erofs::encode;
use crate::erofs::image::{ImageError, ImageFile, Inode};
use crate::hash;
use crate::limits::{Budget, Limits, length};
use crate::tar::Meta;

/// Contents are copied in pieces of this size.
const PIECE: usize = 256 << 10;
/// Contents are padded to a multiple of this.
const PADDING: u64 = 512;
/// Most parts of a sparse file. Docker refuses a map of more than 1 MiB.
const PARTS_MAX: usize = 30_000;
/// More levels of directories than an import accepts.
const DEPTH_MAX: usize = 600;
/// Most bytes of the paths that are kept for links. The path of a file deep in an image can be very long.
const LINKED_BYTES_MAX: u64 = 128 << 20;

/// Counts and hashes the bytes of a layer, and writes them unless only their number is wanted.
pub struct Sink<'a> {
    out: Option<&'a mut dyn Write>,
    hash: Context,
    /// Number of bytes so far.
    pub bytes: u64,
}

impl<'a> Sink<'a> {
    /// Writes to `out`, if there is one.
    pub fn new(out: Option<&'a mut dyn Write>) -> Self {
        Self { out, hash: Context::new(&SHA256), bytes: 0 }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), SaveError> {
        self.bytes += length(bytes);
        if let Some(out) = &mut self.out {
            self.hash.update(bytes);
            out.write_all(bytes).map_err(SaveError::Write)?;
        }
        Ok(())
    }

    fn file(&mut self, image: &mut ImageFile, path: &[u8], file: &Inode) -> Result<(), SaveError> {
        let parts = image.parts(file)?.at_most(PARTS_MAX);
        if parts.bytes() == file.size {
            self.write(&head(path, file, &[])?)?;
        } else {
            let map: Vec<_> = parts.0.iter().map(|part| (part.start, part.end - part.start)).collect();
            let (map, (records, path)) = (sparse_map(&map, file.size), sparse_records(path, file.size));
            let head =
                Head { kind: b'0', path: &path, size: length(&map) + parts.bytes(), ..Head::default() };
            self.write(&encode_head(head, records, &file.meta))?;
            self.write(&map)?;
        }
        parts.0.into_iter().try_for_each(|part| self.contents(image, file, part))
    }

    fn contents(&mut self, image: &ImageFile, file: &Inode, part: Range<u64>) -> Result<(), SaveError> {
        let padding = part.end.next_multiple_of(PADDING) - part.end;
        if self.out.is_none() {
            self.bytes = self.bytes.saturating_add(part.end - part.start).saturating_add(padding);
            return Ok(());
        }
        let mut buffer = vec![0; usize::try_from(file.size).unwrap_or(PIECE).min(PIECE)];
        let mut at = part.start;
        while at < part.end {
            let count = usize::try_from(part.end - at).unwrap_or(PIECE).min(PIECE);
            let piece = buffer.get_mut(..count).unwrap_or_default();
            image.read(file, at, piece)?;
            self.write(piece)?;
            at += u64::try_from(count).unwrap_or(u64::MAX);
        }
        self.write([0; 512].get(..usize::try_from(padding).unwrap_or(0)).unwrap_or_default())
    }

    /// Returns the SHA-256 of the bytes that were written.
    pub fn digest(self) -> [u8; 32] {
        hash::digest(self.hash)
    }
}

/// A directory whose entries are being written.
struct Level {
    directory: Inode,
    /// Its path with a slash at the end; empty for the root.
    path: Vec<u8>,
    /// Number of the next block of names.
    block: u64,
    names: std::vec::IntoIter<(Vec<u8>, u64)>,
}

impl Level {
    fn new(directory: Inode, path: Vec<u8>) -> Self {
        Self { directory, path, block: 0, names: vec![].into_iter() }
    }

    /// Returns the next name. Only one block of names is in memory.
    fn next(&mut self, image: &ImageFile) -> Result<Option<(Vec<u8>, u64)>, ImageError> {
        loop {
            if let Some(next) = self.names.next() {
                return Ok(Some(next));
            }
            if self.block >= self.directory.size.div_ceil(encode::BLOCK as u64) {
                return Ok(None);
            }
            self.names = image.names(&self.directory, self.block)?.into_iter();
            self.block += 1;
        }
    }
}

/// Writes the layer.
///
/// # Errors
/// See [`SaveError`].
pub fn write(image: &mut ImageFile, sink: &mut Sink<'_>) -> Result<(), SaveError> {
    // An image that was imported has fewer. Without a limit, a damaged one could continue forever.
    let mut entries = Budget::new("files", Limits::default().entries);
    // The first name of each file with several, and how many are still to come.
    let mut linked: HashMap<u64, (Vec<u8>, u32)> = HashMap::new();
    let mut linked_bytes = Budget::new("bytes of paths of linked files", LINKED_BYTES_MAX);
    let root = image.inode(image.root)?;
    sink.write(&head(b"./", &root, &[])?)?;
    let mut levels = vec![Level::new(root, vec![])];
    while let Some(level) = levels.last_mut() {
        let Some((name, nid)) = level.next(image)? else {
            levels.pop();
            continue;
        };
        entries.take(1).map_err(SaveError::Limit)?;
        let mut path = [level.path.as_slice(), &name].concat();
        let inode = image.inode(nid)?;
        if inode.kind == encode::DIRECTORY.0 {
            path.push(b'/');
            sink.write(&head(&path, &inode, &[])?)?;
            if levels.len() > DEPTH_MAX {
                return Err(ImageError::Damaged("its directories are too deep").into());
            }
            levels.push(Level::new(inode, path));
            continue;
        }
        if let Some((first, left)) = linked.get_mut(&nid) {
            let link = Head { kind: b'1', path: &path, target: first, ..Head::default() };
            sink.write(&encode_head(link, vec![], &inode.meta))?;
            *left -= 1;
            if *left == 0 {
                linked_bytes.give_back(length(first));
                linked.remove(&nid);
            }
            continue;
        }
        let mut target = vec![];
        if inode.kind == encode::SYMLINK.0 {
            target = vec![0; usize::try_from(inode.size).unwrap_or(usize::MAX).min(encode::BLOCK)];
            image.read(&inode, 0, &mut target)?;
        }
        if inode.kind == encode::FILE.0 {
            sink.file(image, &path, &inode)?;
        } else {
            sink.write(&head(&path, &inode, &target)?)?;
        }
        if inode.links > 1 {
            linked_bytes.take(length(&path)).map_err(SaveError::Limit)?;
            linked.insert(nid, (path, inode.links - 1));
        }
    }
    // Two empty blocks end an archive.
    sink.write(&[0; 1024])
}

fn head(path: &[u8], inode: &Inode, target: &[u8]) -> Result<Vec<u8>, ImageError> {
    let kinds = [
        (encode::FILE, b'0'),
        (encode::SYMLINK, b'2'),
        (encode::CHARACTER, b'3'),
        (encode::BLOCK_DEVICE, b'4'),
        (encode::DIRECTORY, b'5'),
        (encode::FIFO, b'6'),
    ];
    let kind = kinds.iter().find(|((bits, _), _)| *bits == inode.kind);
    let (_, kind) = *kind.ok_or(ImageError::Damaged("a file has an unknown type"))?;
    let device = if matches!(kind, b'3' | b'4') { encode::device_parts(inode.place) } else { (0, 0) };
    let size = if kind == b'0' { inode.size } else { 0 };
    Ok(encode_head(Head { kind, path, target, size, device, ..Head::default() }, vec![], &inode.meta))
}

fn encode_head(head: Head<'_>, records: Vec<u8>, meta: &Meta) -> Vec<u8> {
    let time = Time { seconds: meta.mtime, nanoseconds: meta.mtime_nanos };
    let head = Head { mode: meta.mode.into(), owner: (meta.uid, meta.gid), time, ..head };
    head.encode(records, meta.xattrs.iter())
}
