//! Lays out files with large holes as chunks (`EROFS_INODE_CHUNK_BASED`). A map follows the inode, with the
//! first block of each chunk. A chunk of zeros has no blocks.

use super::encode::{BLOCK_BITS, CHUNK_ENTRY, NO_BLOCK};
use super::sink::Sink;
use super::{BLOCK_BYTES, ErofsError};
use crate::parts::DataParts;
use crate::spool::{Region, Spool, SpoolError, is_zero};

/// Fewer zeros in a file are stored as data, so that ordinary images keep their digests.
const HOLES_MIN: u64 = 16 << 20;
/// Sizes of the smallest and the largest chunk, as powers of two.
const BITS_MIN: u32 = 16;
const BITS_MAX: u32 = 30;
/// A chunk with data is usually recognised by this many bytes.
const SAMPLE: usize = 256;

/// The chunks of one file.
pub struct Chunks {
    /// Size of a chunk as a power of two.
    bits: u32,
    size: u64,
    /// The chunks that are stored.
    pub parts: DataParts,
}

impl Chunks {
    /// Returns the chunks with which a file takes the least room, or `None` if it has too few zeros.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn of(contents: Region, spool: &Spool) -> Result<Option<Self>, SpoolError> {
        let size = contents.length;
        if size < HOLES_MIN || !spool.keeps_holes() {
            return Ok(None);
        }
        let data = find_data(contents, spool)?;
        if size - data.bytes() < HOLES_MIN {
            return Ok(None);
        }
        let choices =
            (BITS_MIN..=BITS_MAX).map(|bits| Self { bits, size, parts: data.aligned(1 << bits, size) });
        Ok(choices.min_by_key(|chunks| chunks.map_bytes() + chunks.parts.bytes()))
    }

    /// The value of `erofs_inode_chunk_info`.
    pub fn format(&self) -> u32 {
        self.bits - u32::from(BLOCK_BITS)
    }

    /// Length of the map.
    pub fn map_bytes(&self) -> u64 {
        self.size.div_ceil(1 << self.bits) * CHUNK_ENTRY
    }

    /// Writes the map for chunks that are stored from `block` on.
    ///
    /// # Errors
    /// The image cannot be written.
    pub fn write_map(&self, mut block: u64, sink: &mut Sink<'_>) -> Result<(), ErofsError> {
        let mut parts = self.parts.0.iter().peekable();
        for at in (0..self.size).step_by(1 << self.bits) {
            parts.next_if(|part| part.end <= at);
            let mut entry = NO_BLOCK;
            if parts.peek().is_some_and(|part| part.contains(&at)) {
                entry = u32::try_from(block).map_err(|_| ErofsError::Layout(sink.position))?;
                block += (1 << self.bits) / BLOCK_BYTES;
            }
            sink.write(&entry.to_le_bytes())?;
        }
        Ok(())
    }
}

/// Finds data by its content, because the image must not depend on how the source has stored its zeros.
fn find_data(contents: Region, spool: &Spool) -> Result<DataParts, SpoolError> {
    let (mut parts, mut buffer, mut end) = (DataParts::default(), vec![0; 1 << BITS_MIN], 0);
    while let Some(next) = spool.skip_hole(contents, end)? {
        let start = next >> BITS_MIN << BITS_MIN;
        end = (start + (1 << BITS_MIN)).min(contents.length);
        let length = usize::try_from(end - start).unwrap_or(0);
        for count in [length.min(SAMPLE), length] {
            let piece = buffer.get_mut(..count).unwrap_or_default();
            spool.read(contents, start, piece)?;
            if !is_zero(piece) {
                parts.push(start..end);
                break;
            }
        }
    }
    Ok(parts)
}
