//! A disk or file that is copied. Its methods block, so they belong on a thread of their own.

pub(crate) mod buffer;

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, PosixFadviseAdvice, fallocate, fcntl, posix_fadvise};
use nix::sys::statfs::{FsType, fstatfs};
use nix::unistd::{Whence, lseek};
use ring::digest::{Context, SHA256};
use tokio::task::JoinHandle;

use self::buffer::{BLOCK, Buffer, HUGE_PAGE, PIECE};

/// A guest that has not written to a file for this long is unlikely to do so during the next read.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// `ZFS_SUPER_MAGIC` of OpenZFS.
const ZFS: FsType = FsType(0x2fc1_2fc1);

/// An offset and a length in bytes.
pub type Range = (u64, u64);

/// A regular file or a block device.
#[derive(Debug)]
pub struct Disk {
    file: File,
    is_direct: bool,
    /// A second descriptor with `O_DIRECT`, for uncached reads.
    reader: Option<File>,
    /// The kernel allows one buffered write per file, and the others spin. This lock lets them sleep.
    writing: Mutex<()>,
}

impl Disk {
    /// Uses a descriptor as it is.
    ///
    /// # Errors
    /// Its flags cannot be read.
    pub fn new(file: File) -> io::Result<Self> {
        let is_direct = flags(&file)?.contains(OFlag::O_DIRECT);
        Ok(Self { file, is_direct, reader: None, writing: Mutex::default() })
    }

