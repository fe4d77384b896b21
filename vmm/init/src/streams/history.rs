//! The newest output of the workload, in the order in which it came. A position is a number of bytes of both
//! outputs together, counted from the start of the workload.

use std::collections::VecDeque;

use blixard_vmm_api::output::OutputStream;

/// Most bytes that are kept of the workload.
pub const KEPT_MAX: usize = 1 << 20;
/// Maximum number of switches between standard output and standard error that are kept.
const RUNS_MAX: usize = 16 << 10;

/// A bounded buffer with the newest `MOST` bytes of output.
#[derive(Debug, Default)]
pub struct History<const MOST: usize = KEPT_MAX> {
    bytes: VecDeque<u8>,
    begin: u64,
    /// For each piece of one output: which one, and the position of its end.
    runs: VecDeque<(OutputStream, u64)>,
}

fn position(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

impl<const MOST: usize> History<MOST> {
    /// Position of the oldest byte that is kept.
    pub fn begin(&self) -> u64 {
        self.begin
    }

    /// Position after the newest byte.
    pub fn end(&self) -> u64 {
        self.begin + position(self.bytes.len())
    }

    /// What [`Self::begin`] will be when `more` bytes have been added.
    pub fn begin_with(&self, more: usize) -> u64 {
        let surplus = (self.bytes.len() + more).saturating_sub(MOST).min(self.bytes.len());
        let by_runs = self.runs.front().filter(|_| self.runs.len() >= RUNS_MAX).map_or(0, |(_, end)| *end);
        (self.begin + position(surplus)).max(by_runs)
    }

    /// Adds output, and drops the oldest as necessary.
    pub fn push(&mut self, stream: OutputStream, bytes: &[u8]) {
        let begin = self.begin_with(bytes.len());
        let surplus = usize::try_from(begin - self.begin).unwrap_or(usize::MAX);
        self.bytes.drain(..surplus.min(self.bytes.len()));
        self.begin = begin;
        while self.runs.front().is_some_and(|(_, end)| *end <= begin) {
            self.runs.pop_front();
        }
        self.bytes.extend(bytes);
        let end = self.end();
        match self.runs.back_mut() {
            Some((last, until)) if *last == stream => *until = end,
            _ => self.runs.push_back((stream, end)),
        }
    }

    /// At most `most` bytes of one output from position `from` on; `None` at the end.
    pub fn read(&self, from: u64, most: usize) -> Option<(OutputStream, Vec<u8>)> {
        let from = from.max(self.begin);
        let (stream, end) = self.runs.get(self.runs.partition_point(|(_, end)| *end <= from))?;
        let length = usize::try_from(end - from).unwrap_or(usize::MAX).min(most);
        let skip = usize::try_from(from - self.begin).unwrap_or(usize::MAX);
        let (first, second) = self.bytes.as_slices();
        let head = first.get(skip..).unwrap_or_default();
        let tail = second.get(skip.saturating_sub(first.len())..).unwrap_or_default();
        let mut bytes = head.get(..length).unwrap_or(head).to_vec();
        bytes.extend_from_slice(tail.get(..length - bytes.len()).unwrap_or(tail));
        Some((*stream, bytes))
    }
}

#[cfg(test)]
mod tests {
    use blixard_vmm_api::output::OutputStream::{Stderr, Stdout};

    use super::*;

    #[test]
    fn stdout_and_stderr_keep_their_order_and_adjacent_pieces_are_joined() {
        let mut history: History = History::default();
        for (stream, text) in [(Stdout, "a"), (Stdout, "b"), (Stderr, "c"), (Stdout, "d")] {
            history.push(stream, text.as_bytes());
        }
        let read = |from, most| history.read(from, most);
        assert_eq!(read(0, 9), Some((Stdout, b"ab".to_vec())));
        assert_eq!(read(0, 1), Some((Stdout, b"a".to_vec())));
        assert_eq!(read(2, 9), Some((Stderr, b"c".to_vec())));
        assert_eq!((read(3, 9), read(4, 9)), (Some((Stdout, b"d".to_vec())), None));
    }

    #[test]
    fn the_oldest_output_goes_first_and_the_size_is_limited() {
        let mut history: History = History::default();
        let part = |number: u64| vec![(number % 251) as u8; 1000];
        for number in 0..3000 {
            let begin = history.begin_with(1000);
            history.push(Stdout, &part(number));
            assert_eq!(history.begin(), begin);
        }
        assert_eq!((history.end(), history.end() - history.begin()), (3_000_000, KEPT_MAX as u64));
        assert_eq!(history.read(2_998_000, 1000), Some((Stdout, part(2998))));
        assert_eq!(history.read(0, 5).unwrap().1.len(), 5, "a reader that fell behind continues");
        for _ in 0..RUNS_MAX {
            history.push(Stderr, b"e");
            history.push(Stdout, b"o");
        }
        assert!(history.runs.len() <= RUNS_MAX);
        assert_eq!(history.read(history.end() - 2, 9), Some((Stderr, b"e".to_vec())));
    }
}
