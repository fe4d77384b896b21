//! Reserved disk space for records that must be written on a full disk.
//!
//! VMs can fill the file system on which agent and node keep their records, and both must write a few KiB
//! before a VM can be removed. So each has a reserve file beside its records, and shortens it by one piece
//! when a write finds no space. Guests that write at the same time use up the rest of that piece, so the
//! reserve has several pieces.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};

/// Name of the reserve file.
const FILE: &str = "blixard.reserve";
/// Its full length in bytes.
const BYTES: u64 = 256 << 20;
/// Number of bytes that are released at a time.
const PIECE: u64 = 16 << 20;
/// How long to wait between two calls of [`keep`].
pub const PAUSE: Duration = Duration::from_secs(30);
/// The reserve grows only while the file system has at least this many free bytes.
const LEFT: u64 = 1 << 30;

/// Calls `write`, which writes something below `folder`. If there is no space, this releases a piece of the
/// nearest reserve, in `folder` or above, and calls `write` again. So `write` must undo what a failed call
/// has written.
///
/// # Errors
/// Those of `write`.
pub fn write<T>(folder: &Path, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match write() {
            Err(error) if error.kind() == io::ErrorKind::StorageFull && give_up(folder) => {}
            result => return result,
        }
    }
}

/// Releases one piece of the reserve. Returns false if there is none.
fn give_up(folder: &Path) -> bool {
    let found = folder.ancestors().map(|folder| folder.join(FILE)).find(|file| file.is_file());
    let Some(path) = found else { return false };
    let shorter = || {
        let file = OpenOptions::new().write(true).open(path)?;
        let length = file.metadata()?.len();
        file.set_len(length.saturating_sub(PIECE))?;
        // File systems with a journal free the space only when the change is on disk.
        file.sync_all().map(|()| length > 0)
    };
    shorter().unwrap_or(false)
}

/// Extends the reserve in `folder` by one piece, if it is too short and the disk has enough free space. Call
/// this periodically.
///
/// # Errors
/// An I/O error.
pub fn keep(folder: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(false).mode(0o600).open(folder.join(FILE))?;
    let length = file.seek(SeekFrom::End(0))?;
    if length >= BYTES || free_bytes(folder)? < LEFT {
        return Ok(());
    }
    let (offset, piece) = (length.try_into().unwrap_or(i64::MAX), PIECE.try_into().unwrap_or(i64::MAX));
    match fallocate(&file, FallocateFlags::empty(), offset, piece) {
        // This file system cannot allocate space without writing.
        Err(Errno::EOPNOTSUPP) => write_zeros(&mut file),
        result => Ok(result?),
    }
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
    (length < BYTES && free_bytes(folder).ok()? < LEFT).then(|| {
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
    use std::cell::Cell;

    #[test]
    fn a_write_that_finds_no_room_gets_a_piece_of_the_reserve_until_there_is_none() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        File::create(&path).unwrap().set_len(2 * PIECE + 5).unwrap();
        let calls = Cell::new(0);
        // Simulates a file system on which other writers use up what is released, up to this many pieces.
        let needs = |pieces| {
            calls.set(0);
            write(folder.path(), || {
                calls.set(calls.get() + 1);
                if calls.get() > pieces { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
            })
        };
        assert!(needs(0).is_ok() && path.metadata().unwrap().len() == 2 * PIECE + 5);
        assert!(needs(1).is_ok() && path.metadata().unwrap().len() == PIECE + 5);
        assert_eq!(needs(3).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!((calls.get(), path.metadata().unwrap().len()), (3, 0));
        let other = write(folder.path(), || Err::<(), _>(io::ErrorKind::PermissionDenied.into()));
        assert_eq!(other.unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }

    #[test]
    fn a_reserve_becomes_whole_piece_by_piece() {
        let folder = tempfile::tempdir().unwrap();
        if free_bytes(folder.path()).unwrap() < 2 * LEFT {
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
