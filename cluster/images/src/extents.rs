//! The sparse form of a disk: a stream without its zeros, which ends with a digest.
//!
//! `docs/reference/api.md` describes the format.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use ring::digest::{Context, SHA256};

use crate::hash;
use crate::limits::length;

/// The first bytes of a stream.
pub const MAGIC: [u8; 8] = *b"BLXDISK1";
/// Length of the magic number and the size that follows it.
pub const HEAD: usize = 16;
/// Extents begin at multiples of this, and a block of zeros does not count for the digest.
const BLOCK: usize = 4096;
const BLOCK_BYTES: u64 = BLOCK as u64;
static ZEROS: [u8; BLOCK] = [0; BLOCK];
/// Longest extent.
const EXTENT_MAX: usize = 1 << 20;
/// In place of a length, this ends the extents.
const END: u64 = u64::MAX;
/// A stream without data shows its progress after so many bytes of the disk.
const PROGRESS_BYTES: u64 = 64 << 20;

/// Writes the sparse form of a file or block device. Without `has_data`, the stream only leads to the digest.
///
/// # Errors
/// The disk cannot be read, or `out` fails.
pub fn pack(mut disk: &File, has_data: bool, out: &mut dyn Write) -> io::Result<()> {
    let size = disk.seek(SeekFrom::End(0))?;
    out.write_all(&[MAGIC, size.to_be_bytes()].concat())?;
    out.flush()?;
    let (mut hash, mut buffer) = (Context::new(&SHA256), vec![0; EXTENT_MAX]);
    let (mut at, mut unreported) = (0, 0);
    while let Some(begin) = next_data(disk, at)?.filter(|begin| *begin < size) {
        let count = usize::try_from(size - begin).unwrap_or(EXTENT_MAX).min(EXTENT_MAX);
        let part = buffer.get_mut(..count).unwrap_or_default();
        disk.read_exact_at(part, begin)?;
        let mut extents = filled(part, begin);
        extents.iter().for_each(|(offset, data)| add(&mut hash, *offset, data));
        if has_data {
            // A block device does not show its holes, and the receiver ends an upload that pauses.
            if extents.is_empty() {
                extents.push((begin, part.get(..BLOCK).unwrap_or(part)));
            }
            for (offset, data) in extents {
                write_pair(out, offset, length(data))?;
                out.write_all(data)?;
            }
        }
        at = begin + length(part);
        unreported += length(part);
        if !has_data && unreported >= PROGRESS_BYTES {
            unreported = 0;
            write_pair(out, begin, 0)?;
            out.flush()?;
        }
    }
    write_end(out, size, hash)
}

/// The stream for a disk that does not exist.
pub fn nothing() -> Vec<u8> {
    let mut bytes = [MAGIC, [0; 8]].concat();
    // Writing into memory cannot fail.
    let _ = write_end(&mut bytes, 0, Context::new(&SHA256));
    bytes
}

/// The size of the disk, if these are the first bytes of a stream.
pub fn size_of(head: &[u8]) -> Option<u64> {
    head.strip_prefix(&MAGIC)?.first_chunk().copied().map(u64::from_be_bytes)
}

/// The digest at the end of these bytes, if they are the last ones of a complete stream.
pub fn digest_of(tail: &[u8]) -> Option<[u8; 32]> {
    let (before, digest) = tail.split_last_chunk::<32>()?;
    before.ends_with(&END.to_be_bytes()).then_some(*digest)
}

