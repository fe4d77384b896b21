//! The content of a saved disk. A snapshot is like a disk after a power failure, so the kernel must replay
//! its journal. These writes stay in memory.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use blixard_util::remote_disk::SEGMENT_BYTES;

/// The smallest block of ext4.
pub const BLOCK_BYTES: usize = 1024;
/// The blocks of folders and inodes lie close together, and are read one by one.
const SEGMENTS_KEPT: usize = 16;

pub struct Blocks<F> {
    fetch: F,
    /// The last used one comes first.
    segments: VecDeque<(u64, Vec<u8>)>,
    written: BTreeMap<u64, Vec<u8>>,
}

impl<F: FnMut(u64) -> io::Result<Vec<u8>>> Blocks<F> {
    /// `fetch` returns a segment, which may lack zeros at its end.
    pub fn new(fetch: F) -> Self {
        Self { fetch, segments: VecDeque::new(), written: BTreeMap::new() }
    }

    /// Reads whole blocks into a zeroed buffer.
    pub fn read(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        for (at, block) in (offset..).step_by(BLOCK_BYTES).zip(buffer.chunks_mut(BLOCK_BYTES)) {
            if !self.written.contains_key(&at) {
                self.load(at / SEGMENT_BYTES)?;
            }
            let inside = usize::try_from(at % SEGMENT_BYTES).unwrap_or(0);
            let saved = || self.segments.front()?.1.get(inside..);
            let source = self.written.get(&at).map(Vec::as_slice).or_else(saved).unwrap_or_default();
            block.iter_mut().zip(source).for_each(|(byte, from)| *byte = *from);
        }
        Ok(())
    }

    /// Writes whole blocks.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) {
        self.written.extend((offset..).step_by(BLOCK_BYTES).zip(bytes.chunks(BLOCK_BYTES).map(Vec::from)));
    }

    fn load(&mut self, number: u64) -> io::Result<()> {
        let kept = self.segments.iter().position(|(it, _)| *it == number);
        let segment = match kept.and_then(|position| self.segments.remove(position)) {
            Some(segment) => segment,
            None => (number, (self.fetch)(number)?),
        };
        self.segments.push_front(segment);
        self.segments.truncate(SEGMENTS_KEPT);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_across_segments_has_their_bytes_their_zeros_and_what_was_written() {
        let mut fetched = vec![];
        let mut blocks = Blocks::new(|number| {
            fetched.push(number);
            Ok(if number == 1 { vec![7; BLOCK_BYTES + 1] } else { vec![] })
        });
        blocks.write(SEGMENT_BYTES - 1024, &[5; BLOCK_BYTES]);
        let expected = [vec![0; 1024], vec![5; 1024], vec![7; 1025], vec![0; 1023]].concat();
        for _ in 0..2 {
            let mut read = vec![0; 4096];
            blocks.read(SEGMENT_BYTES - 2048, &mut read).unwrap();
            assert_eq!(read, expected);
        }
        assert_eq!(fetched, [0, 1]);
    }
}
