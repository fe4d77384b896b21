//! Decides which segments of a disk are read, and reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use rustic_core::DataId;
use rustic_core::repofile::Node;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::Error;
use crate::error::unless_damaged;
use crate::layout::{self, Reader, SEGMENT_BYTES};

/// A disk or another file to back up. Its content must not change meanwhile, unless it has `modified`.
#[derive(Debug)]
pub struct Disk {
    /// Its name in the backup: letters, digits and `_.@-`.
    pub name: String,
    /// A file or a block device.
    pub file: File,
    /// The numbers of the segments that may differ from the base. Then no other segment is read.
    pub changed: Option<BTreeSet<u64>>,
    /// The modification time that the file must have after each read.
    pub modified: Option<SystemTime>,
}

impl Disk {
    /// Checks the result of a read. Linux changes the modification time before it changes the data.
    fn checked<T>(&self, read: io::Result<T>) -> Result<T, Error> {
        let failed = |error| Error::disk("read", &self.name, &error);
        if let Some(time) = self.modified
            && self.file.metadata().and_then(|data| data.modified()).map_err(failed)? != time
        {
            return Err(Error::Modified(self.name.clone()));
        }
        read.map_err(failed)
    }
}

/// How far an operation has come, in bytes of disks. Another thread reads it.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// The bytes that are done, and all that are known so far.
    pub fn get(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    pub(crate) fn expect(&self, bytes: u64) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// What to store of a disk.
pub struct Plan {
    pub disk: Disk,
    pub bytes: u64,
    /// Segments with blobs are taken from the base. The others are read.
    pub segments: BTreeMap<u64, Option<Vec<DataId>>>,
}

impl Plan {
    /// Fails with [`Error::NoBase`] if the base lacks any data that is not read.
    pub fn new(disk: Disk, base: Option<&Reader>) -> Result<Self, Error> {
        // This also tells the size of a block device.
        let bytes = disk.checked(seek(&disk.file, SeekFrom::End(0)).map_err(Into::into))?;
        let mut read = disk.checked(allocated(&disk.file, bytes).map_err(Into::into))?;
        let (count, mut segments) = (bytes.div_ceil(SEGMENT_BYTES), BTreeMap::new());
        if let Some(changed) = &disk.changed {
            let base = base.ok_or(Error::NoBase)?;
            let stored = unless_damaged(stored_segments(base, &disk.name))?.ok_or(Error::NoBase)?;
            // A changed segment that is a hole has only zeros, so it gets no file.
            for (number, node) in stored.into_iter().filter(|(it, _)| *it < count && !changed.contains(it)) {
                if !base.locate(&node, layout::extent(number..number + 1, bytes)).lost.is_empty() {
                    return Err(Error::NoBase);
                }
                segments.insert(number, node.content);
            }
            read.retain(|number| changed.contains(number));
        }
        segments.extend(read.into_iter().filter(|number| *number < count).map(|number| (number, None)));
        Ok(Self { disk, bytes, segments })
    }

    /// Replaces the content of `buffer` with a segment.
    pub fn read(&self, number: u64, buffer: &mut Vec<u8>) -> Result<(), Error> {
        let extent = layout::extent(number..number + 1, self.bytes);
        let size = usize::try_from(extent.end - extent.start);
        buffer.resize(size.map_err(|error| Error::Invalid(error.to_string()))?, 0);
        self.disk.checked(self.disk.file.read_exact_at(buffer, extent.start))
    }

    pub fn bytes_to_read(&self) -> u64 {
        let read = self.segments.iter().filter(|(_, kept)| kept.is_none());
        read.map(|(number, _)| layout::extent(*number..number + 1, self.bytes))
            .map(|it| it.end - it.start)
            .sum()
    }
}

/// The segments that are not holes.
fn allocated(file: &File, bytes: u64) -> Result<Vec<u64>, Errno> {
    let (mut found, mut next) = (Vec::new(), 0);
    while next < bytes.div_ceil(SEGMENT_BYTES) {
        let number = match seek(file, SeekFrom::Data(next * SEGMENT_BYTES)) {
            Ok(offset) => offset / SEGMENT_BYTES,
            Err(Errno::NXIO) => break,
            // A block device does not know its holes.
            Err(Errno::INVAL) => next,
            Err(error) => return Err(error),
        };
        found.push(number);
        next = number + 1;
    }
    Ok(found)
}

fn stored_segments(base: &Reader, name: &str) -> Result<Vec<(u64, Node)>, Error> {
    let disk = match base.disk(name) {
        Err(Error::NoDisk(_)) => return Err(Error::NoBase),
        other => other?,
    };
    let mut segments = Vec::new();
    for group in &disk.groups {
        segments.extend(base.segments(group)?);
    }
    disk.check_count(name, segments.len() as u64).map(|()| segments)
}
