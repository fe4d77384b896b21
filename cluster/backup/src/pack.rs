//! Packs and their headers, as the section "Pack Format" of restic's design document defines them. Pure.

use std::num::NonZeroU32;
use std::ops::Range;

use rustic_core::Id;
use rustic_core::repofile::{BlobType, IndexBlob};
use serde::Serialize;

use crate::Error;
use crate::cipher::Cipher;

/// A pack is written once it has this size. Several are in memory at once.
pub const PACK_BYTES: u32 = 16 << 20;
/// That size with the last blob and the header.
const ROOM_BYTES: usize = PACK_BYTES as usize + (2 << 20);
/// A pack ends with the length of its header, in so many bytes.
pub const END_BYTES: u64 = 4;
/// The bits in the first byte of an entry.
const TREE: u8 = 1;
const COMPRESSED: u8 = 2;

/// A blob, and its place in a pack. The index has it in this form.
#[derive(Serialize)]
pub struct Blob {
    pub id: Id,
    #[serde(rename = "type")]
    kind: BlobType,
    offset: u32,
    length: u32,
    #[serde(rename = "uncompressed_length", skip_serializing_if = "Option::is_none")]
    uncompressed: Option<NonZeroU32>,
}

impl From<IndexBlob> for Blob {
    fn from(IndexBlob { id, tpe, location }: IndexBlob) -> Self {
        Self {
            id: *id,
            kind: tpe,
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
        let kind = if kind & TREE == 0 { BlobType::Data } else { BlobType::Tree };
        blobs.push(Blob { id, kind, offset, length, uncompressed });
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
    let mut pack = NewPack::default();
    for Blob { id, kind, offset, length, uncompressed } in blobs {
        let sealed = old.get(*offset as usize..).and_then(|rest| rest.get(..*length as usize));
        if let Some(sealed) = sealed.filter(|sealed| cipher.open_blob(sealed, id, *uncompressed).is_some()) {
            pack.add(*id, *kind, sealed, *uncompressed)?;
        }
    }
    Ok(pack.finish(cipher)?.map(|(content, _)| content))
}

/// A pack that is being filled.
#[derive(Default)]
pub struct NewPack {
    content: Vec<u8>,
    blobs: Vec<Blob>,
}

/// The content of a pack with its header, and its blobs.
pub type Finished = (Vec<u8>, Vec<Blob>);

impl NewPack {
    pub fn bytes(&self) -> usize {
        self.content.len()
    }

    pub fn count(&self) -> usize {
        self.blobs.len()
    }

    pub fn add(
        &mut self,
        id: Id,
        kind: BlobType,
        sealed: &[u8],
        uncompressed: Option<NonZeroU32>,
    ) -> Result<(), Error> {
        let (offset, length) = (short(self.content.len())?, short(sealed.len())?);
        self.blobs.push(Blob { id, kind, offset, length, uncompressed });
        // Growing would copy the content. Memory that is never written costs nothing.
        self.content.reserve_exact(ROOM_BYTES.saturating_sub(self.content.len()));
        self.content.extend_from_slice(sealed);
        Ok(())
    }

    /// Returns `None` if there are no blobs.
    pub fn finish(self, cipher: &Cipher) -> Result<Option<Finished>, Error> {
        let (Self { mut content, blobs }, mut header) = (self, Vec::new());
        if blobs.is_empty() {
            return Ok(None);
        }
        for Blob { id, kind, length, uncompressed, .. } in &blobs {
            let is_tree = *kind == BlobType::Tree;
            header.push(TREE * u8::from(is_tree) + COMPRESSED * u8::from(uncompressed.is_some()));
            header.extend(length.to_le_bytes());
            header.extend(uncompressed.iter().flat_map(|bytes| bytes.get().to_le_bytes()));
            header.extend(bytes_of(id));
        }
        let header = cipher.seal(&header)?;
        content.extend_from_slice(&header);
        content.extend(short(header.len())?.to_le_bytes());
        Ok(Some((content, blobs)))
    }
}

/// rustic_core shows the bytes of an id only as text.
fn bytes_of(id: &Id) -> Vec<u8> {
    let digits = id.to_hex();
    let pairs = digits.as_str().as_bytes().chunks(2);
    pairs.filter_map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()).collect()
}

fn short(bytes: usize) -> Result<u32, Error> {
    u32::try_from(bytes).map_err(|_| Error::Invalid("a pack is too large".into()))
}