    /// Like [`Self::new`], but uncached reads are direct if the file system and the size allow it. `reader`
    /// is the same disk, opened again. Writes still use the cache, which joins them into large requests.
    ///
    /// # Errors
    /// Its flags or its size cannot be read.
    pub fn with_direct_reads(file: File, reader: File) -> io::Result<Self> {
        let disk = Self::new(file)?;
        let is_direct = disk.size()?.is_multiple_of(BLOCK as u64)
            && fcntl(&reader, FcntlArg::F_SETFL(flags(&reader)? | OFlag::O_DIRECT)).is_ok();
        Ok(Self { reader: is_direct.then_some(reader), ..disk })
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Its size in bytes.
    ///
    /// # Errors
    /// It is neither a file nor a block device.
    pub fn size(&self) -> io::Result<u64> {
        (&self.file).seek(SeekFrom::End(0))
    }

    /// The first range at or after `from` that may have data. A block device may have data everywhere.
    ///
    /// # Errors
    /// The file system fails.
    pub fn data_from(&self, from: u64) -> io::Result<Option<Range>> {
        let seek = |from: u64, whence| lseek(&self.file, from.cast_signed(), whence).map(i64::cast_unsigned);
        match seek(from, Whence::SeekData).and_then(|begin| Ok((begin, seek(begin, Whence::SeekHole)?))) {
            Ok((begin, end)) => Ok(Some((begin, end.saturating_sub(begin)))),
            // The second call also fails like this if a log was truncated after the first.
            Err(Errno::ENXIO) => Ok(None),
            Err(Errno::EINVAL) => {
                Ok(Some((from, self.size()?.saturating_sub(from))).filter(|rest| rest.1 > 0))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Whether [`Self::data_from`] is quick. ZFS first flushes its whole pool if the file has changed.
    pub(crate) fn finds_data_quickly(&self) -> bool {
        fstatfs(&self.file).is_ok_and(|found| found.filesystem_type() != ZFS)
    }

    /// Offsets and lengths must be multiples of this.
    pub(crate) fn alignment(&self) -> u32 {
        if self.is_direct || self.reader.is_some() { 4096 } else { 1 }
    }

    pub(crate) fn read(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(into, offset)
    }

    /// Reads bytes that must not stay in the page cache.
    pub(crate) fn read_uncached(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        match &self.reader {
            Some(reader) => reader.read_exact_at(into, offset),
            None => self.read_and_evict(into, offset),
        }
    }

    /// Like [`Self::read_uncached`], but avoids direct reads while a guest writes to the file. On ext4 and
    /// Btrfs, its writes would wait for them.
    pub(crate) fn read_beside_guest(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let is_quiet = self.file.metadata()?.modified()?.elapsed().is_ok_and(|time| time >= QUIET_TIME);
        if is_quiet { self.read_uncached(into, offset) } else { self.read_and_evict(into, offset) }
    }

    fn read_and_evict(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(into, offset).map(|()| self.evict((offset, into.len() as u64)))
    }

    pub(crate) fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _turn = (!self.is_direct).then(|| ignore_poison(self.writing.lock()));
        self.file.write_all_at(bytes, offset)
    }

    /// Makes a range read as zeros, with a hole if possible.
    pub(crate) fn punch(&self, (offset, length): Range) -> io::Result<()> {
        let mode = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        match fallocate(&self.file, mode, offset.cast_signed(), length.cast_signed()) {
            Err(Errno::EOPNOTSUPP) => self.write_zeros((offset, length)),
            result => Ok(result?),
        }
    }

    /// Makes a range read as zeros, and allocates all of it.
    pub(crate) fn fill_with_zeros(&self, range: Range) -> io::Result<()> {
        let zeros = Buffer::default();
        pieces(range, PIECE).try_for_each(|(offset, length)| self.write(zeros.get(0, length)?, offset))
    }

    /// Writes only where there is data, because each write takes space in a thin pool.
    fn write_zeros(&self, range: Range) -> io::Result<()> {
        let mut buffer = Buffer::default();
        for (offset, length) in pieces(range, 64 << 10) {
            let bytes = buffer.get_mut(0, length)?;
            self.read(bytes, offset)?;
            if !is_zero(bytes) {
                bytes.fill(0);
                self.write(bytes, offset)?;
            }
        }
        Ok(())
    }

    pub(crate) fn resize(&self, size: u64) -> io::Result<()> {
        self.file.set_len(size)
    }

    pub(crate) fn flush(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Removes the clean pages of a range from the page cache. The length 0 reaches to the end.
    pub(crate) fn evict(&self, (offset, length): Range) {
        if !self.is_direct {
            // The kernel evicts a huge page only if a request covers all of it.
            let begin = offset - offset % HUGE_PAGE as u64;
            let (begin, length) = (begin.cast_signed(), (length + offset - begin).cast_signed());
            posix_fadvise(&self.file, begin, length, PosixFadviseAdvice::POSIX_FADV_DONTNEED).ok();
        }
    }
}

fn flags(file: &File) -> io::Result<OFlag> {
    Ok(OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?))
}

/// Splits a range into pieces of at most `most` bytes.
pub(crate) fn pieces((offset, length): Range, most: usize) -> impl Iterator<Item = (u64, usize)> {
    let end = offset.saturating_add(length);
    (offset..end).step_by(most).map(move |at| (at, usize::try_from(end - at).unwrap_or(most).min(most)))
}

/// Extends ranges to whole blocks within `size`, sorts them, and joins those that touch.
pub(crate) fn normalize(mut ranges: Vec<Range>, size: u64) -> Vec<Range> {
    ranges.sort_unstable();
    let mut joined: Vec<Range> = Vec::with_capacity(ranges.len());
    for (offset, length) in ranges.into_iter().filter(|(offset, length)| *offset < size && *length > 0) {
        let begin = offset - offset % BLOCK as u64;
        let end = offset.saturating_add(length).min(size).next_multiple_of(BLOCK as u64).min(size);
        match joined.last_mut() {
            Some(last) if last.0 + last.1 >= begin => last.1 = last.1.max(end - last.0),
            _ => joined.push((begin, end - begin)),
        }
    }
    joined
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // The `memcmp` of musl compares single bytes.
    let (words, rest) = bytes.as_chunks::<16>();
    words.iter().all(|word| u128::from_ne_bytes(*word) == 0) && rest.iter().all(|byte| *byte == 0)
}

/// CRC-32. It finds faults of disks and of this program; TLS protects the bytes on their way.
pub(crate) fn checksum(bytes: &[u8]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum()
}

/// Waits for work on another thread.
pub(crate) async fn joined<T>(work: JoinHandle<io::Result<T>>) -> io::Result<T> {
    work.await.map_err(io::Error::other)?
}

/// A digest of the first `size` bytes. It does not depend on where the holes are.
pub(crate) async fn digest(disk: &Arc<Disk>, size: u64) -> io::Result<String> {
    let (mut digest, mut buffer, mut from) = (Context::new(&SHA256), Buffer::default(), 0);
    while from < size {
        let disk = Arc::clone(disk);
        let read = tokio::task::spawn_blocking(move || {
            let data = disk.data_from(from)?.map_or(size, |(begin, _)| begin - begin % PIECE as u64);
            let Some((offset, length)) = pieces((data, size.saturating_sub(data)), PIECE).next() else {
                return Ok((buffer, size, None));
            };
            buffer.prepare(length);
            let bytes = buffer.get_mut(0, length)?;
            disk.read_uncached(bytes, offset)?;
            let sum = (!is_zero(bytes)).then(|| checksum(bytes));
            Ok((buffer, offset + length as u64, sum))
        });
        let sum;
        (buffer, from, sum) = joined(read).await?;
        if let Some(sum) = sum {
            digest.update(&from.to_be_bytes());
            digest.update(&sum.to_be_bytes());
        }
    }
    Ok(blixard_util::hex::of(digest.finish().as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk_with(size: u64, writes: &[(u64, &[u8])]) -> Arc<Disk> {
        let file = tempfile::tempfile().unwrap();
        file.set_len(size).unwrap();
        writes.iter().for_each(|(offset, bytes)| file.write_all_at(bytes, *offset).unwrap());
        Arc::new(Disk::new(file).unwrap())
    }

    #[test]
    fn ranges_become_whole_blocks_that_do_not_overlap() {
        let ranges = vec![(20_000, u64::MAX), (8192, 1), (5, 0), (4097, 4000), (4096, 10), (30_000, 9)];
        assert_eq!(normalize(ranges, 21_000), [(4096, 8192), (16_384, 4616)]);
    }

    #[tokio::test]
    async fn a_digest_depends_on_each_byte_and_its_place_but_not_on_holes() {
        let (size, far) = (9 << 20, 5 << 20);
        let of = async |writes: &[(u64, &[u8])]| digest(&disk_with(size, writes), size).await.unwrap();
        let sparse = of(&[(far, b"x")]).await;
        assert_eq!(sparse, of(&[(0, &vec![0; 9 << 20]), (far, b"x")]).await);
        assert_ne!(sparse, of(&[(far + (1 << 20), b"x")]).await);
        assert_ne!(sparse, of(&[(far, b"x"), (size - 1, b"y")]).await);
    }

    #[test]
    fn a_file_is_read_directly_only_while_no_guest_writes_to_it() {
        let file_with = |byte| {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(&[byte; BLOCK], 0).unwrap();
            file
        };
        // The other content shows which descriptor a read has used.
        let disk = Disk { reader: Some(file_with(2)), ..Disk::new(file_with(1)).unwrap() };
        let (now, hour) = (std::time::SystemTime::now(), Duration::from_secs(3600));
        let first_bytes = [now + hour, now - hour].map(|modified| {
            disk.file.set_modified(modified).unwrap();
            let mut bytes = [0];
            disk.read_beside_guest(&mut bytes, 0).unwrap();
            bytes
        });
        assert_eq!(first_bytes, [[1], [2]]);
    }

    #[test]
    fn a_disk_without_holes_gets_zeros_only_where_it_has_data() {
        let disk = disk_with(4 << 20, &[(1 << 20, b"old"), (3 << 20, b"stays")]);
        disk.write_zeros((0, 3 << 20)).unwrap();
        let mut bytes = vec![1; 3 << 20];
        disk.read(&mut bytes, 0).unwrap();
        assert!(is_zero(&bytes));
        assert!(std::os::unix::fs::MetadataExt::blocks(&disk.file.metadata().unwrap()) * 512 < 1 << 20);
    }
}
