//! Writes the content of a file or device in the format of `rbd import-diff`. Unlike `rbd import`, this does
//! not read holes.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek64};

/// Bytes that are read at once.
const CHUNK: usize = 1 << 20;
/// Blocks of this size that have only zeros are left out.
const BLOCK: usize = 64 << 10;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// Writes the content of `from`, which must have at most `most` bytes.
pub fn write(mut from: &File, most: u64, to: &mut impl Write) -> io::Result<()> {
    let length = from.seek(SeekFrom::End(0))?;
    if length > most {
        return Err(io::Error::other("the content is larger than the image"));
    }
    to.write_all(b"rbd diff v1\n")?;
    let (mut buffer, mut at) = (vec![0; CHUNK], 0);
    while let Some(begin) = next_data(from, at)?.filter(|begin| *begin < length) {
        let size = usize::try_from(length - begin).map_or(CHUNK, |left| left.min(CHUNK));
        let chunk = buffer.get_mut(..size).ok_or(io::ErrorKind::InvalidInput)?;
        from.read_exact_at(chunk, begin)?;
        at = begin;
        let blocks: Vec<(&[u8], bool)> = chunk.chunks(BLOCK).map(|it| (it, ZEROS.starts_with(it))).collect();
        for run in blocks.chunk_by(|(_, left), (_, right)| left == right) {
            let bytes: u64 = run.iter().map(|(block, _)| block.len() as u64).sum();
            if matches!(run, [(_, false), ..]) {
                to.write_all(&[b"w".as_slice(), &at.to_le_bytes(), &bytes.to_le_bytes()].concat())?;
                run.iter().try_for_each(|(block, _)| to.write_all(block))?;
            }
            at += bytes;
        }
    }
    to.write_all(b"e")
}

/// The first offset from `at` on that is not in a hole.
fn next_data(file: &File, at: u64) -> io::Result<Option<u64>> {
    match lseek64(file, i64::try_from(at).map_err(|_| io::ErrorKind::FileTooLarge)?, Whence::SeekData) {
        Ok(found) => Ok(u64::try_from(found).ok()),
        Err(Errno::ENXIO) => Ok(None),
        // Block devices have no holes.
        Err(Errno::EINVAL) => Ok(Some(at)),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_and_zeros_are_left_out_and_too_much_content_is_refused() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&vec![0; 2 * CHUNK], 0).unwrap();
        file.write_all_at(b"end", 1 << 30).unwrap();
        let mut stream = vec![];
        write(&file, 1 << 31, &mut stream).unwrap();
        let record = [b"w".as_slice(), &(1_u64 << 30).to_le_bytes(), &3_u64.to_le_bytes(), b"end"].concat();
        assert_eq!(stream, [b"rbd diff v1\n".as_slice(), &record, b"e"].concat());
        assert!(write(&file, 1 << 30, &mut stream).is_err());
    }
}
