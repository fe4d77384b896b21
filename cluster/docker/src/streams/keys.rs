//! The keys with which a client leaves a terminal.

use crate::error::{Error, Result};

const DEFAULT: &str = "ctrl-p,ctrl-q";

/// Reads a sequence such as `ctrl-a,d`. An empty text means Docker's default.
pub fn parse(text: &str) -> Result<Vec<u8>> {
    let key = |name: &str| match (name.as_bytes(), name.strip_prefix("ctrl-").map(str::as_bytes)) {
        ([plain], _) => Some(*plain),
        (b"DEL", _) => Some(0x7f),
        (_, Some([letter @ (b'a'..=b'z' | b'@' | b'['..=b'_')])) => Some(letter & 0x1f),
        _ => None,
    };
    let keys: Option<_> = if text.is_empty() { DEFAULT } else { text }.split(',').map(key).collect();
    keys.ok_or_else(|| Error::invalid(format!("Invalid detach keys ({text}) provided")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_letters_or_have_ctrl() {
        assert_eq!(parse(""), Ok(vec![0x10, 0x11]));
        assert_eq!(parse("ctrl-@,ctrl-_,x,DEL"), Ok(vec![0, 0x1f, b'x', 0x7f]));
        assert!(["ctrl-", "ctrl-1", "ab", "a,"].iter().all(|text| parse(text).is_err()));
    }
}
