//! Copies a log that its VMM still writes. Each pass sends the pieces that differ from the last one.

use std::io;
use std::sync::Arc;

use crate::moves::LOG_BYTES_MAX;
use crate::moves::disk::{Disk, checksum, is_zero, joined, pieces};
use crate::moves::nbd::{Client, CopyError};

/// Bytes that are compared at once.
const PIECE: usize = 64 << 10;

/// What the copy of a log has.
#[derive(Debug, Default)]
pub(in crate::moves) struct LogCopy {
    /// Length and checksum of each piece. Behind them the copy has zeros.
    pieces: Vec<(usize, u32)>,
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
        for (offset, length) in pieces((0, size), PIECE) {
            bytes.resize(length, 0);
            match log.read(&mut bytes, offset) {
                // The VMM has truncated it meanwhile. The pass in the pause sees the final length.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                result => result?,
            }
            let piece = (length, checksum(&bytes));
            if known.next().map_or_else(|| !is_zero(&bytes), |known| known != piece) {
                changes.pieces.push((offset, bytes.clone()));
            }
            self.pieces.push(piece);
            changes.size = offset + length as u64;
        }
        Ok(changes)
    }
}
