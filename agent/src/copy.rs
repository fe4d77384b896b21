//! Copies files as cheaply as the file system allows: by sharing extents, or else by copying only the parts
//! that hold data.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::thread;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek64};
use sha2::{Digest as _, Sha256};

/// Bytes that are read or copied at once.
const CHUNK: usize = 1 << 20;
/// How many chunks are between reading and hashing.
const BUFFERS: usize = 4;
/// After so many bytes, the disk gets what was copied.
const FLUSH_BYTES: u64 = 16 << 20;

/// Shares the extents of `from` with `to` (`ioctl_ficlone(2)`). Returns false if the file system cannot; `to`
/// may then have some of them. Nothing can write to `from` until all are shared.
pub fn reflink(from: &impl AsFd, to: &impl AsFd) -> bool {
    let (source, target) = (from.as_fd().as_raw_fd(), to.as_fd().as_raw_fd());
    // SAFETY: FICLONE takes a descriptor by value and touches no memory of ours. Both are open while they are
    // borrowed.
    let answer = unsafe { libc::ioctl(target, libc::FICLONE, source) };
    answer == 0
}

/// The size of a file or device in bytes.
///
/// # Errors
/// An I/O error.
pub fn length(mut file: &File) -> io::Result<u64> {
    file.seek(SeekFrom::End(0))
}

/// Copies `length` bytes of `from` to the empty file `to`. Holes stay holes.
///
/// # Errors
/// An I/O error; `to` is then incomplete.
pub fn sparse(from: &File, to: &File, length: u64) -> io::Result<()> {
    if reflink(from, to) {
        return Ok(());
    }
    blank(to, length)?;
    content(from, to, length)
}

/// Makes a file a hole of this length, whatever a failed [`reflink`] has left in it. ZFS gives up at the
/// first block that it has not flushed.
fn blank(file: &File, length: u64) -> io::Result<()> {
    // ext4 would flush a truncated file when it is closed.
    if file.metadata()?.len() > 0 {
        file.set_len(0)?;
    }
    file.set_len(length)
}

/// Copies a file to the beginning of a device that reads as zeros, at most `most` bytes.
///
/// # Errors
/// As [`sparse`].
pub fn to_device(from: &File, to: &File, most: u64) -> io::Result<()> {
    content(from, to, length(from)?.min(most))
}

/// Copies the first `length` bytes of a file or device to one that reads as zeros.
fn content(from: &File, to: &File, length: u64) -> io::Result<()> {
    if !from.metadata()?.is_file() {
        return without_zeros(from, to, length);
    }
    parts(from, to, 0, i64::try_from(length).map_err(|_| io::ErrorKind::FileTooLarge)?, copy_range)
}

/// Like [`sparse`], but always copies by writing, so that the page cache of the copy is charged to this
/// process.
///
/// # Errors
/// As [`sparse`].
pub fn through_memory(from: &File, to: &File, length: u64) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK];
    data(from, to, length, |from, to, begin, end| {
        let (mut at, end) = (to_u64(begin)?, to_u64(end)?);
        while at < end {
            let left = usize::try_from(end - at).unwrap_or(usize::MAX).min(CHUNK);
            let part = buffer.get_mut(..left).ok_or(io::ErrorKind::InvalidInput)?;
            from.read_exact_at(part, at)?;
            leave_blocks_of_root(to, left)?;
            to.write_all_at(part, at)?;
            at += to_u64(left)?;
        }
        Ok(())
    })
}

fn to_u64(number: impl TryInto<u64>) -> io::Result<u64> {
    number.try_into().map_err(|_| io::ErrorKind::FileTooLarge.into())
}

/// Calls `copy` with begin and end of each part of `from` that holds data.
fn data(
    from: &File,
    to: &File,
    length: u64,
    copy: impl FnMut(&File, &File, i64, i64) -> io::Result<()>,
) -> io::Result<()> {
    to.set_len(length)?;
    parts(from, to, 0, i64::try_from(length).map_err(|_| io::ErrorKind::FileTooLarge)?, copy)
}

