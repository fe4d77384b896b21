//! Reads tar archives, whose headers `blixard-tar` decodes.
//!
//! We have our own reader because archives are hostile, and already are in a file. It checks the length of
//! names, attributes and headers before reading them. It never reads contents but notes their position. Each
//! error names its entry.

mod sparse;

use std::collections::BTreeMap;

use blixard_tar::header::{BLOCK, GID, Header, MAJOR, MINOR, MODE, MTIME, SIZE, UID};
use blixard_tar::pax::{EXTRA_MAX, Extended, Time};

use crate::spool::{Region, Spool, SpoolError};
pub use sparse::Parts;

const BLOCK_BYTES: u64 = 512;
/// Longest path in bytes (`PATH_MAX` of limits.h).
const PATH_MAX: usize = 4096;
/// Headers are read with what follows them, because most files are small.
const WINDOW: usize = 32 << 10;

/// What an entry is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    /// A regular file with these contents.
    File(Region),
    /// A regular file with holes: its length, and its parts with their positions in it.
    Sparse(u64, Parts),
    /// Another name of an earlier entry.
    HardLink,
    /// A symbolic link.
    Symlink,
    /// A character device with major and minor number.
    Character(u32, u32),
    /// A block device with major and minor number.
    Block(u32, u32),
    /// A directory.
    Directory,
    /// A named pipe.
    Fifo,
}

/// Owner, permissions, time and attributes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Meta {
    /// Permission bits with set-uid, set-gid and sticky: at most 0o7777.
    pub mode: u16,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Seconds since 1970 of the last change of contents.
    pub mtime: i64,
    /// Nanoseconds in addition to `mtime`.
    pub mtime_nanos: u32,
    /// Extended attributes by full name.
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// One entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Its path as it is in the archive.
    pub path: Vec<u8>,
    /// Where a link points to.
    pub target: Vec<u8>,
    /// What it is.
    pub kind: EntryKind,
    /// Owner and so on.
    pub meta: Meta,
}

/// Returns a name in a form for messages: invalid UTF-8 is replaced, control characters are escaped, and long
/// names are cut.
pub fn shown(name: &[u8]) -> String {
    let text: String = String::from_utf8_lossy(name).chars().take(200).collect();
    text.escape_debug().to_string()
}

/// Why an archive is refused.
#[derive(Debug, thiserror::Error)]
pub enum TarError {
    /// The first block is not a tar header.
    #[error("this is not a tar archive (nor one that is compressed with gzip, zstd or xz)")]
    NotATar,
    /// The archive ends too early.
    #[error("the archive is truncated {}", place(.after))]
    Truncated {
        /// The incomplete entry, or the last complete one. Empty at the start.
        after: String,
    },
    /// A header cannot be read.
    #[error("the archive is damaged {}: {problem}", place(.after))]
    Damaged {
        /// The entry that the header belongs to, or the one before. Empty at the start.
        after: String,
        /// What is wrong.
        problem: &'static str,
    },
    /// The entry needs a feature that is not supported.
    #[error("entry \"{entry}\": {feature} are not supported")]
    Unsupported {
        /// Which entry.
        entry: String,
        /// The feature.
        feature: &'static str,
    },
    /// The spool file cannot be read.
    #[error(transparent)]
    Spool(#[from] SpoolError),
}

fn place(after: &str) -> String {
    if after.is_empty() { "at its start".into() } else { format!("at entry \"{after}\"") }
}

/// Whether an archive can begin with this block.
pub fn begins(block: [u8; BLOCK]) -> bool {
    Header(block).is_valid()
}

/// Returns how many more bytes must follow the `start` of an archive, according to its headers. Returns 0 for
/// other formats.
pub fn bytes_to_come(spool: &Spool, start: Region) -> u64 {
    let mut archive = Archive::new(start);
    while let Ok(Some(_)) = archive.next(spool) {}
    archive.announced.saturating_sub(start.length)
}

/// Reads the entries of an archive one by one.
pub struct Archive {
    region: Region,
    position: u64,
    /// Where the contents of the last header end.
    announced: u64,
    /// Path of the last entry.
    last: Vec<u8>,
    /// Require the end mark, because nothing else shows that the archive is complete.
    strict_end: bool,
    done: bool,
    /// Bytes of the archive that were read ahead, and where they begin.
    window: Vec<u8>,
    window_at: u64,
}

impl Archive {
    /// Reads an archive that must have an end mark.
    pub fn new(region: Region) -> Self {
        let (last, window) = (vec![], vec![]);
        Self { region, position: 0, announced: 0, last, strict_end: true, done: false, window, window_at: 0 }
    }

