//! Replaces the values of secrets in output that is stored.
//!
//! The search is for pieces of values, so it also finds a value that was cut, or split by other output.
//! [`mask`] indexes the output instead of the values, because the values can be many times longer.
//! [`StreamMask`] is for output that arrives in parts.

pub mod list;
mod stream;

pub use stream::{Pieces, StreamMask};

/// What replaces a value.
pub const MASK: &[u8] = b"***";
/// Shorter lines of values are not masked, in bytes. They would occur in most output by chance.
const LINE_MIN: usize = 4;
/// This many consecutive bytes of a line are masked even without the rest of the line.
const PIECE: usize = 12;
/// Most bytes of values that are also masked in Base64. These forms are four times as long as the values.
const ENCODED_BYTES_MAX: usize = 64 << 10;
const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// Returns `output` with `***` in place of each line of these values. The result is never longer.
pub fn mask<'a>(output: &[u8], values: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut values = values.into_iter().peekable();
    if values.peek().is_none() {
        return output.to_vec();
    }
    let mut search = Search::new(output);
    for_each_form(values, |form| search.find(form));
    let mut masked = Vec::with_capacity(output.len());
    let mut end: Option<usize> = None;
    for (at, (byte, length)) in output.iter().zip(search.lengths()).enumerate() {
        if length > 0 {
            if end.is_none_or(|end| end < at) {
                masked.extend_from_slice(MASK);
            }
            end = end.max(Some(at + length));
        } else if end.is_none_or(|end| end <= at) {
            masked.push(*byte);
        }
    }
    masked
}

/// Visits each form in which the values are searched. No form is shorter than [`LINE_MIN`]. The first values
/// have precedence for Base64.
fn for_each_form<'a>(values: impl IntoIterator<Item = &'a [u8]>, mut visit: impl FnMut(&[u8])) {
    let mut encodable = ENCODED_BYTES_MAX;
    // A console changes line ends, and a shell removes white space around a value.
    for value in values.into_iter().map(<[u8]>::trim_ascii) {
        let lines = value.split(|byte| b"\r\n".contains(byte));
        let parts =
            lines.map(<[u8]>::trim_ascii).flat_map(|line| [line].into_iter().chain(url_password(line)));
        for line in parts.filter(|line| line.len() >= LINE_MIN) {
            visit(line);
            if line.iter().any(is_escaped) {
                visit(&escaped(line));
            }
        }
        if (LINE_MIN..=encodable).contains(&value.len()) {
            encodable -= value.len();
            // The encoding depends on the number of bytes before the value, as in `user:password`.
            for first_bit in [0, 2, 4] {
                visit(&base64(value, first_bit));
            }
        }
    }
}

/// The password of the first URL in a line. Programs print it without the rest of the URL.
fn url_password(line: &[u8]) -> Option<&[u8]> {
    let rest = line.get(line.windows(3).position(|three| three == b"://")? + 3..)?;
    let authority = rest.split(|byte| *byte == b'/' || byte.is_ascii_whitespace()).next()?;
    let user = authority.get(..authority.iter().rposition(|byte| *byte == b'@')?)?;
    user.splitn(2, |byte| *byte == b':').nth(1)
}

/// The digits of Base64 from a bit of a value on, without a last digit that depends on what follows.
fn base64(value: &[u8], first_bit: usize) -> Vec<u8> {
    let byte = |at: usize| usize::from(value.get(at).copied().unwrap_or(0));
    let digit = |bit: usize| (((byte(bit / 8) << 8) | byte(bit / 8 + 1)) >> (10 - bit % 8)) % 64;
    let bits = (first_bit..(value.len() * 8).saturating_sub(5)).step_by(6);
    bits.filter_map(|bit| BASE64.get(digit(bit)).copied()).collect()
}

fn is_escaped(byte: &u8) -> bool {
    matches!(byte, b'"' | b'\\')
}

/// A line as it is in a string of JSON and of most programming languages.
fn escaped(line: &[u8]) -> Vec<u8> {
    line.iter().flat_map(|byte| is_escaped(byte).then_some(b'\\').into_iter().chain([*byte])).collect()
}

/// A position in the output.
struct Place<'a> {
    at: usize,
    /// Up to [`PIECE`] bytes from there on.
    bytes: &'a [u8],
    /// Bit `n` is set if this is the first place, in sorted order, of a piece of `n` bytes.
    found: u32,
}

struct Search<'a> {
    output: &'a [u8],
    /// Sorted by their bytes, so all places of one piece are neighbours.
    places: Vec<Place<'a>>,
    /// Length of the longest end of a line with which the output begins.
    head: usize,
    /// Length of the longest beginning of a line with which the output ends.
    tail: usize,
}

impl<'a> Search<'a> {
    fn new(output: &'a [u8]) -> Self {
        let place = |at: usize| {
            let bytes = output.get(at..output.len().min(at + PIECE)).unwrap_or_default();
            Place { at, bytes, found: 0 }
        };
        let mut places: Vec<Place<'a>> = (0..output.len()).map(place).collect();
        places.sort_unstable_by_key(|place| place.bytes);
        Self { output, places, head: 0, tail: 0 }
    }

