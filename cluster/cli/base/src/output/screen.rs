//! Filters the output of a guest for a terminal. Text and colours pass. Sequences that could move the cursor,
//! set the window's title, fill the clipboard or make the terminal send input are removed.

use std::io::{self, IsTerminal};

const ESC: u8 = 0x1b;
const BEL: u8 = 0x07;
/// Longest colour sequence that passes, in bytes.
const COLOUR_MAX: usize = 64;
/// Ends all colours.
const RESET: &[u8] = b"\x1b[0m";

/// Whether a character controls a terminal, or changes the direction of the text around it (Unicode TR9,
/// explicit directional formatting).
pub fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Removes control sequences from a stream, whose pieces may end anywhere.
#[derive(Debug)]
pub struct Screen {
    /// Everything passes unchanged.
    raw: bool,
    at: At,
    /// Bytes of an incomplete character or colour sequence.
    begun: Vec<u8>,
    /// The guest has set a colour.
    coloured: bool,
}

/// What the next byte belongs to (ECMA-48, section 5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum At {
    Text,
    /// After ESC.
    Escape,
    /// After ESC and an intermediate byte.
    Designation,
    /// In a control sequence.
    Sequence,
    /// In a string for the terminal itself, such as a title.
    String,
    /// After ESC in such a string.
    StringEnd,
}

impl Screen {
    /// A filter for standard output. A file or a pipe gets all bytes; so does a terminal if `raw` is set.
    pub fn new(raw: bool) -> Self {
        Self::with(raw || !io::stdout().is_terminal())
    }

    /// The same for standard error.
    pub fn for_errors(raw: bool) -> Self {
        Self::with(raw || !io::stderr().is_terminal())
    }

    fn with(raw: bool) -> Self {
        Self { raw, at: At::Text, begun: Vec::new(), coloured: false }
    }

    /// The part of these bytes to show.
    pub fn show(&mut self, bytes: &[u8]) -> Vec<u8> {
        if self.raw {
            return bytes.to_vec();
        }
        let mut shown = Vec::with_capacity(bytes.len());
        bytes.iter().for_each(|byte| self.take(*byte, &mut shown));
        shown
    }

