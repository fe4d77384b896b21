//! Bytes as hexadecimal text.

/// Two lower-case digits for each byte.
pub fn of(bytes: &[u8]) -> String {
    format!("{:x}", base16ct::HexDisplay(bytes))
}

/// Reads exactly `N` bytes in the form that [`of`] writes.
pub fn parse<const N: usize>(text: &str) -> Option<[u8; N]> {
    base16ct::lower::decode(text, &mut [0; N]).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_has_two_lower_case_digits() {
        assert_eq!(of(&[0x00, 0x09, 0xa0, 0x1f, 0xff]), "0009a01fff");
        assert_eq!(parse("09a0"), Some([0x09, 0xa0]));
        for wrong in ["", "09", "09a", "09A0", "+9a0", "09a0ff", "09é"] {
            assert_eq!(parse::<2>(wrong), None, "{wrong}");
        }
    }
}
