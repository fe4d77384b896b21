//! The parts of a sparse file that have data.

use std::ops::Range;

/// Byte ranges of a file, in order and with holes between them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataParts(pub Vec<Range<u64>>);

impl DataParts {
    /// The parts of a file without holes.
    pub fn whole(size: u64) -> Self {
        let mut parts = Self::default();
        parts.push(0..size);
        parts
    }

    /// Adds a range that neither begins nor ends before the last one.
    pub fn push(&mut self, part: Range<u64>) {
        match self.0.last_mut() {
            _ if part.is_empty() => {}
            Some(last) if last.end >= part.start => last.end = part.end,
            _ => self.0.push(part),
        }
    }

    /// Their total length.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|part| part.end - part.start).sum()
    }

    /// Widens each part to multiples of `unit`, within a file of `size` bytes.
    pub fn aligned(&self, unit: u64, size: u64) -> Self {
        let mut aligned = Self::default();
        for part in &self.0 {
            aligned.push(part.start / unit * unit..part.end.next_multiple_of(unit).min(size));
        }
        aligned
    }

    /// Fills the smallest holes until at most `count` parts are left.
    pub fn at_most(self, count: usize) -> Self {
        let holes = self.0.iter().zip(self.0.iter().skip(1)).map(|(before, after)| before.end..after.start);
        let mut filled: Vec<_> = holes.collect();
        filled.sort_by_key(|hole| hole.end - hole.start);
        filled.truncate(self.0.len().saturating_sub(count));
        filled.extend(self.0);
        filled.sort_by_key(|part| part.start);
        let mut parts = Self::default();
        filled.into_iter().for_each(|part| parts.push(part));
        parts
    }
}