/// Writes the disk of a stream into an empty file, in which zeros take no room. Calls `before_write` with the
/// length of each write.
///
/// # Errors
/// `FileTooLarge` if the disk has more than `most` bytes, `UnexpectedEof` if the stream is not complete, and
/// `InvalidInput` if it is damaged. The file must not be used then.
pub fn unpack(
    source: &mut dyn Read,
    disk: &File,
    most: u64,
    before_write: &mut dyn FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    let damaged = |text: &str| io::Error::new(io::ErrorKind::InvalidInput, text);
    let size = size_of(&read::<HEAD>(source)?).ok_or_else(|| damaged("it is not a sparse disk"))?;
    if size > most {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let (mut hash, mut buffer, mut at) = (Context::new(&SHA256), vec![0; EXTENT_MAX], 0);
    loop {
        let (begin, count) = (u64::from_be_bytes(read(source)?), u64::from_be_bytes(read(source)?));
        if (begin, count) == (size, END) {
            break;
        }
        let is_in_place = begin >= at && begin.is_multiple_of(BLOCK_BYTES) && count > 0;
        let part = usize::try_from(count).ok().and_then(|count| buffer.get_mut(..count));
        let part = part.filter(|_| is_in_place && begin.saturating_add(count) <= size);
        let part = part.ok_or_else(|| damaged("an extent has a wrong place or length"))?;
        source.read_exact(part)?;
        for (offset, data) in filled(part, begin) {
            add(&mut hash, offset, data);
            before_write(length(data))?;
            disk.write_all_at(data, offset)?;
        }
        at = begin + count;
    }
    if read(source)? != hash::digest(hash) {
        return Err(damaged("its content does not match its digest"));
    }
    if source.read(&mut [0])? != 0 {
        return Err(damaged("bytes follow its digest"));
    }
    disk.set_len(size)
}

/// The first block from `at` on that is not in a hole.
fn next_data(disk: &File, at: u64) -> io::Result<Option<u64>> {
    match lseek(disk, i64::try_from(at).map_err(io::Error::other)?, Whence::SeekData) {
        Ok(found) => Ok(Some(at.max(found.unsigned_abs() / BLOCK_BYTES * BLOCK_BYTES))),
        Err(Errno::ENXIO) => Ok(None),
        // Block devices know no holes.
        Err(Errno::EINVAL) => Ok(Some(at)),
        Err(error) => Err(error.into()),
    }
}

/// The runs of blocks that are not zero, with their offsets. `part` begins at the offset `begin`.
fn filled(part: &[u8], begin: u64) -> Vec<(u64, &[u8])> {
    let are_zero: Vec<bool> = part.chunks(BLOCK).map(|block| ZEROS.starts_with(block)).collect();
    let (mut runs, mut rest, mut offset) = (vec![], part, begin);
    for blocks in are_zero.chunk_by(|one, next| one == next) {
        let (run, later) = rest.split_at_checked(blocks.len() * BLOCK).unwrap_or((rest, &[]));
        runs.extend(blocks.starts_with(&[false]).then_some((offset, run)));
        (rest, offset) = (later, offset + length(run));
    }
    runs
}

/// Hashes block by block, so that the digest does not depend on how a disk is divided into extents.
fn add(hash: &mut Context, offset: u64, data: &[u8]) {
    for (block, offset) in data.chunks(BLOCK).zip((offset..).step_by(BLOCK)) {
        hash.update(&offset.to_be_bytes());
        hash.update(block);
    }
}

fn write_pair(out: &mut dyn Write, offset: u64, count: u64) -> io::Result<()> {
    out.write_all(&[offset.to_be_bytes(), count.to_be_bytes()].concat())
}

fn write_end(out: &mut dyn Write, size: u64, hash: Context) -> io::Result<()> {
    write_pair(out, size, END)?;
    out.write_all(&hash::digest(hash))?;
    out.flush()
}

fn read<const N: usize>(source: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    source.read_exact(&mut bytes).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use proptest::prelude::*;

    use super::*;

    fn disk(size: u64, writes: &[(u64, Vec<u8>)]) -> File {
        let file = tempfile::tempfile().unwrap();
        writes.iter().for_each(|(offset, data)| file.write_all_at(data, *offset).unwrap());
        file.set_len(size).unwrap();
        file
    }

    fn packed(disk: &File, has_data: bool) -> Vec<u8> {
        let mut bytes = vec![];
        pack(disk, has_data, &mut bytes).unwrap();
        bytes
    }

    fn unpacked(mut bytes: &[u8], most: u64) -> Result<File, io::ErrorKind> {
        let file = tempfile::tempfile().unwrap();
        unpack(&mut bytes, &file, most, &mut |_| Ok(())).map(|()| file).map_err(|error| error.kind())
    }

    fn whole(mut file: &File) -> Vec<u8> {
        let mut bytes = vec![];
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).unwrap();
        bytes
    }

    #[test]
    fn holes_are_not_sent_and_zeros_become_holes() {
        let writes = [(0, vec![1; 5000]), (8 << 20, vec![0; 8 << 20]), (900 << 30, vec![2; 10])];
        let bytes = packed(&disk(1 << 40, &writes), true);
        assert!(bytes.len() < 64 << 10, "{}", bytes.len());
        assert_eq!(size_of(&bytes), Some(1 << 40));
        let copy = unpacked(&bytes, 1 << 40).unwrap();
        let found = copy.metadata().unwrap();
        assert!(found.len() == 1 << 40 && found.blocks() * 512 < 1 << 20, "{found:?}");
        assert_eq!(digest_of(&packed(&copy, false)).unwrap(), digest_of(&bytes).unwrap());
        assert_eq!(unpacked(&bytes, 1 << 30).unwrap_err(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn the_digest_depends_on_the_place_of_the_data() {
        let digest = |offset| digest_of(&packed(&disk(1 << 20, &[(offset, vec![1; BLOCK])]), false)).unwrap();
        assert_ne!(digest(0), digest(BLOCK_BYTES));
        assert_eq!(nothing(), packed(&disk(0, &[]), true));
    }

    #[test]
    fn each_cut_or_changed_stream_is_refused() {
        let file = disk(1 << 20, &[(100, vec![1; 10]), (20_000, vec![2; 10])]);
        let bytes = packed(&file, true);
        for at in (0..bytes.len()).filter(|at| at % BLOCK < 100 || at % 61 == 0) {
            assert_eq!(unpacked(&bytes[..at], u64::MAX).unwrap_err(), io::ErrorKind::UnexpectedEof, "{at}");
            let mut changed = bytes.clone();
            changed[at] ^= 0x10;
            assert!(unpacked(&changed, u64::MAX).is_err(), "{at}");
        }
        assert!(unpacked(&[&bytes[..], &[0]].concat(), u64::MAX).is_err());
        assert!(unpacked(&packed(&file, false), u64::MAX).is_err(), "a digest alone is no disk");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn a_copy_has_the_bytes_of_its_original(
            size in 0..3u64 << 20,
            writes in prop::collection::vec((0..3u64 << 20, 0..3u8, 0..1_200_000usize), 0..6),
        ) {
            let writes = Vec::from_iter(writes.into_iter().map(|(at, byte, count)| (at, vec![byte; count])));
            let file = disk(size, &writes);
            prop_assert!(whole(&unpacked(&packed(&file, true), size).unwrap()) == whole(&file));
        }
    }
}