    /// What to write at the end: a reset if the guest left a colour on.
    pub fn end(&mut self) -> &'static [u8] {
        if std::mem::take(&mut self.coloured) { RESET } else { b"" }
    }

    fn take(&mut self, byte: u8, shown: &mut Vec<u8>) {
        self.at = match (self.at, byte) {
            (At::Text, ESC) => {
                self.cut_off(shown);
                At::Escape
            }
            (At::Text, _) => {
                self.text(byte, shown);
                At::Text
            }
            (At::Escape, b'[') => At::Sequence,
            (At::Escape, b']' | b'P' | b'X' | b'^' | b'_') => At::String,
            (At::Escape | At::Designation, 0x20..=0x2f) => At::Designation,
            (At::Sequence, 0x20..=0x3f) => {
                self.begun.push(byte);
                self.begun.truncate(COLOUR_MAX);
                At::Sequence
            }
            (At::Sequence, b'm') => {
                self.colour(shown);
                At::Text
            }
            (At::String, ESC) => At::StringEnd,
            // A string that never ends must not hide the rest of the log.
            (At::String | At::StringEnd, b'\n') => {
                shown.push(byte);
                At::Text
            }
            (At::String, BEL) | (At::StringEnd, b'\\') => At::Text,
            (At::String | At::StringEnd, _) => At::String,
            (At::Escape | At::Designation | At::Sequence, ESC) => {
                self.begun.clear();
                At::Escape
            }
            // The last byte of a sequence, or one that cannot be in it.
            (At::Escape | At::Designation | At::Sequence, _) => {
                self.begun.clear();
                if byte == b'\n' {
                    shown.push(byte);
                }
                At::Text
            }
        };
    }

    fn colour(&mut self, shown: &mut Vec<u8>) {
        let parameters = std::mem::take(&mut self.begun);
        let fits = parameters.len() < COLOUR_MAX;
        if fits && parameters.iter().all(|byte| byte.is_ascii_digit() || b";:".contains(byte)) {
            self.coloured = !matches!(parameters.as_slice(), b"" | b"0");
            shown.extend([ESC, b'[']);
            shown.extend(parameters);
            shown.push(b'm');
        }
    }

    fn text(&mut self, byte: u8, shown: &mut Vec<u8>) {
        if byte.is_ascii() {
            self.cut_off(shown);
            if !byte.is_ascii_control() || b"\n\t\r".contains(&byte) {
                shown.push(byte);
            }
            return;
        }
        self.begun.push(byte);
        match std::str::from_utf8(&self.begun) {
            Ok(text) => {
                if !text.contains(is_control) {
                    shown.extend(text.as_bytes());
                }
                self.begun.clear();
            }
            Err(error) if error.error_len().is_some() => {
                // This byte may start the next character.
                self.begun.pop();
                let alone = self.begun.is_empty();
                self.cut_off(shown);
                if alone {
                    shown.extend("\u{fffd}".as_bytes());
                } else {
                    self.text(byte, shown);
                }
            }
            Err(_) => {}
        }
    }

    /// Replaces a character that was cut off.
    fn cut_off(&mut self, shown: &mut Vec<u8>) {
        if !self.begun.is_empty() {
            self.begun.clear();
            shown.extend("\u{fffd}".as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn shown(text: &[u8]) -> String {
        String::from_utf8(Screen::with(false).show(text)).unwrap()
    }

    #[test]
    fn only_text_and_colours_reach_the_terminal() {
        let kept = "plain\ttext\r\nünïcödé 🦀 \x1b[1;38;5;208mcolour\x1b[0m\x1b[m\n";
        assert_eq!(shown(kept.as_bytes()), kept);
        for (written, seen) in [
            ("a\x1b]0;title\x07b", "ab"),
            ("a\x1b]52;c;c2VjcmV0\x1b\\b", "ab"),
            ("a\x1b[2J\x1b[H\x1b[1Ab", "ab"),
            ("a\x1bP$q\"p\x1b\\b\x1bcc", "abc"),
            ("a\x1b(0b\x1b[?25lc\x1b[>4;1md", "abcd"),
            ("a\x08\x0b\x0c\x07\x00\x7fb", "ab"),
            ("a\u{9b}2Jb\u{9d}0;x\u{202e}c", "a2Jb0;xc"),
            ("a\x1b]0;never ends\nb", "a\nb"),
            ("a\x1b[12\x1b[31mb", "a\x1b[31mb"),
        ] {
            assert_eq!(shown(written.as_bytes()), seen, "{written:?}");
        }
        assert_eq!(shown(b"a\xffb\xc3(\xe2\x82"), "a\u{fffd}b\u{fffd}(");
    }

    #[test]
    fn colours_are_reset_at_the_end_and_raw_output_is_unchanged() {
        let mut screen = Screen::with(false);
        screen.show(b"\x1b[8mhidden");
        assert_eq!((screen.end(), screen.end()), (RESET, b"".as_slice()));
        assert_eq!(Screen::with(true).show(b"\x1b[2J\xff"), b"\x1b[2J\xff");
    }

    proptest! {
        #[test]
        fn the_result_does_not_depend_on_how_the_output_is_split(bytes in proptest::collection::vec(
            prop_oneof![Just(ESC), Just(b'['), Just(b']'), Just(b'm'), Just(b'1'), Just(0xc2), any::<u8>()], 0..60), at in 0usize..60) {
            let whole = Screen::with(false).show(&bytes);
            let (first, second) = bytes.split_at(at.min(bytes.len()));
            let mut screen = Screen::with(false);
            let parts = [screen.show(first), screen.show(second)].concat();
            prop_assert_eq!(&whole, &parts);
            let text = String::from_utf8(whole).unwrap();
            let obeyed = text.chars().any(|c| is_control(c) && !['\n', '\t', '\r', '\x1b'].contains(&c));
            prop_assert!(!obeyed, "{:?}", text);
        }
    }
}