/// Does the same between `begin` and `end`, where `to` must have a hole.
fn parts(
    from: &File,
    to: &File,
    begin: i64,
    end: i64,
    mut copy: impl FnMut(&File, &File, i64, i64) -> io::Result<()>,
) -> io::Result<()> {
    let mut at = begin;
    while at < end {
        let data = match lseek64(from, at, Whence::SeekData) {
            Ok(data) => data,
            // No data after this point.
            Err(Errno::ENXIO) => break,
            Err(errno) => return Err(errno.into()),
        };
        if data >= end {
            break;
        }
        let hole = lseek64(from, data, Whence::SeekHole)?;
        at = hole.min(end);
        copy(from, to, data, at)?;
    }
    Ok(())
}

/// Copies the blocks before `end` that are not all zeros. A device does not tell where its holes are.
fn without_zeros(from: &File, to: &File, end: u64) -> io::Result<()> {
    static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
    let (mut buffer, mut at) = (vec![0; CHUNK], 0);
    while at < end {
        let left = usize::try_from(end - at).unwrap_or(usize::MAX).min(CHUNK);
        let chunk = buffer.get_mut(..left).ok_or(io::ErrorKind::InvalidInput)?;
        from.read_exact_at(chunk, at)?;
        for block in chunk.chunks(ZEROS.len()) {
            if !ZEROS.starts_with(block) {
                leave_blocks_of_root(to, block.len())?;
                to.write_all_at(block, at)?;
            }
            at += to_u64(block.len())?;
        }
    }
    Ok(())
}

/// Fails if `bytes` more would fit only into the blocks that ext4 keeps for root. While those are in use, the
/// node gets none of the room that it releases from its reserve.
pub fn leave_blocks_of_root(to: &File, bytes: usize) -> io::Result<()> {
    let Ok(disk) = nix::sys::statvfs::fstatvfs(to) else { return Ok(()) };
    let fits = disk.blocks_available().saturating_mul(disk.fragment_size()) >= to_u64(bytes)?;
    if fits || disk.blocks_free() <= disk.blocks_available() || !to.metadata()?.is_file() {
        return Ok(());
    }
    Err(Errno::ENOSPC.into())
}

