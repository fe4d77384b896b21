//! The list by which pieces are verified. Pure.
//!
//! Its entries are the states of SHA-256 after each piece, so the last one is the digest of the content. A
//! piece is right if it leads from the entry before it to its own. If all pieces do, the whole file has its
//! digest. So each byte is hashed once, in any order, and no list needs to be trusted or stored.

use blixard_agent_api::{BlobRef, Digest};
use sha2::block_api::compress256;

/// Size of each piece but the last. It is a part of the protocol between members.
pub const PIECE_BYTES: u64 = 1 << 20;
/// The initial state of SHA-256 (FIPS 180-4, 5.3.3).
const INITIAL: [u32; 8] =
    [0x6a09_e667, 0xbb67_ae85, 0x3c6e_f372, 0xa54f_f53a, 0x510e_527f, 0x9b05_688c, 0x1f83_d9ab, 0x5be0_cd19];

/// The number of pieces of this content.
pub fn count(blob: BlobRef) -> usize {
    usize::try_from(blob.size_bytes.div_ceil(PIECE_BYTES)).unwrap_or(usize::MAX)
}

/// Offset and length of a piece.
pub fn span(blob: BlobRef, piece: usize) -> (u64, u64) {
    let offset = PIECE_BYTES.saturating_mul(piece as u64);
    (offset, blob.size_bytes.saturating_sub(offset).min(PIECE_BYTES))
}

/// The entry of a piece with these bytes. `before` is the entry of the piece before it.
pub fn entry(blob: BlobRef, piece: usize, before: Option<Digest>, bytes: &[u8]) -> Digest {
    let mut state = INITIAL;
    if let Some(before) = before {
        for (word, bytes) in state.iter_mut().zip(before.as_bytes().as_chunks().0) {
            *word = u32::from_be_bytes(*bytes);
        }
    }
    let (blocks, rest) = bytes.as_chunks();
    compress256(&mut state, blocks);
    if piece + 1 == count(blob) {
        // The padding of FIPS 180-4, 5.1.1.
        let mut end = [rest, &[0x80]].concat();
        end.resize((end.len() + 8).next_multiple_of(64) - 8, 0);
        end.extend(blob.size_bytes.wrapping_mul(8).to_be_bytes());
        compress256(&mut state, end.as_chunks().0);
    }
    let mut entry = [0; 32];
    for (bytes, word) in entry.as_chunks_mut().0.iter_mut().zip(state) {
        *bytes = word.to_be_bytes();
    }
    Digest::from_bytes(entry)
}

#[cfg(test)]
mod tests {
    use ring::digest::{SHA256, digest};

    use super::*;

    #[test]
    fn the_last_entry_is_the_sha_256_of_the_content() {
        let whole = usize::try_from(PIECE_BYTES).unwrap();
        let bytes: Vec<u8> = (0..=250).cycle().take(3 * whole).collect();
        for size in
            [1, 55, 56, 63, 64, 65].into_iter().flat_map(|rest| [rest, whole + rest]).chain([3 * whole])
        {
            let blob = BlobRef { digest: Digest::from_bytes([0; 32]), size_bytes: size as u64 };
            let pieces = bytes[..size].chunks(whole).enumerate();
            let last = pieces.fold(None, |before, (piece, bytes)| Some(entry(blob, piece, before, bytes)));
            assert_eq!(
                last.unwrap().as_bytes().as_slice(),
                digest(&SHA256, &bytes[..size]).as_ref(),
                "{size}"
            );
        }
    }
}
