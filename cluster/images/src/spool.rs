//! Stores expanded archives during an import, in an unnamed file in a directory of the caller. The contents
//! of an image's files stay there until they are copied into the image. Only their positions are kept in
//! memory.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use ring::digest::{Context, SHA256};

use crate::hash::{self, Buffers, Hasher};
use crate::limits::{Budget, LimitReached, Reserve};

/// A part of a spool's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Region {
    /// 0 for stored data, else the number of an adopted file.
    file: usize,
    offset: u64,
    /// Length in bytes.
    pub length: u64,
}

impl Region {
    /// Returns the part of this region that begins at `offset` and has `length` bytes, or `None` if it is not
    /// within the region.
    pub fn part(self, offset: u64, length: u64) -> Option<Self> {
        let end = offset.checked_add(length)?;
        (end <= self.length).then_some(Self { file: self.file, offset: self.offset + offset, length })
    }
}

/// Why spooling failed.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// The spool directory cannot be used.
    #[error("cannot write to the spool directory {directory}")]
    Write {
        /// The directory.
        directory: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A spool file cannot be read.
    #[error("cannot read the spool file")]
    Read(#[source] io::Error),
    /// The source failed, or its data cannot be decompressed.
    #[error("cannot read the source")]
    Source(#[source] io::Error),
    /// A digest cannot be computed.
    #[error("cannot compute a digest")]
    Hash(#[source] io::Error),
    /// A limit was exceeded.
    #[error(transparent)]
    Limit(#[from] LimitReached),
}

/// Most bytes that are stored, and hashed, at once.
const PIECE: usize = 256 << 10;
/// The block size of most file systems.
const BLOCK: u64 = 4096;
/// The length of a source is forecast after this many zeros, and again whenever their number has doubled.
const FIRST_CHECK: u64 = 16 << 20;

/// Tells from the start of a source how many more bytes it has at least.
pub type Forecast = fn(&Spool, Region) -> u64;

/// All data of one import: an unnamed file for what is stored, and files that are read where they are.
#[derive(Debug)]
pub struct Spool {
    directory: PathBuf,
    stored: Option<File>,
    /// Length of the stored data.
    end: u64,
    adopted: Vec<File>,
    /// Shared with the spools of other threads.
    budget: Arc<Mutex<Budget>>,
    /// Absent: holes count as data.
    holes: Option<Arc<Mutex<Budget>>>,
    forecast: Forecast,
    reserve: Reserve,
    buffers: Buffers,
}

impl Spool {
    /// Creates an empty spool in `directory` that stores at most `bytes`, and leaves `free_bytes` of the
    /// file system free.
    pub fn new(directory: &Path, bytes: u64, free_bytes: u64) -> Self {
        let budget = Arc::new(Mutex::new(Budget::new("bytes after decompression", bytes)));
        let reserve = Reserve::new(directory, free_bytes);
        Self {
            directory: directory.into(),
            stored: None,
            end: 0,
            adopted: vec![],
            budget,
            holes: None,
            forecast: |_, _| 0,
            reserve,
            buffers: Buffers::default(),
        }
    }

    /// Gives holes a limit of their own, unless `bytes` is 0. Decompressing zeros up to that limit can take
    /// an hour, so a source is refused as soon as `forecast` shows that it will not fit.
    pub fn allowing_holes(self, bytes: u64, forecast: Forecast) -> Self {
        let holes = (bytes > 0).then(|| Arc::new(Mutex::new(Budget::new("bytes in holes", bytes))));
        Self { holes, forecast, ..self }
    }

    /// Whether holes are told from data.
    pub fn keeps_holes(&self) -> bool {
        self.holes.is_some()
    }

    /// Creates an empty spool for another thread, with the same limits.
    pub fn sibling(&self) -> Self {
        Self {
            directory: self.directory.clone(),
            stored: None,
            end: 0,
            adopted: vec![],
            budget: Arc::clone(&self.budget),
            holes: self.holes.clone(),
            forecast: self.forecast,
            reserve: self.reserve.clone(),
            buffers: Buffers::default(),
        }
    }

    /// Takes over what a sibling has stored, and makes `regions` of it regions of this spool.
    pub fn join<'a>(&mut self, sibling: Self, regions: impl Iterator<Item = &'a mut Region>) {
        self.adopted.extend(sibling.stored);
        regions.for_each(|region| region.file = self.adopted.len());
    }

    /// Closes the files in another thread, because the kernel is slow to free large ones.
    pub fn close_later(self) {
        // Without a thread they are closed here.
        std::thread::Builder::new().name("close".into()).spawn(move || drop(self)).ok();
    }

    fn count(&self, bytes: u64) -> Result<(), LimitReached> {
        ignore_poison(self.budget.lock()).take(bytes)
    }

    fn count_hole(&self, bytes: u64) -> Result<(), LimitReached> {
        ignore_poison(self.holes.as_ref().unwrap_or(&self.budget).lock()).take(bytes)
    }

    /// Fails if the rest of a source cannot fit, however much of it is zeros.
    fn check_rest(&self, start: Region) -> Result<(), LimitReached> {
        let rest = (self.forecast)(self, start);
        let mut data = *ignore_poison(self.budget.lock());
        match self.holes.as_ref().map(|holes| *ignore_poison(holes.lock())) {
            Some(mut holes) => holes.take(rest.saturating_sub(data.left())),
            None => data.take(rest),
        }
    }

    /// Stores all of `source`.
    ///
    /// # Errors
    /// The source cannot be read, the directory is full, or the limit is exceeded.
    pub fn take(&mut self, source: &mut dyn Read) -> Result<Region, SpoolError> {
        self.store(source, None)
    }

    /// Stores all of `source`. Returns where it is, and its SHA-256.
    ///
    /// # Errors
    /// See [`Self::take`].
    pub fn take_hashed(&mut self, source: &mut dyn Read) -> Result<(Region, [u8; 32]), SpoolError> {
        let hasher = Hasher::start().map_err(SpoolError::Hash)?;
        let region = self.store(source, Some(&hasher))?;
        Ok((region, hasher.finish().map_err(SpoolError::Hash)?))
    }

    fn store(&mut self, source: &mut dyn Read, hasher: Option<&Hasher>) -> Result<Region, SpoolError> {
        let (offset, mut zeros, mut next_check) = (self.end, 0, FIRST_CHECK);
        loop {
            let mut buffer = self.buffers.take(PIECE);
            let filled = read_full(source, &mut buffer).map_err(SpoolError::Source)?;
            // A shortened buffer cannot be used again, and there are many small sources without a digest.
            if hasher.is_some() {
                buffer.truncate(filled);
            }
            let buffer = Arc::new(buffer);
            self.buffers.keep(Arc::clone(&buffer));
            let Some(piece @ [_, ..]) = buffer.get(..filled) else {
                return Ok(Region { file: 0, offset, length: self.end - offset });
            };
            if let Some(hasher) = hasher {
                hasher.add(&buffer).map_err(SpoolError::Hash)?;
            }
            let length = u64::try_from(piece.len()).unwrap_or(u64::MAX);
            if is_zero(piece) {
                self.count_hole(length)?;
                self.hollow(length)?;
                zeros += length;
                if zeros >= next_check {
                    next_check *= 2;
                    self.check_rest(Region { file: 0, offset, length: self.end - offset })?;
                }
            } else {
                self.count(length)?;
                self.write(piece, self.end)?;
                self.end += length;
            }
        }
    }

    /// Adds zeros, which take no room on the disk and do not count as data. [`Self::fill`] replaces them.
    ///
    /// # Errors
    /// The file cannot be that long.
    pub fn hollow(&mut self, length: u64) -> Result<Region, SpoolError> {
        let offset = self.end;
        self.end = offset.saturating_add(length);
        let end = self.end;
        let grown = self.file()?.set_len(end);
        grown.map_err(|source| SpoolError::Write { directory: self.directory.clone(), source })?;
        Ok(Region { file: 0, offset, length })
    }

    /// Writes `bytes` at `at` of a region that [`Self::hollow`] has made.
    ///
    /// # Errors
    /// The range is not within the region, the directory is full, or the limit is exceeded.
    pub fn fill(&mut self, region: Region, at: u64, bytes: &[u8]) -> Result<(), SpoolError> {
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        self.count(length)?;
        let outside = || SpoolError::Read(io::ErrorKind::UnexpectedEof.into());
        let part = region.part(at, length).ok_or_else(outside)?;
        self.write(bytes, part.offset)
    }

    /// Stores a file with holes: its parts with their positions in it.
    ///
    /// # Errors
    /// The directory is full, a part cannot be read, or the limit is exceeded.
    pub fn with_holes(&mut self, length: u64, parts: &[(u64, Region)]) -> Result<Region, SpoolError> {
        // Even the smallest part takes a block of the disk.
        let data =
            parts.iter().map(|(_, part)| part.length.max(BLOCK)).fold(0, u64::saturating_add).min(length);
        self.count(data)?;
        self.count_hole(length - data)?;
        let whole = self.hollow(length)?;
        let mut buffer = vec![0; PIECE];
        for (at, part) in parts {
            let mut position = 0;
            while position < part.length {
                let left = usize::try_from(part.length - position).unwrap_or(usize::MAX);
                let count = left.min(buffer.len());
                let Some(piece) = buffer.get_mut(..count) else { break };
                self.read(*part, position, piece)?;
                self.write(piece, whole.offset + at + position)?;
                position += u64::try_from(count).unwrap_or(u64::MAX);
            }
        }
        Ok(whole)
    }

    /// The file for stored data.
    fn file(&mut self) -> Result<&File, SpoolError> {
        let file = match self.stored.take() {
            Some(file) => file,
            None => tempfile::tempfile_in(&self.directory)
                .map_err(|source| SpoolError::Write { directory: self.directory.clone(), source })?,
        };
        Ok(self.stored.insert(file))
    }

    fn write(&mut self, bytes: &[u8], at: u64) -> Result<(), SpoolError> {
        let room = self.reserve.take(u64::try_from(bytes.len()).unwrap_or(u64::MAX));
        let written = match room {
            Ok(()) => self.file()?.write_all_at(bytes, at),
            full => full,
        };
        written.map_err(|source| SpoolError::Write { directory: self.directory.clone(), source })
    }

    /// Adds a file that is read where it is.
    ///
    /// # Errors
    /// Its length is unknown.
    pub fn adopt(&mut self, file: File) -> io::Result<Region> {
        let length = file.metadata()?.len();
        self.adopted.push(file);
        Ok(Region { file: self.adopted.len(), offset: 0, length })
    }

    /// Closes the file of `region` if it was adopted last. Nothing may refer to it any more.
    pub fn release(&mut self, region: Region) {
        if region.file > 0 && region.file == self.adopted.len() {
            self.adopted.pop();
        }
    }

    /// Returns a reader of one region.
    ///
    /// # Errors
    /// There are too many open files.
    pub fn reader(&self, region: Region) -> Result<Window, SpoolError> {
        let file = self.of(region)?.try_clone().map_err(SpoolError::Read)?;
        Ok(Window { file, region, position: 0 })
    }

    fn of(&self, region: Region) -> Result<&File, SpoolError> {
        let file = match region.file.checked_sub(1) {
            None => self.stored.as_ref(),
            Some(adopted) => self.adopted.get(adopted),
        };
        file.ok_or_else(|| SpoolError::Read(io::ErrorKind::NotFound.into()))
    }

    /// Fills `buffer` from `offset` of `region`.
    ///
    /// # Errors
    /// The range is not within the region, or the file cannot be read.
    pub fn read(&self, region: Region, offset: u64, buffer: &mut [u8]) -> Result<(), SpoolError> {
        let wanted = u64::try_from(buffer.len()).unwrap_or(u64::MAX);
        let outside = || SpoolError::Read(io::ErrorKind::UnexpectedEof.into());
        let part = region.part(offset, wanted).ok_or_else(outside)?;
        if buffer.is_empty() {
            return Ok(());
        }
        self.of(part)?.read_exact_at(buffer, part.offset).map_err(SpoolError::Read)
    }

    /// Returns the first position in `region` from `offset` on that may have data.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn skip_hole(&self, region: Region, offset: u64) -> Result<Option<u64>, SpoolError> {
        match lseek(self.of(region)?, (region.offset + offset).cast_signed(), Whence::SeekData) {
            Ok(at) => Ok(Some(at.cast_unsigned() - region.offset).filter(|at| *at < region.length)),
            Err(Errno::ENXIO) => Ok(None),
            Err(errno) => Err(SpoolError::Read(errno.into())),
        }
    }

    /// Returns all bytes of a short region.
    ///
    /// # Errors
    /// The region is longer than `most`, or cannot be read.
    pub fn bytes(&self, region: Region, most: u64, what: &'static str) -> Result<Vec<u8>, SpoolError> {
        Budget::new(what, most).take(region.length)?;
        let mut bytes = vec![0; usize::try_from(region.length).unwrap_or(0)];
        self.read(region, 0, &mut bytes)?;
        Ok(bytes)
    }

    /// Copies a region to a new unnamed file.
    ///
    /// # Errors
    /// The directory is full, or the region cannot be read.
    pub fn copy(&mut self, region: Region) -> Result<File, SpoolError> {
        let directory = self.directory.clone();
        let failed = |source| SpoolError::Write { directory: directory.clone(), source };
        self.reserve.take(region.length).map_err(failed)?;
        let mut file = tempfile::tempfile_in(&self.directory).map_err(failed)?;
        self.each(region, |part| file.write_all(part).map_err(failed))?;
        Ok(file)
    }

    /// Reads a region piece by piece.
    fn each(
        &self,
        region: Region,
        mut take: impl FnMut(&[u8]) -> Result<(), SpoolError>,
    ) -> Result<(), SpoolError> {
        let mut buffer = vec![0; 128 << 10];
        let mut position = 0;
        while position < region.length {
            let left = usize::try_from(region.length - position).unwrap_or(usize::MAX);
            let count = left.min(buffer.len());
            let Some(part) = buffer.get_mut(..count) else { break };
            self.read(region, position, part)?;
            take(part)?;
            position += u64::try_from(count).unwrap_or(u64::MAX);
        }
        Ok(())
    }

    /// Returns the SHA-256 of a source.
    ///
    /// # Errors
    /// The source cannot be read.
    pub fn digest(source: &mut dyn Read) -> Result<[u8; 32], SpoolError> {
        let mut hash = Context::new(&SHA256);
        let mut buffer = vec![0; PIECE];
        loop {
            match source.read(&mut buffer) {
                Ok(0) => return Ok(hash::digest(hash)),
                Ok(count) => hash.update(buffer.get(..count).unwrap_or(&[])),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(SpoolError::Read(error)),
            }
        }
    }
}

/// Whether all bytes are zero. The inner loop has no exit, so that the compiler vectorises it.
pub fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(1024).all(|piece| piece.iter().fold(0, |all, byte| all | byte) == 0)
}

/// Reads until `buffer` is full or the source ends, and returns the number of bytes. `read_to_end` would
/// begin with small reads, and a gzip decoder copies its window after each read.
fn read_full(source: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while let Some(rest) = buffer.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        match source.read(rest) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Reads one region from start to end.
pub struct Window {
    file: File,
    region: Region,
    position: u64,
}

impl Read for Window {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.region.length - self.position).unwrap_or(usize::MAX);
        let count = buffer.len().min(left);
        let part = buffer.get_mut(..count).unwrap_or(&mut []);
        let count = self.file.read_at(part, self.region.offset + self.position)?;
        self.position += u64::try_from(count).unwrap_or(0);
        Ok(count)
    }
}
