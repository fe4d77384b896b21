//! The stored form of JSON with encrypted values: `!KEY:VALUES:REST`.
//!
//! `KEY` is the name of a data key. `VALUES` has nonce, values and tag of AES-256-GCM, in Base64. `REST` is
//! the JSON with a gap for each value. It is authenticated, and can be read without the key.

use std::io;
use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::auth::cipher::Cipher;
use crate::state::secret::lost::LOST;

/// No JSON begins with this.
const MARK: &[u8] = b"!";
/// Stands for a value in the rest, and ends each value. No JSON contains it.
const GAP: u8 = 1;

/// Encrypts these places of the JSON.
pub(super) fn seal(key: &str, cipher: &Cipher, json: &[u8], places: &[Range<usize>]) -> io::Result<Vec<u8>> {
    let (mut rest, mut values, mut at) = (Vec::with_capacity(json.len()), Vec::new(), 0);
    for place in places {
        rest.extend_from_slice(json.get(at..place.start).unwrap_or_default());
        rest.push(GAP);
        values.extend_from_slice(json.get(place.clone()).unwrap_or_default());
        values.push(GAP);
        at = place.end;
    }
    rest.extend_from_slice(json.get(at..).unwrap_or_default());
    let values = BASE64.encode(cipher.seal(&rest, values).map_err(io::Error::other)?);
    Ok([MARK, key.as_bytes(), b":", values.as_bytes(), b":", &rest].concat())
}

/// The parts of the stored form.
pub(super) struct Parts<'a> {
    pub key: &'a [u8],
    values: &'a [u8],
    rest: &'a [u8],
}

impl<'a> Parts<'a> {
    /// `None` for plain JSON.
    pub fn of(stored: &'a [u8]) -> Option<Self> {
        let mut parts = stored.strip_prefix(MARK)?.splitn(3, |byte| *byte == b':');
        Some(Self { key: parts.next()?, values: parts.next()?, rest: parts.next()? })
    }

    /// The JSON. `None` if any part was changed.
    pub fn open(&self, cipher: &Cipher) -> Option<Vec<u8>> {
        let values = cipher.open(self.rest, BASE64.decode(self.values).ok()?)?;
        Some(self.filled(values.split(|byte| *byte == GAP)))
    }

    /// The JSON with [`LOST`] for each value.
    pub fn without_values(&self) -> Vec<u8> {
        let lost = serde_json::Value::from(LOST).to_string();
        self.filled(std::iter::repeat(lost.trim_matches('"').as_bytes()))
    }

    fn filled<'b>(&self, values: impl Iterator<Item = &'b [u8]>) -> Vec<u8> {
        let (mut json, mut at) = (Vec::with_capacity(self.rest.len() + self.values.len()), 0);
        for (gap, value) in memchr::memchr_iter(GAP, self.rest).zip(values) {
            json.extend_from_slice(self.rest.get(at..gap).unwrap_or_default());
            json.extend_from_slice(value);
            at = gap + 1;
        }
        json.extend_from_slice(self.rest.get(at..).unwrap_or_default());
        json
    }
}
