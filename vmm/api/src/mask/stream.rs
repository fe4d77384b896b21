//! Masks output that arrives in parts. Such output has no limit, so the values are indexed instead of it.

use super::{LINE_MIN, MASK, PIECE, for_each_form};

/// The low bits of an entry of the index hold the length of a piece. The others hold its position.
const LENGTH_BITS: u32 = 4;
/// Fewest bytes of the filter.
const FILTER_MIN: usize = 4 << 10;

/// An index of all pieces of some values. It needs about 6 bytes for each byte of the forms of the values.
pub struct Pieces {
    /// All forms of the values.
    text: Vec<u8>,
    /// One entry for each piece, sorted by the bytes of the pieces.
    entries: Vec<u32>,
    /// Bit `n` is set if there is a piece of `n` bytes.
    lengths: u32,
    /// A bit for the hash of the beginning of each piece. Most positions of the output then need no search.
    filter: Vec<u8>,
}

fn piece_of(text: &[u8], entry: u32) -> &[u8] {
    let (at, length) = ((entry >> LENGTH_BITS) as usize, (entry % (1 << LENGTH_BITS)) as usize);
    text.get(at..at + length).unwrap_or_default()
}

/// The byte and the bit for these bytes in a filter of `size` bytes. `None` if they are too few for a piece.
fn place_in_filter(bytes: &[u8], size: usize) -> Option<(usize, u8)> {
    let hash = u32::from_le_bytes(*bytes.first_chunk::<LINE_MIN>()?).wrapping_mul(0x9e37_79b1);
    let bit = usize::try_from((u64::from(hash) * size as u64) >> 29).ok()?;
    Some((bit / 8, 1 << (bit % 8)))
}

impl Pieces {
    /// Indexes values. Their forms must have less than 256 MiB; the limits of secrets allow about a tenth.
    pub fn of<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let (mut text, mut entries, mut lengths) = (Vec::<u8>::new(), Vec::<u32>::new(), 0_u32);
        for_each_form(values, |form| {
            let length = form.len().min(PIECE);
            let positions = text.len()..=text.len() + form.len() - length;
            entries.extend(positions.filter_map(|at| u32::try_from((at << LENGTH_BITS) | length).ok()));
            text.extend_from_slice(form);
            lengths |= 1_u32 << length;
        });
        entries.sort_unstable_by_key(|entry| piece_of(&text, *entry));
        entries.dedup_by_key(|entry| piece_of(&text, *entry));
        entries.shrink_to_fit();
        let size = entries.len().max(FILTER_MIN);
        let mut filter = vec![0_u8; size];
        for (at, bit) in entries.iter().filter_map(|entry| place_in_filter(piece_of(&text, *entry), size)) {
            if let Some(bits) = filter.get_mut(at) {
                *bits |= bit;
            }
        }
        Self { text, entries, lengths, filter }
    }

    /// The length of the longest piece with which `bytes` begin.
    fn longest_at(&self, bytes: &[u8]) -> Option<usize> {
        let (at, bit) = place_in_filter(bytes, self.filter.len())?;
        if self.filter.get(at)? & bit == 0 {
            return None;
        }
        let is_piece = |start: &[u8]| {
            self.entries.binary_search_by(|entry| piece_of(&self.text, *entry).cmp(start)).is_ok()
        };
        let mut lengths = (LINE_MIN..=PIECE).filter(|length| self.lengths & (1_u32 << *length) != 0);
        lengths.rfind(|length| bytes.get(..*length).is_some_and(is_piece))
    }

    /// Whether more output can make a piece of `tail`.
    fn may_continue(&self, tail: &[u8]) -> bool {
        let next = self.entries.partition_point(|entry| piece_of(&self.text, *entry) <= tail);
        self.entries.get(next).is_some_and(|entry| piece_of(&self.text, *entry).starts_with(tail))
    }
}

/// Masks one stream. The result does not depend on how the stream is split into parts.
#[derive(Default, Clone)]
pub struct StreamMask {
    /// The end of the output so far, if a piece begins with it. It is shorter than a piece.
    held: Vec<u8>,
    /// How many of the next bytes the last `***` stands for. `None` if other output has followed it.
    covered: Option<usize>,
    /// Output is missing before the next part.
    has_gap: bool,
}

impl StreamMask {
    /// Takes the next part of the stream. Returns the masked output, without an end that may begin a piece.
    pub fn push(&mut self, pieces: &Pieces, part: &[u8]) -> Vec<u8> {
        self.held.extend_from_slice(part);
        self.release(pieces, false)
    }

    /// Ends the stream. Returns the output that was held back.
    pub fn finish(&mut self, pieces: &Pieces) -> Vec<u8> {
        self.release(pieces, true)
    }

    /// Notes that output was lost. The bytes after the gap are masked, because they may be the rest of a
    /// value and too few to be found.
    pub fn skip(&mut self) {
        *self = Self { held: Vec::new(), covered: Some(PIECE - 1), has_gap: true };
    }

