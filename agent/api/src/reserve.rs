//! Reserved disk space for records that must be written on a full disk.
//!
//! VMs can fill the file system on which agent and node keep their records, and both must write a few KiB
//! before a VM can be removed. So each has a reserve file beside its records, and shortens it when a write
//! finds no space. Guests take whatever stays free, so a write gets little more than it needs.

use std::fs::{File, Metadata, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::unistd::{Whence, lseek};

/// Name of the reserve file.
const FILE: &str = "blixard.reserve";
/// Its full length in bytes.
const BYTES: u64 = 256 << 20;
/// Most bytes by which it grows or shrinks at a time.
const PIECE: u64 = 16 << 20;
/// Bytes that a write gets at first. Each release costs a flush, so this is enough for the next ones too.
const SLICE: u64 = 64 << 10;
/// How long to wait between two calls of [`keep`].
pub const PAUSE: Duration = Duration::from_secs(30);
/// The reserve grows only while this many times its new length is free, so it never crowds a small disk.
const FREE_PER_BYTE: u64 = 4;
/// A disk with fewer free bytes is full. Some file systems never hand out their last blocks.
const FULL_BELOW: u64 = 2 << 20;

/// Held from reading the length of a reserve until it is changed.
static RESIZING: Mutex<()> = Mutex::new(());

/// Whether an error says that there is no space. A dataset of ZFS that is full reports its quota.
pub fn is_no_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Calls `write`, which writes something below `folder`. If there is no space, this releases a part of the
/// nearest reserve, in `folder` or above, and calls `write` again. So `write` must undo or overwrite what a
/// failed call has written.
///
/// # Errors
/// Those of `write`.
pub fn write<T>(folder: &Path, write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    write_down_to(0, folder, write)
}

/// Like [`write()`], for files that grow without a bound. They leave half of a whole reserve.
///
/// # Errors
/// Those of `write`.
pub fn write_from_surplus<T>(folder: &Path, write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    write_down_to(BYTES / 2, folder, write)
}

fn write_down_to<T>(floor: u64, folder: &Path, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let mut released = 0_u64;
    loop {
        let result = write();
        let more = match &result {
            Err(error) if is_no_room(error) => {
                release(folder, released.clamp(SLICE, PIECE), floor).unwrap_or(0)
            }
            _ => 0,
        };
        if more == 0 {
            if released > SLICE {
                take_back(folder, released);
            }
            return result;
        }
        released += more;
    }
}

fn nearest(folder: &Path) -> io::Result<PathBuf> {
    let found = folder.ancestors().map(|folder| folder.join(FILE)).find(|file| file.is_file());
    found.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Returns how many bytes were released.
fn release(folder: &Path, bytes: u64, floor: u64) -> io::Result<u64> {
    let _alone = ignore_poison(RESIZING.lock());
    let file = OpenOptions::new().write(true).open(nearest(folder)?)?;
    let length = file.metadata()?.len();
    let bytes = bytes.min(length.saturating_sub(floor));
    if bytes > 0 {
        file.set_len(length - bytes)?;
        // File systems with a journal free the space only when the change is on disk.
        file.sync_all()?;
        // ZFS frees it only with its next transaction group. It waits for that here, but not in a flush.
        lseek(&file, 0, Whence::SeekData).ok();
    }
    Ok(bytes)
}

/// Returns up to this many free bytes to the nearest reserve, before guests take them.
pub fn take_back(folder: &Path, bytes: u64) {
    let extend = || -> io::Result<()> {
        let _alone = ignore_poison(RESIZING.lock());
        let file = OpenOptions::new().write(true).open(nearest(folder)?)?;
        let length = file.metadata()?.len();
        let spare = free_bytes(folder)?.saturating_sub(SLICE);
        allocate(&file, length, bytes.min(spare).min(BYTES.saturating_sub(length)))
    };
    // Another writer was faster. `keep` completes the reserve when there is room.
    extend().ok();
}

/// The space that a file takes in bytes. The kernel counts in units of 512, whatever the block size.
fn taken_bytes(file: &Metadata) -> u64 {
    file.blocks().saturating_mul(512)
}

/// The bytes that a reserve can release. A copy of the folder may have holes in its place. ZFS counts the
/// newest piece only after some seconds.
fn held_bytes(file: &Metadata) -> u64 {
    if taken_bytes(file) + 2 * PIECE <= file.len() { taken_bytes(file) } else { file.len() }
}

/// Makes a file of the length `at` longer, so that it takes that much more space.
fn allocate(file: &File, at: u64, bytes: u64) -> io::Result<()> {
    if bytes == 0 {
        return Ok(());
    }
    let before = taken_bytes(&file.metadata()?);
    match fallocate(file, FallocateFlags::empty(), at.cast_signed(), bytes.cast_signed()) {
        Ok(()) if taken_bytes(&file.metadata()?) >= before + bytes / 2 => Ok(()),
        // ZFS reports success and allocates nothing.
        Ok(()) | Err(Errno::EOPNOTSUPP) => file.set_len(at).and_then(|()| write_noise(file, at, bytes)),
        Err(errno) => Err(errno.into()),
    }
}

/// Extends the reserve in `folder` by one piece, if it is too short and the disk has enough free space. Call
/// this periodically.
///
/// # Errors
/// An I/O error.
pub fn keep(folder: &Path) -> io::Result<()> {
    let _alone = ignore_poison(RESIZING.lock());
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(false).mode(0o600).open(folder.join(FILE))?;
    let mut length = file.metadata()?.len();
    if held_bytes(&file.metadata()?) < length && free_bytes(folder)? >= FREE_PER_BYTE * BYTES {
        file.set_len(0)?;
        length = 0;
    }
    let piece = PIECE.min(BYTES.saturating_sub(length));
    if piece == 0 || free_bytes(folder)? < FREE_PER_BYTE * (length + piece) {
        return Ok(());
    }
    allocate(&file, length, piece)
}

/// Whether records below `folder` can be written only with the reserve.
pub fn is_disk_full(folder: &Path) -> bool {
    // Some file systems, such as ramfs, report no sizes.
    let is_sized = || nix::sys::statvfs::statvfs(folder).is_ok_and(|found| found.blocks() > 0);
    free_bytes(folder).is_ok_and(|free| free < FULL_BELOW) && is_sized()
}

/// Whether the reserve in `folder` is down to its last quarter, which removals may need.
pub fn is_low(folder: &Path) -> bool {
    folder.join(FILE).metadata().map_or(0, |file| file.len()) < BYTES / 4
}

/// Writes bytes that a file system can neither compress nor deduplicate. It flushes after each MiB: flushing
/// the whole piece at once would delay writes to the records beside it.
fn write_noise(file: &File, at: u64, bytes: u64) -> io::Result<()> {
    const CHUNK: usize = 1 << 20;
    let (mut chunk, mut state) = (vec![0; CHUNK], RandomState::new().hash_one(at) | 1);
    for offset in (at..at + bytes).step_by(CHUNK) {
        for word in chunk.as_chunks_mut::<8>().0 {
            // Marsaglia's xorshift.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            *word = state.to_ne_bytes();
        }
        chunk.truncate(usize::try_from(at + bytes - offset).unwrap_or(CHUNK));
        file.write_all_at(&chunk, offset)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Describes a problem that the operator must fix, as one sentence: there is too little space to complete the
/// reserve in `folder`.
pub fn problem(folder: &Path) -> Option<String> {
    let length = held_bytes(&folder.join(FILE).metadata().ok()?);
    (length < BYTES && free_bytes(folder).ok()? < FREE_PER_BYTE * BYTES).then(|| {
        format!(
            "the disk of {} is nearly full: {} of {} MiB are kept free for removing VMs; remove VMs, or make the \
             disk larger",
            folder.display(),
            length >> 20,
            BYTES >> 20
        )
    })
}

fn free_bytes(folder: &Path) -> io::Result<u64> {
    let found = nix::sys::statvfs::statvfs(folder)?;
    Ok(found.blocks_available().saturating_mul(found.fragment_size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_finds_no_room_gets_more_of_the_reserve_until_it_is_down_to_its_floor() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        File::create(&path).unwrap();
        // The length of the reserve at each attempt of a write that never finds room.
        let lengths = |length, floor| {
            length_of(folder.path(), length);
            let mut seen = Vec::new();
            let failed = write_down_to(floor, folder.path(), || {
                seen.push(path.metadata().unwrap().len() / SLICE);
                Err::<(), _>(io::ErrorKind::StorageFull.into())
            });
            assert_eq!(failed.unwrap_err().kind(), io::ErrorKind::StorageFull);
            seen
        };
        assert_eq!(lengths(10 * SLICE, 0), [10, 9, 8, 6, 2, 0]);
        assert_eq!(path.metadata().unwrap().len(), 10 * SLICE, "what stayed free is reserved again");
        assert_eq!(lengths(10 * SLICE, 7 * SLICE), [10, 9, 8, 7]);
        assert_eq!(lengths(5 * SLICE, 7 * SLICE), [5]);
        let mut quotas = [io::ErrorKind::QuotaExceeded].into_iter();
        write(folder.path(), || quotas.next().map_or(Ok(()), |kind| Err(kind.into()))).unwrap();
        assert_eq!(path.metadata().unwrap().len(), 4 * SLICE);
        length_of(folder.path(), 5 * SLICE);
        let other = write(folder.path(), || Err::<(), _>(io::ErrorKind::PermissionDenied.into()));
        assert_eq!(other.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
        assert_eq!(path.metadata().unwrap().len(), 5 * SLICE);
    }

    #[test]
    fn a_reserve_becomes_whole_piece_by_piece() {
        let folder = tempfile::tempdir().unwrap();
        if free_bytes(folder.path()).unwrap() < 2 * FREE_PER_BYTE * BYTES {
            return blixard_needs::missing("more room in the folder for temporary files");
        }
        let length = || folder.path().join(FILE).metadata().unwrap();
        keep(folder.path()).unwrap();
        assert!(length().len() == PIECE && length().blocks() * 512 >= PIECE, "it takes up room");
        keep(folder.path()).unwrap();
        assert!(length().len() == 2 * PIECE && length().blocks() * 512 >= 2 * PIECE);
        // Most of it is a hole now, as in a copy of the folder.
        length_of(folder.path(), BYTES);
        assert_eq!(held_bytes(&length()) >> 20, (2 * PIECE) >> 20);
        keep(folder.path()).unwrap();
        assert!(length().len() == PIECE && length().blocks() * 512 >= PIECE, "it begins again");
        (0..BYTES / PIECE).for_each(|_| keep(folder.path()).unwrap());
        assert!(length().len() == BYTES && length().blocks() * 512 >= BYTES);
    }

    #[test]
    fn what_is_written_in_place_of_an_allocation_never_repeats() {
        let (file, bytes) = (tempfile::NamedTempFile::new().unwrap(), (1 << 20) + 8192);
        for at in [0, bytes] {
            write_noise(file.as_file(), at, bytes).unwrap();
        }
        let content = std::fs::read(&file).unwrap();
        let words: std::collections::HashSet<_> = content.as_chunks::<8>().0.iter().collect();
        assert_eq!((content.len() as u64, words.len()), (2 * bytes, content.len() / 8));
    }

    fn length_of(folder: &Path, bytes: u64) {
        OpenOptions::new().write(true).open(folder.join(FILE)).unwrap().set_len(bytes).unwrap();
    }
}
