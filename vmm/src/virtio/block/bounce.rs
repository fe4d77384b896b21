//! Reads and writes through a bounce buffer. A backing that is opened with `O_DIRECT` refuses pieces of
//! memory that are not aligned to its blocks, but virtio lets a guest split a request anywhere.
//!
//! Guests also have sectors of 512 bytes on a device with larger blocks, so that their memory fits any host.
//! A part of a block is changed by reading and writing all of it. No other write may be in flight then.

use std::io;
use std::os::fd::AsRawFd;

use crate::virtio::backing::Backing;
use crate::virtio::iovec::IoVecs;

/// Most bytes of one transfer: a multiple of all block sizes.
const BYTES_MAX: usize = 256 << 10;
/// No device needs memory that is aligned to more than a page.
const ALIGNMENT: usize = 4096;

/// Whether the backing may have refused a transfer only because of its alignment.
pub(super) fn may_help(backing: &Backing, error: &io::Error) -> bool {
    backing.is_direct() && error.raw_os_error() == Some(libc::EINVAL)
}

/// Fills the first bytes of `buffers` from `offset`. Returns their number.
pub(super) fn read(backing: &Backing, buffers: &IoVecs, offset: i64) -> io::Result<usize> {
    in_blocks(backing, offset, buffers.left(), false, &mut |bytes| buffers.copy_from(bytes))
}

/// Writes the first bytes of `buffers` at `offset`. Returns their number.
pub(super) fn write(backing: &Backing, buffers: &IoVecs, offset: i64) -> io::Result<usize> {
    in_blocks(backing, offset, buffers.left(), true, &mut |bytes| buffers.copy_to(bytes))
}

/// Like [`Backing::write_zeroes`], also for parts of blocks.
pub(super) fn write_zeroes(backing: &Backing, offset: u64, length: u64, unmap: bool) -> io::Result<()> {
    let (whole, end) = (backing.whole_blocks(offset, length), offset + length);
    for (from, to) in [(offset, whole.start), (whole.end, end)] {
        if from < to {
            let length = usize::try_from(to - from).map_err(|_| io::ErrorKind::InvalidInput)?;
            in_blocks(backing, from.cast_signed(), length, true, &mut |bytes| bytes.fill(0))?;
        }
    }
    if whole.is_empty() { Ok(()) } else { backing.write_zeroes(whole.start, whole.end - whole.start, unmap) }
}

/// Lets `act` read or set the first of `length` bytes at `offset`. Returns their number.
fn in_blocks(
    backing: &Backing,
    offset: i64,
    length: usize,
    is_write: bool,
    act: &mut dyn FnMut(&mut [u8]),
) -> io::Result<usize> {
    let (fd, block) = (backing.fd().as_raw_fd(), backing.block_size());
    let begin = offset - offset % i64::from(block);
    let skipped = usize::try_from(offset - begin).map_err(|_| io::ErrorKind::InvalidInput)?;
    let length = length.min(BYTES_MAX.saturating_sub(skipped));
    let whole = (skipped + length).next_multiple_of(block as usize);
    let mut room = vec![0_u8; whole + ALIGNMENT];
    let aligned = room.as_ptr().align_offset(ALIGNMENT);
    let blocks = room.get_mut(aligned..aligned + whole).ok_or(io::ErrorKind::InvalidInput)?;
    let all = |result: isize| match usize::try_from(result) {
        Ok(count) if count == whole => Ok(()),
        Ok(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(_) => Err(io::Error::last_os_error()),
    };
    if !is_write || length < whole {
        let piece = libc::iovec { iov_base: blocks.as_mut_ptr().cast(), iov_len: whole };
        // SAFETY: `piece` describes `blocks`, which is writable until the call returns. (The sandbox does not
        // allow pread.)
        all(unsafe { libc::preadv(fd, &raw const piece, 1, begin) })?;
    }
    act(blocks.get_mut(skipped..skipped + length).unwrap_or_default());
    if !is_write {
        return Ok(length);
    }
    // SAFETY: the kernel only reads `blocks`, which lives until the call returns.
    let written = unsafe { libc::pwrite(fd, blocks.as_ptr().cast(), whole, begin) };
    let written = usize::try_from(written).map_err(|_| io::Error::last_os_error())?;
    // A backing that becomes full takes only the first blocks.
    Ok(written.saturating_sub(skipped).min(length))
}