    fn release(&mut self, pieces: &Pieces, is_last: bool) -> Vec<u8> {
        let output = std::mem::take(&mut self.held);
        let mut masked = Vec::with_capacity(output.len());
        if !output.is_empty() && std::mem::take(&mut self.has_gap) {
            masked.extend_from_slice(MASK);
        }
        let mut rest = output.as_slice();
        while let Some((byte, later)) = rest.split_first() {
            if rest.len() < PIECE && !is_last && pieces.may_continue(rest) {
                break;
            }
            if let Some(length) = pieces.longest_at(rest) {
                if self.covered.is_none() {
                    masked.extend_from_slice(MASK);
                }
                self.covered = self.covered.max(Some(length));
            }
            self.covered = self.covered.and_then(|covered| covered.checked_sub(1));
            if self.covered.is_none() {
                masked.push(*byte);
            }
            rest = later;
        }
        self.held = rest.to_vec();
        masked
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::guest::secret::{SECRETS_MAX, VALUE_BYTES_MAX};
    use crate::mask::mask;

    /// What each part releases, and then what the end releases.
    fn released(parts: &[&str], values: &[&str]) -> Vec<String> {
        let pieces = Pieces::of(values.iter().map(|value| value.as_bytes()));
        let mut stream = StreamMask::default();
        let mut all: Vec<Vec<u8>> = parts.iter().map(|part| stream.push(&pieces, part.as_bytes())).collect();
        all.push(stream.finish(&pieces));
        all.into_iter().map(|bytes| String::from_utf8(bytes).unwrap()).collect()
    }

    #[test]
    fn a_value_in_several_parts_is_masked() {
        assert_eq!(released(&["is hu", "nt", "er2", "\n"], &["hunter2"]), ["is ", "", "***", "\n", ""]);
    }

    #[test]
    fn only_the_beginning_of_a_value_is_held_back_and_the_end_releases_it() {
        let parts = ["prompt: ", "hunt", "ed hunt\n", "hunt"];
        assert_eq!(released(&parts, &["hunter2"]), ["prompt: ", "", "hunted hunt\n", "", "hunt"]);
        assert_eq!(released(&["abcd"], &["abcd", "abcdef"]), ["", "***"]);
    }

    #[test]
    fn the_rest_of_a_value_after_a_gap_is_masked() {
        let value = "0123456789abcdefghijklmnopqrstuvwxyz";
        let pieces = Pieces::of([value.as_bytes()]);
        for lost in 1..value.len() {
            let mut stream = StreamMask::default();
            assert_eq!(stream.push(&pieces, b"<0123"), b"<");
            stream.skip();
            let after = stream.push(&pieces, &[&value.as_bytes()[lost..], &b"------------\n"[..]].concat());
            assert_eq!(String::from_utf8(after).unwrap().replace('-', ""), "***\n");
        }
    }

    /// This is the worst case for a search that compares each value at each position.
    #[test]
    fn the_most_and_longest_values_are_found_and_little_is_held_back() {
        let value = "a".repeat(VALUE_BYTES_MAX - 1) + "b";
        let pieces = Pieces::of([value.as_bytes(); SECRETS_MAX]);
        let (mut stream, mut masked) = (StreamMask::default(), Vec::new());
        for _ in 0..256 {
            masked.extend(stream.push(&pieces, &[b'a'; 1000]));
            assert!(stream.held.len() < PIECE);
        }
        masked.extend(stream.finish(&pieces));
        assert_eq!(masked, b"***");
    }

    proptest! {
        #[test]
        fn any_splitting_gives_the_same_result_as_masking_the_whole(
            values in prop::collection::vec("[ab\"]{2,20}(\n[ab]{4,6})?", 1..6),
            texts in prop::collection::vec(("[ab \n]{0,12}", 0..6_usize, 0..30_usize), 0..8),
            sizes in prop::collection::vec(1..20_usize, 1..8),
        ) {
            // `mask` also masks what the beginning or the end of its output has cut. Dots prevent that.
            let mut output = b".".to_vec();
            for (text, value, length) in &texts {
                output.extend(text.bytes().chain(values[*value % values.len()].bytes().take(*length)));
            }
            output.push(b'.');
            let pieces = Pieces::of(values.iter().map(String::as_bytes));
            let (mut stream, mut masked, mut rest) = (StreamMask::default(), Vec::new(), output.as_slice());
            for size in sizes.iter().cycle().take(output.len()) {
                let (part, later) = rest.split_at(rest.len().min(*size));
                masked.extend(stream.push(&pieces, part));
                rest = later;
            }
            masked.extend(stream.finish(&pieces));
            prop_assert_eq!(masked, mask(&output, values.iter().map(String::as_bytes)));
        }
    }
}
