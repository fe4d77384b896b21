//! The files of a series consist of frames: length (4 bytes, little-endian), SHA-256 of the content, content.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use anyhow::{Context, bail, ensure};
use sha2::{Digest, Sha256};

/// Bytes of a frame before its content.
const HEAD: u64 = 36;
/// Largest content in bytes. It limits the memory that a damaged length can take.
const CONTENT_BYTES_MAX: u32 = 128 << 20;

/// Writes a frame, and returns its size in bytes.
pub(super) fn write(file: &mut impl Write, content: &[u8]) -> io::Result<u64> {
    let length = u32::try_from(content.len()).ok().filter(|length| *length <= CONTENT_BYTES_MAX);
    let length = length.ok_or_else(|| io::Error::other("an entry is too long"))?;
    file.write_all(&[length.to_le_bytes().as_slice(), Sha256::digest(content).as_slice()].concat())?;
    file.write_all(content)?;
    Ok(HEAD + u64::from(length))
}

/// Reads the frames in the first bytes of a file. It does not move the file's offset.
pub(super) struct Frames<'a> {
    file: &'a File,
    /// The name of the file, for messages.
    name: &'static str,
    at: u64,
    end: u64,
}

impl<'a> Frames<'a> {
    pub fn new(file: &'a File, name: &'static str, end: u64) -> Self {
        Self { file, name, at: 0, end }
    }

    /// The content of the next frame; `None` at the end.
    pub fn read(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        if self.at >= self.end {
            return Ok(None);
        }
        let (mut length, mut sum) = ([0; 4], [0; 32]);
        self.fill(&mut length, self.at)?;
        self.fill(&mut sum, self.at + 4)?;
        let length = u32::from_le_bytes(length);
        let next = self.at + HEAD + u64::from(length);
        let changed = || format!("its file {:?} has changed after byte {}", self.name, self.at);
        ensure!(length <= CONTENT_BYTES_MAX && next <= self.end, changed());
        let mut content = vec![0; usize::try_from(length)?];
        self.fill(&mut content, self.at + HEAD)?;
        ensure!(Sha256::digest(&content).as_slice() == sum, changed());
        self.at = next;
        Ok(Some(content))
    }

    fn fill(&self, bytes: &mut [u8], at: u64) -> anyhow::Result<()> {
        match self.file.read_exact_at(bytes, at) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                bail!("its file {:?} was cut off, and has less than {} bytes", self.name, self.end)
            }
            read => read.with_context(|| format!("cannot read its file {:?}", self.name)),
        }
    }
}
