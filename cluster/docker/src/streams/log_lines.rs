//! Splits a log of the node, in which each line begins with its time, into lines.

use std::collections::VecDeque;

use blixard_vmm_api::output::OutputStream;

/// Longer than any time that a node writes.
const TIME_BYTES_MAX: usize = 40;

/// A line, or as much of it as has arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    pub from: OutputStream,
    /// As in RFC 3339, so times sort as text. It is empty for the serial console.
    pub time: String,
    /// It is not the rest of an earlier piece.
    pub begins: bool,
    pub bytes: Vec<u8>,
}

impl Line {
    /// The line after its time, with Docker's nine decimals.
    pub fn with_time(&self) -> Vec<u8> {
        match self.time.strip_suffix('Z').filter(|_| self.begins) {
            Some(time) => [time.as_bytes(), b"000000Z ", &self.bytes].concat(),
            None => self.bytes.clone(),
        }
    }
}

#[derive(Debug)]
pub struct Splitter {
    from: OutputStream,
    time: String,
    at: At,
    pub lines: VecDeque<Line>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum At {
    Time,
    Beginning,
    Rest,
}

impl Splitter {
    pub fn new(from: OutputStream) -> Self {
        Self { from, time: String::new(), at: At::Time, lines: VecDeque::new() }
    }

    pub fn add(&mut self, bytes: &[u8]) {
        for mut piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            while self.at == At::Time
                && let Some((&byte, rest)) = piece.split_first()
            {
                piece = rest;
                if byte == b' ' || self.time.len() == TIME_BYTES_MAX {
                    self.at = At::Beginning;
                } else {
                    self.time.push(byte.into());
                }
            }
            if piece.is_empty() {
                continue;
            }
            let (from, begins) = (self.from, self.at == At::Beginning);
            self.lines.push_back(Line { from, time: self.time.clone(), begins, bytes: piece.to_vec() });
            self.at = At::Rest;
            if piece.ends_with(b"\n") {
                (self.at, self.time) = (At::Time, String::new());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_keep_their_bytes_wherever_the_log_is_cut() {
        let log = b"2026-01-02T03:04:05.006Z a b\n2026-01-02T03:04:05.007Z \n no time\n2026-01-02T03:04:06.000Z  end";
        for size in 1..=log.len() {
            let mut splitter = Splitter::new(OutputStream::Stdout);
            log.chunks(size).for_each(|part| splitter.add(part));
            let plain: Vec<u8> = splitter.lines.iter().flat_map(|line| line.bytes.clone()).collect();
            assert_eq!(plain, b"a b\n\nno time\n end");
            let timed = String::from_utf8(splitter.lines.iter().flat_map(Line::with_time).collect()).unwrap();
            let first = "2026-01-02T03:04:05.006000000Z a b\n2026-01-02T03:04:05.007000000Z \n";
            assert_eq!(timed, format!("{first}no time\n2026-01-02T03:04:06.000000000Z  end"));
        }
    }
}
