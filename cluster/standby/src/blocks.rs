//! Changes of disks, as they travel and as the journal stores them, and the checksums that find them.
//!
//! A record has the disk (2 bytes), whether data follows (1), the offset (8) and the length (4), all
//! little-endian. A record without data stands for zeros.

use std::io;

use ring::digest::{SHA256, digest};

use crate::disk::{BLOCK, Disk, PIECE, invalid, is_zero};

/// The unit of a comparison.
pub const CHUNK: usize = 64 << 10;
/// Bytes of a record before its data.
const FIELDS: usize = 15;

/// The checksum of a chunk. A CRC would not do: blocks that end with their own CRC all have the same one.
pub type Sum = [u8; 16];
/// Stands for a chunk of zeros, which needs no hashing.
pub const ZEROS: Sum = [0; 16];

/// One change.
#[derive(Clone, Copy)]
pub struct Record<'a> {
    pub disk: usize,
    pub offset: u64,
    pub length: usize,
    pub data: Option<&'a [u8]>,
}

impl<'a> Record<'a> {
    pub fn put(self, out: &mut Vec<u8>) -> io::Result<()> {
        out.extend(u16::try_from(self.disk).map_err(io::Error::other)?.to_le_bytes());
        out.push(self.data.is_some().into());
        out.extend(self.offset.to_le_bytes());
        out.extend(u32::try_from(self.length).map_err(io::Error::other)?.to_le_bytes());
        out.extend_from_slice(self.data.unwrap_or_default());
        Ok(())
    }

    /// Takes the first record from `bytes`. `None`, and nothing is taken, if it is incomplete or too long.
    pub fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let (disk, rest) = bytes.split_first_chunk()?;
        let (has_data, rest) = rest.split_first()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let length = usize::try_from(u32::from_le_bytes(*length)).ok().filter(|it| *it <= PIECE)?;
        let (data, rest) = rest.split_at_checked(if *has_data == 0 { 0 } else { length })?;
        *bytes = rest;
        let (disk, offset) = (u16::from_le_bytes(*disk).into(), u64::from_le_bytes(*offset));
        Some(Self { disk, offset, length, data: (*has_data != 0).then_some(data) })
    }

    pub fn apply(self, disk: &dyn Disk) -> io::Result<()> {
        match self.data {
            Some(data) => disk.write(data, self.offset),
            None => disk.clear(self.offset, self.length as u64),
        }
    }
}

/// Appends records for these bytes of a disk. Blocks of zeros get none of their bytes.
pub fn put(out: &mut Vec<u8>, disk: usize, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
    while let Some(zeros) = bytes.chunks(BLOCK).next().map(is_zero) {
        let length = bytes.chunks(BLOCK).take_while(|block| is_zero(block) == zeros).map(<[u8]>::len).sum();
        let (run, rest) = bytes.split_at(length);
        Record { disk, offset, length, data: (!zeros).then_some(run) }.put(out)?;
        (offset, bytes) = (offset + length as u64, rest);
    }
    Ok(())
}

/// Calls `each` with the records in a range of a file. Returns the CRC of the range.
pub fn replay(
    file: &dyn Disk,
    range: std::ops::Range<u64>,
    mut each: impl FnMut(Record) -> io::Result<()>,
) -> io::Result<u32> {
    let (mut at, mut crc, mut buffer) = (range.start, 0, Vec::new());
    while at < range.end {
        buffer.resize(usize::try_from(range.end - at).unwrap_or(usize::MAX).min(PIECE + FIELDS), 0);
        file.read(&mut buffer, at)?;
        let mut rest = buffer.as_slice();
        while let Some(record) = Record::take(&mut rest) {
            each(record)?;
        }
        let (whole, _) = buffer.split_at(buffer.len() - rest.len());
        if whole.is_empty() {
            return Err(invalid("the journal is damaged"));
        }
        (at, crc) = (at + whole.len() as u64, crc32c::crc32c_append(crc, whole));
    }
    Ok(crc)
}

pub fn sum(chunk: &[u8]) -> Sum {
    if is_zero(chunk) {
        return ZEROS;
    }
    digest(&SHA256, chunk).as_ref().first_chunk().copied().unwrap_or([1; 16])
}

/// Reads chunks in ascending order, and skips holes.
pub struct Chunks<'a> {
    disk: &'a dyn Disk,
    size: u64,
    /// Nothing before this has data, from the last chunk on.
    data: u64,
    buffer: Vec<u8>,
}

impl<'a> Chunks<'a> {
    pub fn new(disk: &'a dyn Disk) -> io::Result<Self> {
        Ok(Self { disk, size: disk.size()?, data: 0, buffer: vec![0; CHUNK] })
    }

    /// A whole chunk, with zeros beyond the end of the disk. `None` for a hole.
    pub fn at(&mut self, offset: u64) -> io::Result<Option<&[u8]>> {
        if offset >= self.size {
            return Ok(None);
        }
        if self.data <= offset {
            self.data = self.disk.data_from(offset)?.unwrap_or(u64::MAX);
        }
        if self.data >= offset + CHUNK as u64 {
            return Ok(None);
        }
        let length = usize::try_from(self.size - offset).unwrap_or(CHUNK).min(CHUNK);
        let (inside, beyond) = self.buffer.split_at_mut(length);
        beyond.fill(0);
        self.disk.read(inside, offset)?;
        Ok(Some(&self.buffer))
    }
}
