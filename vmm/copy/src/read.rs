//! Reads a tar stream of any origin: ustar, pax(1), and GNU tar with its long names and sparse files. Memory
//! is bounded, whatever the stream contains.

use std::io::{self, ErrorKind, Read};

use blixard_tar::header::{BLOCK, GID, Header, MAJOR, MINOR, MODE, SIZE, SPARSE_MAP, SPARSE_SIZE, UID};
use blixard_tar::pax::{EXTRA_MAX, Extended};
use blixard_tar::sparse::{MALFORMED, Map};

use crate::entry::{Entry, Kind, Time};

/// Maximum number of parts of a sparse file.
const PARTS_MAX: usize = 1 << 20;

/// The files of a stream. The content of a file is read between two calls of [`Reader::next_entry`].
#[derive(Debug)]
pub struct Reader<R> {
    input: R,
    /// Bytes of the current content.
    left: u64,
    /// Bytes after it that fill its last block.
    padding: u64,
}

fn wrong(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the tar stream is not valid: {what}"))
}

impl<R: Read> Reader<R> {
    /// Reads from `input`.
    pub fn new(input: R) -> Self {
        Self { input, left: 0, padding: 0 }
    }

    /// Returns the next file, or `None` at the end of the stream.
    ///
    /// # Errors
    /// The stream cannot be read, is not a tar, or ends before its end marker.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        let mut extra = Extended::default();
        loop {
            self.skip()?;
            let header = Header(self.block()?);
            if header.is_empty() {
                // What follows only fills the last record.
                io::copy(&mut self.input, &mut io::sink())?;
                return Ok(None);
            }
            check(&header)?;
            let size = header.number(SIZE).ok_or_else(|| wrong("a size is not a number"))?;
            self.has(size);
            match header.kind() {
                kind @ (b'x' | b'L' | b'K') => {
                    extra.add(kind, &self.text()?).ok_or_else(|| wrong("an extended header is malformed"))?;
                }
                // Settings for all files, such as the comment of `git archive`, and the name of the archive.
                b'g' | b'V' => {}
                _ => return self.entry(&header, size, extra).map(Some),
            }
        }
    }

    /// Reads the content of the current file. Returns 0 at its end.
    ///
    /// # Errors
    /// The stream cannot be read, or ends early.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let most = usize::try_from(self.left).unwrap_or(usize::MAX).min(buffer.len());
        let Some(buffer) = buffer.get_mut(..most).filter(|buffer| !buffer.is_empty()) else { return Ok(0) };
        loop {
            match self.input.read(buffer) {
                Ok(0) => return Err(ended()),
                Ok(length) => {
                    self.left -= u64::try_from(length).unwrap_or(0);
                    return Ok(length);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn has(&mut self, size: u64) {
        (self.left, self.padding) = (size, size.wrapping_neg() % 512);
    }

    fn skip(&mut self) -> io::Result<()> {
        let rest = self.left.saturating_add(self.padding);
        (self.left, self.padding) = (0, 0);
        let skipped = io::copy(&mut self.input.by_ref().take(rest), &mut io::sink())?;
        if skipped == rest { Ok(()) } else { Err(ended()) }
    }

    fn fill(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let filled = self.input.read_exact(buffer);
        filled.map_err(|error| if error.kind() == ErrorKind::UnexpectedEof { ended() } else { error })
    }

    fn block(&mut self) -> io::Result<[u8; BLOCK]> {
        let mut block = [0; BLOCK];
        self.fill(&mut block).map(|()| block)
    }

    /// Reads a whole content that describes the next file.
    fn text(&mut self) -> io::Result<Vec<u8>> {
        if self.left > EXTRA_MAX {
            return Err(wrong("an extended header is too long"));
        }
        let mut text = vec![0; usize::try_from(self.left).unwrap_or(0)];
        self.left = 0;
        self.fill(&mut text)?;
        Ok(text)
    }

    fn entry(&mut self, header: &Header, size: u64, mut extra: Extended) -> io::Result<Entry> {
        let (mut path, link) = extra.take_names(header);
        let small = |field| header.number::<u32>(field).ok_or_else(|| wrong("a field is not a number"));
        let type_ = header.kind();
        let kind = match type_ {
            b'1' => Kind::Same(link),
            b'2' => Kind::Link(link),
            b'3' | b'4' => Kind::Device { is_block: type_ == b'4', number: (small(MAJOR)?, small(MINOR)?) },
            b'5' | b'D' => Kind::Folder,
            b'6' => Kind::Pipe,
            b'M' => return Err(wrong("it is part of a multi-volume archive")),
            // Before POSIX, a slash was the only sign of a folder.
            _ if path.ends_with(b"/") && extra.sparse.major.is_none() => Kind::Folder,
            _ => Kind::File,
        };
        while path.len() > 1 && path.ends_with(b"/") {
            path.pop();
        }
        // Only files have a content. Some programs write the size of the file for links too.
        let size = if type_ == b'D' || kind == Kind::File { extra.size.unwrap_or(size) } else { 0 };
        self.has(size);
        let mut entry = Entry {
            path,
            kind,
            mode: small(MODE)? & 0o7777,
            owner: (extra.uid.map_or_else(|| small(UID), Ok)?, extra.gid.map_or_else(|| small(GID), Ok)?),
            time: extra.mtime.unwrap_or(Time { seconds: header.signed_mtime().unwrap_or(0), nanoseconds: 0 }),
            size,
            parts: None,
            attributes: extra.xattrs,
        };
        if type_ == b'S' {
            entry.size = header.number(SPARSE_SIZE).ok_or_else(|| wrong(MALFORMED))?;
            entry.parts = Some(self.old_map(header)?.parts(entry.size).map_err(wrong)?);
        } else if entry.kind == Kind::File && extra.sparse.major.is_some() {
            if extra.sparse.major != Some(1) {
                return Err(wrong("its sparse files are in GNU's format 0; create it with tar --format=gnu"));
            }
            entry.size = extra.sparse.length.ok_or_else(|| wrong("a sparse file has no size"))?;
            entry.parts = Some(self.map()?.parts(entry.size).map_err(wrong)?);
        }
        Ok(entry)
    }

    /// The map of GNU's older format: four parts in the header, and others in blocks after it.
    fn old_map(&mut self, header: &Header) -> io::Result<Map> {
        let mut map = Map::default();
        if map.add_old(header.bytes(SPARSE_MAP), PARTS_MAX).map_err(wrong)? {
            while map.add_old(&self.block()?, PARTS_MAX).map_err(wrong)? {}
        }
        Ok(map)
    }

    /// The map at the beginning of the content.
    fn map(&mut self) -> io::Result<Map> {
        let mut map = Map::default();
        while self.left >= 512 {
            self.left -= 512;
            if !map.add_lines(&self.block()?, PARTS_MAX).map_err(wrong)? {
                return Ok(map);
            }
        }
        Err(wrong("the map of a sparse file is too short"))
    }
}

fn ended() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the tar stream ended before its end marker")
}

fn check(header: &Header) -> io::Result<()> {
    if header.is_valid() {
        return Ok(());
    }
    let packed: [&[u8]; 4] = [b"\x1f\x8b", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd", b"BZh"];
    Err(wrong(if packed.iter().any(|magic| header.0.starts_with(magic)) {
        "it is compressed; decompress it first, for example with zcat"
    } else {
        "a header has a wrong checksum"
    }))
}
