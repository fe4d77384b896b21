//! The list of values that init sends to the VMM, which masks them in the log of the console.
//!
//! The list and each value in it begin with their length in bytes, as `u32` in little-endian order. If the
//! list is too long, only its length is sent.

/// Longest list in bytes: 1 MiB of values, and their lengths. The index of a longer one might not fit into
/// the memory limit of the VMM.
pub const BYTES_MAX: usize = (1 << 20) + 1024;

fn length(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).unwrap_or(u32::MAX).to_le_bytes()
}

/// Returns the bytes that the first length covers, and the rest. `None` if some are missing.
fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

/// Encodes all `needed` values, and as many `optional` ones as fit.
pub fn encode(needed: &[&[u8]], optional: &[&[u8]]) -> Vec<u8> {
    let entry = |value: &&[u8]| [length(value.len()).as_slice(), value].concat();
    let mut entries: Vec<u8> = needed.iter().flat_map(entry).collect();
    if entries.len() > BYTES_MAX {
        return length(entries.len()).into();
    }
    for next in optional.iter().map(entry) {
        if entries.len() + next.len() <= BYTES_MAX {
            entries.extend(next);
        }
    }
    entry(&entries.as_slice())
}

/// Whether these bytes begin with a length above [`BYTES_MAX`].
pub fn is_too_long(list: &[u8]) -> bool {
    list.first_chunk().is_some_and(|length| u32::from_le_bytes(*length) as usize > BYTES_MAX)
}

/// The values of a list, or `None` if it is not complete.
pub fn decode(list: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
    let (values, _) = split(list)?;
    Some(std::iter::successors(split(values), |(_, rest)| split(rest)).map(|(value, _)| value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_needed_values_can_make_a_list_too_long() {
        let value = vec![7; 64 << 10];
        let list = encode(&[value.as_slice(); 16], &[&value, b"short"]);
        assert!(!is_too_long(&list));
        assert_eq!(decode(&list).unwrap().skip(16).collect::<Vec<_>>(), [b"short"]);
        assert!(is_too_long(&encode(&[value.as_slice(); 17], &[])));
    }
}