fn copy_range(from: &File, to: &File, begin: i64, end: i64) -> io::Result<()> {
    let (mut input, mut output) = (begin, begin);
    while input < end {
        let left = usize::try_from(end - input).unwrap_or(usize::MAX).min(CHUNK);
        leave_blocks_of_root(to, left)?;
        match nix::fcntl::copy_file_range(from, Some(&mut input), to, Some(&mut output), left) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => {}
            // Not possible between these file systems: read and write instead.
            Err(Errno::EXDEV | Errno::EOPNOTSUPP | Errno::ENOSYS | Errno::EINVAL) => {
                let mut buffer = vec![0; left];
                let at = u64::try_from(input).map_err(io::Error::other)?;
                from.read_exact_at(&mut buffer, at)?;
                to.write_all_at(&buffer, at)?;
                let done = i64::try_from(left).map_err(io::Error::other)?;
                input += done;
                output += done;
            }
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Copies `length` bytes of `from` to the empty file `to`. Returns the SHA-256 of what is in `to`, or `None`
/// if `from` is shorter. Another process may write to `from` meanwhile, so this hashes exactly what it stores
/// and reads nothing twice.
///
/// # Errors
/// An I/O error; `to` is then incomplete.
pub fn hashed(from: &File, to: &File, length: u64) -> io::Result<Option<[u8; 32]>> {
    let shared = reflink(from, to);
    if !shared {
        blank(to, length)?;
    } else if to.metadata()?.len() != length {
        return Ok(None);
    }
    // Hashing takes as long as reading and writing, so another thread does it. The buffers go round.
    let ((filled, to_hash), (hashed, free)) = (mpsc::channel::<Vec<u8>>(), mpsc::channel());
    for _ in 0..BUFFERS {
        hashed.send(Vec::new()).ok();
    }
    let hash = move || {
        let mut hash = Sha256::new();
        for part in to_hash {
            hash.update(&part);
            hashed.send(part).ok();
        }
        hash.finalize().into()
    };
    thread::scope(|scope| {
        let hashing = thread::Builder::new().name("sha256".into()).spawn_scoped(scope, hash)?;
        for (at, mut part) in (0..length).step_by(CHUNK).zip(free) {
            part.resize(usize::try_from(length - at).unwrap_or(CHUNK).min(CHUNK), 0);
            match (if shared { to } else { from }).read_exact_at(&mut part, at) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                other => other?,
            }
            // Zeros need not be written: `to` already reads as zeros.
            if !shared && part.iter().any(|b| *b != 0) {
                leave_blocks_of_root(to, part.len())?;
                to.write_all_at(&part, at)?;
            }
            if !shared && at > 0 && at.is_multiple_of(FLUSH_BYTES) {
                begin_flush(to);
            }
            filled.send(part).ok();
        }
        drop(filled);
        hashing.join().map(Some).map_err(|_| io::Error::other("the thread that hashes has ended"))
    })
}

/// Has the kernel begin to write a file, so that the disk works while more is copied. A later flush still
/// reports the errors.
fn begin_flush(file: &File) {
    // SAFETY: the call takes only numbers, and the descriptor is open while it is borrowed.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::OwnedFd;

    use super::*;

    fn file(content: &[u8]) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, content).unwrap();
        file
    }

    #[test]
    fn a_copy_changes_nothing_outside_of_its_range() {
        let (from, to) = (file(b"data"), file(&[0; 6]));
        for (most, copied) in [(2, b"da\0\0\0\0"), (6, b"data\0\0")] {
            to_device(from.as_file(), to.as_file(), most).unwrap();
            assert_eq!(fs::read(&to).unwrap(), copied);
        }
    }

    #[test]
    fn a_file_that_cannot_be_read_or_written_is_an_error_and_not_an_empty_copy() {
        let (from, to) = (file(b"data"), file(b""));
        let read_only = File::open(&to).unwrap();
        assert!(to_device(from.as_file(), &read_only, 4).is_err());
        let pipe = File::from(OwnedFd::from(io::pipe().unwrap().0));
        assert!(sparse(&pipe, to.as_file(), 4).is_err());
        let write_only = File::options().write(true).open(&from).unwrap();
        assert!(hashed(&write_only, file(b"").as_file(), 4).is_err());
    }

    #[test]
    fn a_copy_does_not_take_the_blocks_that_ext4_keeps_for_root() {
        crate::durable::tests::on_small_disk(|place| {
            let script = "mkdir ext4; mkfs.ext4 -q -m 50 -O ^has_journal image 6M; mount -o loop image ext4";
            let mounted = std::process::Command::new("sh").args(["-ec", script]).current_dir(place).output();
            if !mounted.unwrap().status.success() {
                return blixard_needs::missing_optional("a kernel with ext4 and loop devices");
            }
            let (from, to) = (file(&vec![1; 4 << 20]), File::create(place.join("ext4/copy")).unwrap());
            assert_eq!(sparse(from.as_file(), &to, 4 << 20).unwrap_err().kind(), io::ErrorKind::StorageFull);
            assert!(nix::sys::statvfs::fstatvfs(&to).unwrap().blocks_available() > 0);
            to.write_all_at(&vec![1; 4 << 20], 0).expect("root has room for it");
        });
    }

    #[test]
    fn what_a_failed_reflink_has_left_is_not_in_content_with_a_digest() {
        let to = file(b"left");
        hashed(file(&[0; 4]).as_file(), to.as_file(), 4).unwrap().unwrap();
        assert_eq!(fs::read(&to).unwrap(), [0; 4]);
    }

    #[test]
    fn content_of_many_chunks_keeps_its_order() {
        let chunk = |number: u8| vec![number % 5; CHUNK];
        let content = [(0..18).map(chunk).collect::<Vec<_>>().concat(), b"end".to_vec()].concat();
        let (to, length) = (file(b""), to_u64(content.len()).unwrap());
        let digest = hashed(file(&content).as_file(), to.as_file(), length).unwrap();
        assert_eq!(digest, Some(Sha256::digest(&content).into()));
        assert!(fs::read(&to).unwrap() == content);
        assert_eq!(hashed(to.as_file(), file(b"").as_file(), length + 1).unwrap(), None);
    }

    #[test]
    fn a_file_that_is_shorter_than_announced_has_no_digest() {
        let digest = |length| hashed(file(b"data").as_file(), file(b"").as_file(), length).unwrap();
        let whole: [u8; 32] = Sha256::digest(b"data").into();
        assert_eq!((digest(4), digest(5)), (Some(whole), None));
    }
}