    /// Reads an archive whose digest was checked, so the end mark may be missing.
    pub fn verified(region: Region) -> Self {
        Self { strict_end: false, ..Self::new(region) }
    }

    fn truncated(&self) -> TarError {
        TarError::Truncated { after: shown(&self.last) }
    }

    fn damaged(&self, problem: &'static str) -> TarError {
        TarError::Damaged { after: shown(&self.last), problem }
    }

    /// Returns the next entry, or `None` at the end.
    ///
    /// # Errors
    /// This is not an archive, it is truncated, or it needs a feature that is not supported.
    pub fn next(&mut self, spool: &Spool) -> Result<Option<Entry>, TarError> {
        let mut before = Extended::default();
        while let Some(header) = self.header(spool)? {
            let size = header.number(SIZE).ok_or_else(|| self.damaged("an invalid size"))?;
            match header.kind() {
                // Solaris writes `X`.
                kind @ (b'x' | b'X' | b'L' | b'K') => {
                    let bytes = self.extra(spool, size)?;
                    before.add(kind, &bytes).ok_or_else(|| self.damaged("an invalid extended header"))?;
                }
                // Skipped: a pax header for all entries, in which archivers write comments (git: the commit),
                // and a GNU volume label.
                b'g' | b'V' => {
                    self.contents(size)?;
                }
                kind => return self.entry(spool, &header, kind, size, before).map(Some),
            }
        }
        Ok(None)
    }

    /// Returns the next header, or `None` at the end.
    fn header(&mut self, spool: &Spool) -> Result<Option<Header>, TarError> {
        let left = self.region.length - self.position;
        if self.done || (left == 0 && !self.strict_end) {
            return Ok(None);
        }
        if left < BLOCK_BYTES {
            return Err(if self.position == 0 { TarError::NotATar } else { self.truncated() });
        }
        let header = Header(self.block(spool)?);
        if header.is_empty() {
            self.done = true;
            return Ok(None);
        }
        if !header.is_valid() {
            return Err(if self.position == 0 { TarError::NotATar } else { self.damaged("wrong checksum") });
        }
        self.position += BLOCK_BYTES;
        Ok(Some(header))
    }

    /// Returns the block at the present position.
    fn block(&mut self, spool: &Spool) -> Result<[u8; BLOCK], TarError> {
        let ahead = |this: &Self| {
            let at = usize::try_from(this.position.checked_sub(this.window_at)?).ok()?;
            this.window.get(at..at.checked_add(BLOCK)?)?.try_into().ok()
        };
        if let Some(block) = ahead(self) {
            return Ok(block);
        }
        let left = usize::try_from(self.region.length - self.position).unwrap_or(usize::MAX);
        self.window.resize(left.min(WINDOW), 0);
        self.window_at = self.position;
        spool.read(self.region, self.position, &mut self.window)?;
        ahead(self).ok_or_else(|| self.truncated())
    }

    /// Skips contents of `size` bytes and their padding, and returns where the contents are.
    fn contents(&mut self, size: u64) -> Result<Region, TarError> {
        self.announced = self.position.saturating_add(size);
        let region = self.region.part(self.position, size).ok_or_else(|| self.truncated())?;
        let padded = size.checked_next_multiple_of(BLOCK_BYTES).ok_or_else(|| self.truncated())?;
        // Missing padding at the end of the archive does no harm.
        self.position = (self.position + padded).min(self.region.length);
        Ok(region)
    }

