//! Presents disks to rustic_core as the files of a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Cursor};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use blixard_util::locks::ignore_poison;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};
use rustic_core::{ErrorKind, ReadSource, ReadSourceEntry, ReadSourceOpen, RusticError, RusticResult};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::Error;
use crate::backend::Backend;
use crate::layout::{self, SEGMENT_BYTES};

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
    disk: Disk,
    bytes: u64,
    /// Segments with a time are taken from the base, where they have that time. The others are read.
    segments: BTreeMap<u64, Option<Timestamp>>,
}

impl Plan {
    /// `in_base` has the segments of the base with their times.
    pub fn new(disk: Disk, in_base: Vec<(u64, Timestamp)>) -> Result<Self, Error> {
        // This also tells the size of a block device.
        let bytes = disk.checked(seek(&disk.file, SeekFrom::End(0)).map_err(Into::into))?;
        let mut read = disk.checked(allocated(&disk.file, bytes).map_err(Into::into))?;
        let mut segments: BTreeMap<_, _> =
            in_base.into_iter().map(|(number, time)| (number, Some(time))).collect();
        if let Some(changed) = &disk.changed {
            // A changed segment that is a hole has only zeros, so it gets no file.
            segments.retain(|number, _| !changed.contains(number));
            read.retain(|number| changed.contains(number));
        }
        segments.extend(read.into_iter().map(|number| (number, None)));
        segments.split_off(&bytes.div_ceil(SEGMENT_BYTES));
        Ok(Self { disk, bytes, segments })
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

/// Comparing slices is much faster than a loop over bytes.
pub fn is_zero(bytes: &[u8]) -> bool {
    const ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk))
}

pub enum Content {
    Read(Vec<u8>),
    /// rustic_core opens such a file only if the base lacks its data.
    InBase(Arc<Backend>),
}

impl ReadSourceOpen for Content {
    type Reader = Cursor<Vec<u8>>;

    fn open(self) -> RusticResult<Self::Reader> {
        match self {
            Self::Read(content) => Ok(Cursor::new(content)),
            Self::InBase(backend) => {
                backend.fail(Error::NoBase);
                Err(RusticError::from(ErrorKind::InputOutput, Error::NoBase))
            }
        }
    }
}

type Entry = ReadSourceEntry<Content>;
type Entries = Box<dyn Iterator<Item = RusticResult<Entry>> + Send>;

/// What all files of a backup share.
#[derive(Clone)]
pub struct Context {
    pub backend: Arc<Backend>,
    pub progress: Arc<Progress>,
    /// The time of each file that is read. It must differ from all times in the base.
    pub time: Timestamp,
    /// How many files rustic_core has been given.
    pub files: Arc<AtomicU64>,
}

impl Context {
    fn entry(&self, path: PathBuf, size: u64, time: Timestamp, content: Content) -> Entry {
        self.files.fetch_add(1, Ordering::Relaxed);
        let meta = Metadata { mode: Some(0o600), mtime: Some(time), size, ..Metadata::default() };
        let node = Node::new_node(path.file_name().unwrap_or_default(), NodeType::File, meta);
        Entry { path, node, open: Some(content) }
    }

    fn file(&self, path: PathBuf, content: Vec<u8>) -> Entry {
        self.entry(path, content.len() as u64, self.time, Content::Read(content))
    }

    /// `None` if the segment contains only zeros.
    fn segment(
        &self,
        disk: &Disk,
        bytes: u64,
        number: u64,
        kept: Option<Timestamp>,
    ) -> Result<Option<Entry>, Error> {
        let (path, extent) =
            (layout::segment_path(&disk.name, number), layout::extent(number..number + 1, bytes));
        let size = extent.end - extent.start;
        if let Some(time) = kept {
            return Ok(Some(self.entry(path, size, time, Content::InBase(Arc::clone(&self.backend)))));
        }
        let mut content = vec![0; usize::try_from(size).map_err(|error| Error::Invalid(error.to_string()))?];
        disk.checked(disk.file.read_exact_at(&mut content, extent.start))?;
        self.progress.advance(size);
        Ok((!is_zero(&content)).then(|| self.file(path, content)))
    }

    fn disk(self, plan: Plan) -> impl Iterator<Item = Entry> {
        let Plan { disk, bytes, segments } = plan;
        let (mut segments, mut count) = (segments.into_iter(), 0_u64);
        let mut last = [layout::COUNT, layout::SIZE].into_iter();
        std::iter::from_fn(move || {
            for (number, kept) in segments.by_ref() {
                self.backend.check().ok()?;
                match self.segment(&disk, bytes, number, kept) {
                    Ok(None) => {}
                    Ok(entry) => {
                        count += 1;
                        return entry;
                    }
                    Err(error) => self.backend.fail(error),
                }
            }
            let name = last.next()?;
            let number = if name == layout::COUNT { count } else { bytes };
            Some(self.file(layout::disk_path(&disk.name).join(name), format!("{number}\n").into()))
        })
    }

    /// `plans` must be in the order of their names.
    pub fn source(&self, description: Vec<u8>, plans: Vec<Plan>) -> Source {
        let context = self.clone();
        let first = self.file(layout::DESCRIPTION.into(), description);
        let disks = plans.into_iter().flat_map(move |plan| context.clone().disk(plan));
        Source(Mutex::new(Some(Box::new(std::iter::once(first).chain(disks).map(Ok)))))
    }
}

/// The files of a backup. They can be listed only once.
pub struct Source(Mutex<Option<Entries>>);

impl ReadSource for Source {
    type Open = Content;
    type Iter = Entries;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Entries {
        ignore_poison(self.0.lock()).take().unwrap_or_else(|| Box::new(std::iter::empty()))
    }
}