    /// Notes where the pieces of a line are. The line is not empty.
    fn find(&mut self, line: &[u8]) {
        let length = line.len().min(PIECE);
        for piece in line.windows(length) {
            let first = self.places.partition_point(|place| place.bytes < piece);
            if let Some(place) = self.places.get_mut(first).filter(|place| place.bytes.starts_with(piece)) {
                place.found |= 1_u32 << length;
            }
        }
        // A cut of the output may have left less than a piece.
        for left in LINE_MIN..length {
            if line.get(line.len() - left..).is_some_and(|end| self.output.starts_with(end)) {
                self.head = self.head.max(left);
            }
            if line.get(..left).is_some_and(|beginning| self.output.ends_with(beginning)) {
                self.tail = self.tail.max(left);
            }
        }
    }

    /// For each position of the output, the length of the longest piece that begins there, or 0.
    fn lengths(&self) -> Vec<usize> {
        let mut lengths = vec![0; self.output.len()];
        let mut note = |at: usize, length: usize| {
            if let Some(longest) = lengths.get_mut(at) {
                *longest = length.max(*longest);
            }
        };
        note(0, self.head);
        note(self.output.len() - self.tail, self.tail);
        // A place has the pieces of the previous one, as far as their bytes are equal.
        let mut previous: &[u8] = &[];
        let mut found = 0_u32;
        for place in &self.places {
            let equal = previous.iter().zip(place.bytes).take_while(|(a, b)| a == b).count();
            found = (found & ((2_u32 << equal) - 1)) | place.found;
            note(place.at, (LINE_MIN..=PIECE).rfind(|length| (found & (1_u32 << *length)) != 0).unwrap_or(0));
            previous = place.bytes;
        }
        lengths
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::guest::secret::{SECRETS_MAX, VALUE_BYTES_MAX};

    fn masked(output: &str, values: &[&str]) -> String {
        String::from_utf8(mask(output.as_bytes(), values.iter().map(|value| value.as_bytes()))).unwrap()
    }

    #[test]
    fn each_line_of_a_value_is_masked_whatever_ends_it() {
        assert_eq!(masked("db://u:hunter2@db hunter2\n", &["hunter2\n"]), "db://u:***@db ***\n");
        assert_eq!(masked("> first\r\nsecond\r\n", &["first\n  second\n"]), "> ***\r\n***\r\n");
        assert_eq!(masked("", &["value"]), "");
    }

    #[test]
    fn the_password_of_a_url_is_masked_alone() {
        let values =
            ["postgres://shop:hunter2@db:5432/rows", "URL=redis://:p@s:s@cache", "https://host:8443/a@b"];
        assert_eq!(masked("shop hunter2 p@s:s 8443 .", &values), "shop *** *** 8443 .");
    }

    #[test]
    fn a_line_of_less_than_four_bytes_is_not_masked() {
        assert_eq!(masked("abc wxyz", &["abc\n", "wxyz", "\n"]), "abc ***");
    }

    #[test]
    fn values_that_overlap_are_masked_together() {
        assert_eq!(masked("<abcdefgh>", &["abcde", "defgh"]), "<***>");
        assert_eq!(masked("<abcdef> <abcdx> <abcda>", &["abcd", "abcdef"]), "<***> <***x> <***a>");
        assert_eq!(masked("<abcdef> <abcdx>", &["abcd", "abcdef"]), "<***> <***x>");
    }

    #[test]
    fn a_value_that_is_cut_or_split_is_masked() {
        let value = "0123456789abcdefghijklmnopqrstuvwxyz";
        assert_eq!(masked("wxyz wxyz 0123 0123", &[value]), "*** wxyz 0123 ***");
        assert_eq!(masked("<0123456789abcdefWARNING\nghijklmnopqrstuvwxyz>", &[value]), "<***WARNING\n***>");
    }

    #[test]
    fn a_value_is_masked_in_a_string_of_json() {
        let value = "pa\"ss\\word\nsecond";
        assert_eq!(masked(&serde_json::to_string(value).unwrap(), &[value]), "\"***\\n***\"");
    }

    #[test]
    fn a_value_is_masked_in_base64_whatever_precedes_it() {
        // These are `hunter2`, `u:hunter2` and `bob:hunter2`.
        let encoded = "<aHVudGVyMg==> <dTpodW50ZXIy> <Ym9iOmh1bnRlcjI=>";
        assert_eq!(masked(encoded, &["hunter2\n"]), "<***g==> <dTp***> <Ym9iOm***I=>");
    }

    /// This is the worst case for a search that compares each value at each position.
    #[test]
    fn the_most_and_longest_values_are_found_in_output_that_repeats_them() {
        let value = "a".repeat(VALUE_BYTES_MAX - 1) + "b";
        assert_eq!(masked(&"a".repeat(VALUE_BYTES_MAX), &[value.as_str(); SECRETS_MAX]), "***");
    }

    proptest! {
        #[test]
        fn no_value_is_left_and_the_output_does_not_grow(
            output in "[ab ]{0,80}",
            values in prop::collection::vec("[ab]{4,14}", 1..6),
        ) {
            let values: Vec<&str> = values.iter().map(String::as_str).collect();
            let left = masked(&output, &values);
            prop_assert!(values.iter().all(|value| !left.contains(*value)), "{}", left);
            prop_assert!(left.len() <= output.len());
            prop_assert_eq!(left.matches(' ').count(), output.matches(' ').count());
        }
    }
}
