//! Checks memory that is written all the time. A page is verified before it gets its next version, so no
//! write can hide a lost one.
//!
//! The pages are written in turn and slowly. If each were written again during a copy, a host that misses a
//! write would get away with it.

use crate::pattern::{Page, Pages, Stamp};
use crate::tally::Checked;

/// Pages of a piece: 4 MiB.
const PIECE: usize = 1024;
/// Pieces at the start, and at most.
const PIECES: (usize, usize) = (8, 24);
/// Pages of a round.
const BATCH: usize = 16;

pub struct Memory {
    pieces: Vec<Pages>,
    turn: Turn,
}

/// How far the writing is.
#[derive(Clone, Copy)]
struct Turn {
    life: u64,
    /// The version of the pages from `next` on. Those before have the following one.
    version: u64,
    next: usize,
}

impl Turn {
    fn stamp(self, index: usize) -> Stamp {
        let version = self.version + u64::from(index < self.next);
        Stamp { mark: *b"WITNESSM", life: self.life, place: index as u64, version }
    }
}

impl Memory {
    pub fn new(life: u64) -> Self {
        let mut memory = Self { pieces: Vec::new(), turn: Turn { life, version: 0, next: 0 } };
        (0..PIECES.0).for_each(|_| memory.grow());
        memory
    }

    /// Takes new memory into use. A host treats pages that were empty in a snapshot differently.
    pub fn grow(&mut self) {
        if self.pieces.len() < PIECES.1 {
            let mut piece = Pages::new(PIECE);
            let places = self.pieces.len() * PIECE..;
            piece.all().iter_mut().zip(places).for_each(|(page, index)| self.turn.stamp(index).fill(page));
            self.pieces.push(piece);
        }
    }

    /// Verifies and writes the next pages.
    pub fn advance(&mut self) -> Checked {
        let before = self.turn;
        let after = Turn { next: before.next + BATCH, ..before };
        let mut result = Ok(());
        for (index, page) in self.pages().skip(before.next).take(BATCH) {
            result = result.and(before.stamp(index).verify(page));
            after.stamp(index).fill(page);
        }
        let is_last = after.next == self.pieces.len() * PIECE;
        self.turn = if is_last { Turn { version: after.version + 1, next: 0, ..after } } else { after };
        result.map(|()| BATCH as u64)
    }

    /// Verifies all pages. Wrong ones are written again, so that they count only once.
    pub fn verify(&mut self) -> Checked {
        let (turn, mut result) = (self.turn, Ok((self.pieces.len() * PIECE) as u64));
        for (index, page) in self.pages() {
            if let Err(fault) = turn.stamp(index).verify(page) {
                result = result.and(Err(fault));
                turn.stamp(index).fill(page);
            }
        }
        result
    }

    fn pages(&mut self) -> impl Iterator<Item = (usize, &mut Page)> {
        self.pieces.iter_mut().flat_map(Pages::all).enumerate()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_has_missed_a_write_is_found_although_the_writing_goes_on() {
        let mut memory = Memory::new(7);
        let old = *memory.pages().nth(20).unwrap().1;
        assert!((0..2).all(|_| memory.advance().is_ok()));
        *memory.pages().nth(20).unwrap().1 = old;
        memory.grow();
        let faults: Vec<String> = (0..1200).filter_map(|_| memory.advance().err()).collect();
        assert_eq!(faults, ["number 20 has version 0 instead of 1"]);
        assert_eq!(memory.verify(), Ok(9 * 1024));
    }
}
