//! Reads the text files that users write, as the editors of any system save them.
//!
//! Data that keeps its bytes, such as a secret or a file for a guest, does not pass through here.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The content of a text file.
pub struct Text {
    content: String,
    encoding: &'static str,
    is_malformed: bool,
}

/// Reads UTF-8, or UTF-16 with a byte order mark. The mark is not part of the text.
///
/// # Errors
/// The source cannot be read, or is too large.
pub fn read(source: impl Read, mib_max: u64) -> io::Result<Text> {
    let (mut bytes, mut source) = (vec![], source.take((mib_max << 20) + 1));
    source.read_to_end(&mut bytes)?;
    if source.limit() == 0 {
        let why = format!("the file is larger than {mib_max} MiB");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    let (content, encoding, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    Ok(Text { content: content.into_owned(), encoding: encoding.name(), is_malformed })
}

/// Opens a file for [`read`].
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn read_file(path: &Path, mib_max: u64) -> io::Result<Text> {
    read(File::open(path)?, mib_max)
}

/// Like [`read_file`], but `-` is standard input.
///
/// # Errors
/// The source cannot be read, or is too large.
pub fn read_argument(path: &Path, mib_max: u64) -> io::Result<Text> {
    if path == Path::new("-") { read(io::stdin(), mib_max) } else { read_file(path, mib_max) }
}

/// Whether a character means nothing at the beginning of a line. Joined files have byte order marks there.
pub fn is_blank(character: char) -> bool {
    character.is_whitespace() || character == '\u{feff}'
}

impl Text {
    /// The text, if all of it was valid.
    ///
    /// # Errors
    /// The first line that was not. The error does not quote it, because it may be a secret.
    pub fn intact(self) -> io::Result<String> {
        let Some(at) = self.content.lines().position(|line| self.is_damaged(line)) else {
            return Ok(self.content);
        };
        let why = format!("line {} is not {}; save the file as UTF-8", at + 1, self.encoding);
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }

    /// The text with U+FFFD for invalid bytes, for formats whose comments may have any encoding.
    pub fn lossy(&self) -> &str {
        &self.content
    }

    /// Whether a part of [`Self::lossy`] has lost bytes.
    pub fn is_damaged(&self, part: &str) -> bool {
        self.is_malformed && part.contains(char::REPLACEMENT_CHARACTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn intact(bytes: &[u8]) -> Result<String, String> {
        read(bytes, 1).and_then(Text::intact).map_err(|error| error.to_string())
    }

    #[test]
    fn each_form_gives_the_same_text() {
        let text = "a\r\ngrün \u{fffd} 🙂\n";
        let marked = format!("\u{feff}{text}");
        let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for bytes in [text.as_bytes(), marked.as_bytes(), &utf16(u16::to_le_bytes), &utf16(u16::to_be_bytes)]
        {
            assert_eq!(intact(bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn a_refusal_names_the_line_or_the_limit() {
        assert_eq!(intact(b"a\n\ngr\xfcn").unwrap_err(), "line 3 is not UTF-8; save the file as UTF-8");
        assert!(intact(b"\xff\xfea\0\n\0b").unwrap_err().starts_with("line 2 is not UTF-16LE"));
        assert_eq!(intact(&vec![b'a'; 1 << 20]).unwrap().len(), 1 << 20);
        assert_eq!(intact(&vec![b'a'; (1 << 20) + 1]).unwrap_err(), "the file is larger than 1 MiB");
    }
}