    fn extra(&mut self, spool: &Spool, size: u64) -> Result<Vec<u8>, TarError> {
        if size > EXTRA_MAX {
            return Err(self.damaged("an extended header of more than 1 MiB"));
        }
        let region = self.contents(size)?;
        Ok(spool.bytes(region, EXTRA_MAX, "bytes of an extended header")?)
    }

    fn entry(
        &mut self,
        spool: &Spool,
        header: &Header,
        kind: u8,
        size: u64,
        mut before: Extended,
    ) -> Result<Entry, TarError> {
        let (path, target) = before.take_names(header);
        self.last.clone_from(&path);
        for name in [&path, &target] {
            if name.len() > PATH_MAX {
                return Err(self.damaged("a name of more than 4096 bytes"));
            }
            if name.contains(&0) {
                return Err(self.damaged("a name with a NUL byte"));
            }
        }
        let size = before.size.unwrap_or(size);
        let meta = self.meta(header, &mut before)?;
        let kind = match kind {
            // A file of the oldest format whose name ends in a slash is a directory.
            0 if path.ends_with(b"/") => EntryKind::Directory,
            b'1' => EntryKind::HardLink,
            b'2' => EntryKind::Symlink,
            b'3' => self.device(header).map(|(major, minor)| EntryKind::Character(major, minor))?,
            b'4' => self.device(header).map(|(major, minor)| EntryKind::Block(major, minor))?,
            b'5' => EntryKind::Directory,
            b'6' => EntryKind::Fifo,
            // A directory of an incremental backup with a list of its files.
            b'D' => {
                self.contents(size)?;
                EntryKind::Directory
            }
            b'S' => self.old_sparse(spool, header, size)?,
            b'M' => {
                let feature = "archives of several volumes";
                return Err(TarError::Unsupported { entry: shown(&path), feature });
            }
            _ if before.sparse.length.is_some() => self.pax_sparse(spool, &before.sparse, size)?,
            // Other kinds count as regular files, as POSIX requires.
            _ => EntryKind::File(self.contents(size)?),
        };
        Ok(Entry { path, target, kind, meta })
    }

    /// Returns major and minor number. The kernel has 12 bits for the first and 20 for the second
    /// (include/linux/kdev_t.h).
    fn device(&self, header: &Header) -> Result<(u32, u32), TarError> {
        match (header.number(MAJOR), header.number(MINOR)) {
            (Some(major @ 0..=0xfff), Some(minor @ 0..=0xf_ffff)) => Ok((major, minor)),
            _ => Err(self.damaged("a device number that is out of range")),
        }
    }

    fn meta(&self, header: &Header, before: &mut Extended) -> Result<Meta, TarError> {
        let owner = |extended: Option<u32>, field| {
            let id = extended.or_else(|| header.number(field)).filter(|id| *id != u32::MAX);
            id.ok_or_else(|| self.damaged("an owner that is out of range"))
        };
        let mode: u64 = header.number(MODE).ok_or_else(|| self.damaged("invalid permissions"))?;
        // Times before 1970 in GNU's binary form count as 1970. They are no reason to refuse an archive.
        let old = || Time { seconds: header.number(MTIME).unwrap_or(0), nanoseconds: 0 };
        let Time { seconds: mtime, nanoseconds: mtime_nanos } = before.mtime.unwrap_or_else(old);
        Ok(Meta {
            mode: u16::try_from(mode & 0o7777).unwrap_or(0),
            uid: owner(before.uid, UID)?,
            gid: owner(before.gid, GID)?,
            mtime,
            mtime_nanos,
            xattrs: before.xattrs.drain(..).collect(),
        })
    }
}
