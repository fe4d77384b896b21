//! Writes any path as one word of a command line or a listing, and reads it again.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// Commands are text, and paths are bytes. Writes other bytes as `%FF`.
pub(crate) fn encode(path: &OsStr) -> String {
    let mut text = String::new();
    for part in path.as_bytes().utf8_chunks() {
        text.push_str(&part.valid().replace('%', "%25"));
        text.extend(part.invalid().iter().map(|byte| format!("%{byte:02X}")));
    }
    text
}

pub(crate) fn decode(text: &str) -> Option<OsString> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    Some(OsString::from_vec(bytes))
}
