//! The headers of packs, as the section "Pack Format" of restic's design document defines them. Pure.

use std::num::NonZeroU32;
use std::ops::Range;

use rustic_core::Id;
use rustic_core::repofile::{BlobType, IndexBlob};

use crate::Error;
use crate::cipher::{Cipher, sha256};

/// A pack ends with the length of its header, in so many bytes.
pub const END_BYTES: u64 = 4;
/// The bits in the first byte of an entry.
const TREE: u8 = 1;
const COMPRESSED: u8 = 2;

/// A blob, and its place in a pack.
pub struct Blob {
    pub id: Id,
    is_tree: bool,
    offset: u32,
    length: u32,
    uncompressed: Option<NonZeroU32>,
}

impl From<IndexBlob> for Blob {
    fn from(IndexBlob { id, tpe, location }: IndexBlob) -> Self {
        Self {
            id: *id,
            is_tree: tpe == BlobType::Tree,
            offset: location.offset,
            length: location.length,
            uncompressed: location.uncompressed_length,
        }
    }
}

/// Where a pack of this size has its header, by its last bytes.
pub fn header_range(bytes: u64, last: &[u8]) -> Option<Range<u64>> {
    let (end, length) = (bytes.checked_sub(END_BYTES)?, u32::from_le_bytes(*last.last_chunk()?));
    Some(end.checked_sub(length.into())?..end).filter(|range| !range.is_empty())
}

/// The blobs of a header that begins at `start`. `None` if it has changed or has moved.
pub fn open_header(cipher: &Cipher, sealed: &[u8], start: u64) -> Option<Vec<Blob>> {
    fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
        let (first, after) = rest.split_first_chunk()?;
        *rest = after;
        Some(*first)
    }
    let header = cipher.open(sealed)?;
    let (mut rest, mut offset, mut blobs) = (header.as_slice(), 0_u32, Vec::new());
    while let Some([kind]) = take::<1>(&mut rest) {
        let length = u32::from_le_bytes(take(&mut rest)?);
        let plain_bytes = if kind & COMPRESSED == 0 { 0 } else { u32::from_le_bytes(take(&mut rest)?) };
        let (id, uncompressed) = (Id::new(take(&mut rest)?), NonZeroU32::new(plain_bytes));
        blobs.push(Blob { id, is_tree: kind & TREE != 0, offset, length, uncompressed });
        offset = offset.checked_add(length)?;
    }
    (u64::from(offset) == start).then_some(blobs)
}

/// The blobs that a pack lists itself.
pub fn blobs_in(cipher: &Cipher, pack: &[u8]) -> Option<Vec<Blob>> {
    let Range { start, end } = header_range(pack.len() as u64, pack)?;
    open_header(cipher, pack.get(usize::try_from(start).ok()?..usize::try_from(end).ok()?)?, start)
}

/// A pack with those of these blobs of another one that are intact, if there are any.
pub fn repack(cipher: &Cipher, old: &[u8], blobs: &[Blob]) -> Result<Option<Vec<u8>>, Error> {
    let (mut pack, mut header) = (Vec::new(), Vec::new());
    for Blob { id, is_tree, offset, length, uncompressed } in blobs {
        let sealed = old.get(*offset as usize..).and_then(|rest| rest.get(..*length as usize));
        let plain = sealed.and_then(|sealed| cipher.open_blob(sealed, id, *uncompressed));
        let Some((sealed, plain)) = sealed.zip(plain) else { continue };
        pack.extend_from_slice(sealed);
        header.push(TREE * u8::from(*is_tree) + COMPRESSED * u8::from(uncompressed.is_some()));
        header.extend(length.to_le_bytes());
        header.extend(uncompressed.iter().flat_map(|bytes| bytes.get().to_le_bytes()));
        header.extend(sha256(&plain));
    }
    if pack.is_empty() {
        return Ok(None);
    }
    let header = cipher.seal(&header)?;
    let length =
        u32::try_from(header.len()).map_err(|_| Error::Damaged("a pack has too many blobs".into()))?;
    pack.extend(header.into_iter().chain(length.to_le_bytes()));
    Ok(Some(pack))
}
