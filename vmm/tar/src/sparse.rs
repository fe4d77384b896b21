//! Sparse files. GNU tar has four formats for them (its manual, "Storing Sparse Files"): the old one with a
//! type flag of its own, and three with pax records. All give a map: the position and length of each part.
//! Errors say what is wrong with the map.

use crate::header::{BLOCK, number, parse};

/// Most parts of a map in pax records.
const RECORDED_PARTS_MAX: usize = 200_000;
/// Length of a part in the map of the old format: position and length, 12 bytes each.
const OLD_PART: usize = 24;
/// A number of the old format cannot be read.
pub const MALFORMED: &str = "a number of a sparse file is malformed";
const TOO_MANY: &str = "a sparse file has too many parts";
const NO_DIGIT: &str = "the map of a sparse file contains a non-digit character";

/// The records `GNU.sparse.*` of a pax header.
#[derive(Default)]
pub struct Records {
    pub(crate) name: Option<Vec<u8>>,
    /// Length of the file with its holes.
    pub length: Option<u64>,
    /// The version of the format. In version 1 the map precedes the contents.
    pub major: Option<u32>,
    /// The map of version 0.
    pub map: Map,
}

impl Records {
    /// Reads a record. Returns `None` if its value is invalid.
    pub(crate) fn take(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        if matches!(name, b"map" | b"numblocks") {
            self.major.get_or_insert(0);
        }
        match name {
            b"name" => self.name = Some(value.to_vec()),
            b"size" | b"realsize" => self.length = Some(parse(value)?),
            b"major" => self.major = Some(parse(value)?),
            b"offset" | b"numbytes" => self.map.numbers.push(parse(value)?),
            b"map" if !value.is_empty() => {
                self.map.numbers = value.split(|byte| *byte == b',').map(parse).collect::<Option<_>>()?;
            }
            _ => {}
        }
        (self.map.numbers.len() <= 2 * RECORDED_PARTS_MAX).then_some(())
    }
}

/// A map that is read block by block.
#[derive(Default)]
pub struct Map {
    /// Positions and lengths.
    numbers: Vec<u64>,
    /// How many numbers the map has announced.
    announced: Option<usize>,
    /// The beginning of a number that continues in the next block.
    digits: Vec<u8>,
}

impl Map {
    /// Reads the map in a header of the old format, or a block behind it. Returns whether a block follows.
    pub fn add_old(&mut self, bytes: &[u8], parts_max: usize) -> Result<bool, &'static str> {
        let (parts, rest) = bytes.as_chunks::<OLD_PART>();
        for part in parts.iter().take_while(|[first, ..]| *first != 0) {
            for field in part.chunks(OLD_PART / 2) {
                self.numbers.push(number(field).ok_or(MALFORMED)?);
            }
        }
        let continues = rest.first().is_some_and(|flag| *flag != 0);
        if continues && self.numbers.len() > 2 * parts_max { Err(TOO_MANY) } else { Ok(continues) }
    }

    /// Reads a block of version 1: decimal numbers, each with a line feed, the first of them the number of
    /// parts. Returns whether a block follows.
    pub fn add_lines(&mut self, block: &[u8; BLOCK], parts_max: usize) -> Result<bool, &'static str> {
        for byte in block {
            if matches!(byte, b'0'..=b'9' | b'+') {
                self.digits.push(*byte);
                continue;
            }
            let number: u64 = parse(&self.digits).filter(|_| *byte == b'\n').ok_or(NO_DIGIT)?;
            self.digits.clear();
            if self.announced.is_some() {
                self.numbers.push(number);
            } else {
                let parts = usize::try_from(number).ok().filter(|parts| *parts <= parts_max);
                self.announced = Some(2 * parts.ok_or(TOO_MANY)?);
            }
            if self.announced == Some(self.numbers.len()) {
                return Ok(false);
            }
        }
        if self.digits.len() > BLOCK { Err(NO_DIGIT) } else { Ok(true) }
    }

    /// Returns position and length of each part, if all are in order and inside a file of `size` bytes.
    pub fn parts(&self, size: u64) -> Result<Vec<(u64, u64)>, &'static str> {
        let (mut parts, mut end) = (vec![], 0);
        for pair in self.numbers.chunks(2) {
            let &[at, length] = pair else { return Err(MALFORMED) };
            let next = at.checked_add(length).filter(|next| at >= end && *next <= size);
            end = next.ok_or("the parts of a sparse file overlap or are too long")?;
            parts.push((at, length));
        }
        Ok(parts)
    }
}
