//! Bytes as hexadecimal text.

/// Two lower-case digits for each byte.
pub fn of(bytes: &[u8]) -> String {
    // A table needs no branch, which a processor could not predict for the bytes of a hash.
    let digit = |four: u8| b"0123456789abcdef".get(usize::from(four)).copied().unwrap_or_default();
    let pairs: Vec<[u8; 2]> = bytes.iter().map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect();
    String::from_utf8(pairs.into_flattened()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_byte_has_two_digits() {
        assert_eq!(super::of(&[0x00, 0x09, 0xa0, 0x1f, 0xff]), "0009a01fff");
    }
}
