//! Copies a log that its VMM still writes. Each pass sends the pieces that differ from the last one.

use std::io;
use std::sync::Arc;

use crate::disk::{Disk, checksum, is_zero, joined, pieces};
use crate::moves::LOG_BYTES_MAX;
use crate::moves::nbd::{Client, CopyError};

/// Bytes that are compared at once.
const PIECE: usize = 64 << 10;

/// What the copy of a log has.
#[derive(Debug, Default)]
pub(in crate::moves) struct LogCopy {
    /// Length and checksum of each piece, or `None` for zeros. Behind them the copy has zeros too.
    pieces: Vec<Option<(usize, u32)>>,
}

struct Changes {
    size: u64,
    pieces: Vec<(u64, Vec<u8>)>,
}

impl LogCopy {
    /// Makes the copy equal to the log. The caller flushes it before the next pass.
    pub async fn update(&mut self, log: &Arc<Disk>, client: &mut Client) -> Result<(), CopyError> {
        let (mut known, log) = (std::mem::take(self), Arc::clone(log));
        let compared =
            tokio::task::spawn_blocking(move || known.compare(&log).map(|changes| (known, changes)));
        let changes;
        (*self, changes) = joined(compared).await.map_err(CopyError::Read)?;
        client.resize(changes.size).await?;
        for (offset, bytes) in changes.pieces {
            client.write(offset, &bytes).await?;
        }
        Ok(())
    }

    fn compare(&mut self, log: &Disk) -> io::Result<Changes> {
        let size = log.size()?;
        if size > LOG_BYTES_MAX {
            return Err(io::Error::other(format!("the log has {size} bytes, which is too much")));
        }
        let mut changes = Changes { size: 0, pieces: Vec::new() };
        let (mut known, mut bytes) = (std::mem::take(&mut self.pieces).into_iter(), Vec::new());
        let (skips_holes, mut data_at) = (log.finds_data_quickly(), 0);
        for (offset, length) in pieces((0, size), PIECE) {
            let (before, end) = (known.next().flatten(), offset + length as u64);
            // Most of a short log is a hole, and reading that would lengthen the pause.
            if skips_holes && data_at <= offset {
                data_at = log.data_from(offset)?.map_or(size, |(begin, _)| begin);
            }
            if before.is_none() && data_at >= end {
                self.pieces.push(None);
                changes.size = end;
                continue;
            }
            bytes.resize(length, 0);
            match log.read(&mut bytes, offset) {
                // The VMM has truncated it meanwhile. The pass in the pause sees the final length.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                result => result?,
            }
            let piece = (!is_zero(&bytes)).then(|| (length, checksum(&bytes)));
            if piece != before {
                changes.pieces.push((offset, bytes.clone()));
            }
            self.pieces.push(piece);
            changes.size = end;
        }
        Ok(changes)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    fn bytes_read_by_this_thread() -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    }

    #[test]
    fn the_holes_of_a_log_are_not_read() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"first", 0).unwrap();
        file.write_all_at(b"last", 8 << 20).unwrap();
        let (log, before) = (Disk::new(file).unwrap(), bytes_read_by_this_thread());
        let changes = LogCopy::default().compare(&log).unwrap();
        assert_eq!(changes.pieces.iter().map(|piece| piece.0).collect::<Vec<_>>(), [0, 8 << 20]);
        assert!(bytes_read_by_this_thread() - before < 4 << 20 || !log.finds_data_quickly());
    }
}
