//! The list of values that init sends to the VMM, which masks them in the log of the console.
//!
//! The list and each value in it begin with their length in bytes, as `u32` in little-endian order.

/// Longest list in bytes. It has room for a VM's current values, its first ones, and 1 MiB of others.
pub const BYTES_MAX: usize = 12 << 20;

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes(), bytes].concat()
}

/// Returns the bytes that the first length covers, and the rest. `None` if some are missing.
fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

/// Encodes a list.
pub fn encode(values: &[&[u8]]) -> Vec<u8> {
    let length: usize = values.iter().map(|value| size_of::<u32>() + value.len()).sum();
    let mut list = Vec::with_capacity(size_of::<u32>() + length);
    list.extend(u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes());
    values.iter().for_each(|value| list.extend(with_length(value)));
    list
}

/// The values of a list, or `None` if it is not complete yet.
pub fn decode(list: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
    let (values, _) = split(list)?;
    Some(std::iter::successors(split(values), |(_, rest)| split(rest)).map(|(value, _)| value))
}
