//! Compares bytes 16 at a time. The operator `==` calls `memcmp`, which in musl takes one byte at a time.

/// Whether all bytes are zero.
pub fn is_zero(bytes: &[u8]) -> bool {
    let (words, rest) = bytes.as_chunks::<16>();
    words.iter().all(|word| u128::from_ne_bytes(*word) == 0) && rest.iter().all(|byte| *byte == 0)
}

/// Whether both have the same bytes.
pub fn is_same(a: &[u8], b: &[u8]) -> bool {
    let ((words, rest), (others, other_rest)) = (a.as_chunks::<16>(), b.as_chunks::<16>());
    a.len() == b.len()
        && words.iter().zip(others).all(|(a, b)| u128::from_ne_bytes(*a) == u128::from_ne_bytes(*b))
        && rest == other_rest
}
