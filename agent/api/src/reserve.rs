//! Reserved disk space for records that must be written on a full disk.
//!
//! VMs can fill the file system on which agent and node keep their records, and both must write a few KiB
//! before a VM can be removed. So each has a reserve file beside its records, and shortens it when a write
//! finds no space. Guests take whatever stays free, so a write gets little more than it needs.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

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
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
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
        Ok(allocate(&file, length, bytes.min(spare).min(BYTES.saturating_sub(length)))?)
    };
    // Another writer was faster. `keep` completes the reserve when there is room.
    extend().ok();
}

fn allocate(file: &File, at: u64, bytes: u64) -> nix::Result<()> {
    if bytes == 0 {
        return Ok(());
    }
    fallocate(file, FallocateFlags::empty(), at.cast_signed(), bytes.cast_signed())
}

/// Extends the reserve in `folder` by one piece, if it is too short and the disk has enough free space. Call
/// this periodically.
///
/// # Errors
/// An I/O error.
pub fn keep(folder: &Path) -> io::Result<()> {
    let _alone = ignore_poison(RESIZING.lock());
    let mut options = OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(false).mode(0o600).open(folder.join(FILE))?;
    let length = file.seek(SeekFrom::End(0))?;
    let piece = PIECE.min(BYTES.saturating_sub(length));
    if piece == 0 || free_bytes(folder)? < FREE_PER_BYTE * (length + piece) {
        return Ok(());
    }
    match allocate(&file, length, piece) {
        // This file system cannot allocate space without writing.
        Err(Errno::EOPNOTSUPP) => write_zeros(&mut file),
        result => Ok(result?),
    }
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

/// Flushes after each MiB: flushing the whole piece at once would delay writes to the records beside it.
fn write_zeros(file: &mut File) -> io::Result<()> {
    let zeros = vec![0; 1 << 20];
    for _ in 0..PIECE >> 20 {
        file.write_all(&zeros)?;
        file.sync_all()?;
    }
    Ok(())
}

/// Describes a problem that the operator must fix, as one sentence: there is too little space to complete the
/// reserve in `folder`, or the file system does not allocate space for it.
pub fn problem(folder: &Path) -> Option<String> {
    let file = folder.join(FILE).metadata().ok()?;
    let length = file.len();
    // ZFS stores zeros as holes, and does not guarantee space that was allocated in advance.
    if length >= PIECE && file.blocks().saturating_mul(512) < length / 2 {
        return Some(format!(
            "cannot reserve disk space for removing VMs on the file system of {}: it stores no zeros; keep some free \
             with a quota or reservation of the file system",
            folder.display()
        ));
    }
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
        write_zeros(&mut OpenOptions::new().append(true).open(folder.path().join(FILE)).unwrap()).unwrap();
        assert!(
            length().len() == 2 * PIECE && length().blocks() * 512 >= 2 * PIECE,
            "so does what is written"
        );
        length_of(folder.path(), BYTES - 1);
        keep(folder.path()).unwrap();
        let whole = length().len();
        keep(folder.path()).unwrap();
        assert!(whole >= BYTES && length().len() == whole);
        // The test has extended the file without allocating blocks for it.
        assert!(problem(folder.path()).is_some_and(|text| text.contains("stores no zeros")));
    }

    fn length_of(folder: &Path, bytes: u64) {
        OpenOptions::new().write(true).open(folder.join(FILE)).unwrap().set_len(bytes).unwrap();
    }
}
