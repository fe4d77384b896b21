//! Copies ranges of a disk to a server. Reading, sending and the server's writes overlap.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::task::spawn_blocking;

use super::{Export, REPLY_MAGIC, Request, command, errno, flag, handshake, violation};
use crate::disk::buffer::{BLOCK, Buffer, PIECE};
use crate::disk::{Disk, Range, checksum, is_zero, joined, normalize, pieces};
use crate::raft::peer::Stream;

/// Reads that are under way. Each has a buffer.
const READS_AT_ONCE: usize = 8;
/// Most requests without a reply. Their replies fit into a socket's buffer, so the server never waits for
/// the client to read them.
const UNANSWERED_MAX: u32 = 128;
/// Bytes of small requests that are sent together.
const SEND_BYTES: usize = 16 << 10;

/// Why a copy has failed.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The client's disk fails.
    #[error("cannot read the original")]
    Read(#[source] io::Error),
    /// The connection breaks, or the server violates the protocol.
    #[error("the connection has failed")]
    Link(#[from] io::Error),
    /// The server's disk is full.
    #[error("the target has no room")]
    NoRoom,
    /// The server has replied with this number of an error.
    #[error("the target cannot write its copy, or reads other bytes back (NBD error {0})")]
    Refused(u32),
}

/// What happens to blocks of zeros.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Zeros {
    /// They are left out, because the copy is still blank there.
    Skip,
    /// They become holes in the copy.
    Punch,
}

/// Blocks in a buffer that are all zeros, or none of which is.
#[derive(Debug)]
struct Run {
    offset: u64,
    /// Position in the buffer.
    at: usize,
    length: usize,
    is_zero: bool,
    checksum: u32,
}

/// The client of one export.
pub struct Client {
    stream: BufStream<Box<dyn Stream>>,
    export: Export,
    /// Number of the newest request, which makes its cookie unique.
    number: u32,
    unanswered: u32,
    /// There are changes since the last flush. The creation of the copy counts as one.
    is_dirty: bool,
    spare: Vec<Buffer>,
    /// Counts the bytes that are dealt with, including zeros that are left out.
    copied: Arc<AtomicU64>,
}

impl Client {
    /// Makes the handshake. `copied` will count the bytes.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn connect(stream: Box<dyn Stream>, copied: Arc<AtomicU64>) -> Result<Self, CopyError> {
        let mut stream = BufStream::with_capacity(BLOCK, SEND_BYTES, stream);
        let export = handshake::connect(&mut stream).await?;
        let needed = flag::FLUSH | flag::WRITE_ZEROES;
        if export.flags & (needed | flag::READ_ONLY) != needed {
            return Err(violation("the server does not offer writes, zeros and flushes").into());
        }
        Ok(Self { stream, export, number: 0, unanswered: 0, is_dirty: true, spare: Vec::new(), copied })
    }

    /// The size of the copy in bytes.
    pub fn size(&self) -> u64 {
        self.export.size
    }

    /// Sends these ranges of a disk of `size` bytes, in whole blocks. [`Self::flush`] must succeed before one
    /// of these blocks is sent again.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn copy(
        &mut self,
        disk: &Arc<Disk>,
        size: u64,
        ranges: Vec<Range>,
        zeros: Zeros,
    ) -> Result<(), CopyError> {
        let mut batches = Batches { ranges: normalize(ranges, size).into() };
        let mut reads = VecDeque::new();
        loop {
            while reads.len() < READS_AT_ONCE
                && let Some(batch) = batches.next()
            {
                let (disk, buffer) = (Arc::clone(disk), self.spare.pop().unwrap_or_default());
                reads.push_back(spawn_blocking(move || read(&disk, &batch, buffer, zeros)));
            }
            let Some(next) = reads.pop_front() else { return Ok(self.stream.flush().await?) };
            let (buffer, runs) = joined(next).await.map_err(CopyError::Read)?;
            for run in runs {
                if !run.is_zero {
                    self.request(command::WRITE, run.offset, run.length, run.checksum).await?;
                    self.stream.write_all(buffer.get(run.at, run.length)?).await?;
                } else if zeros == Zeros::Punch {
                    self.request(command::WRITE_ZEROES, run.offset, run.length, run.checksum).await?;
                }
                self.copied.fetch_add(run.length as u64, Ordering::Relaxed);
            }
            self.spare.push(buffer);
        }
    }

    /// Sends at most [`PIECE`] bytes.
    pub(in crate::moves) async fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), CopyError> {
        self.request(command::WRITE, offset, bytes.len(), checksum(bytes)).await?;
        self.stream.write_all(bytes).await?;
        self.copied.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Sets the size of the copy. There must be no write since the last flush.
    pub(in crate::moves) async fn resize(&mut self, size: u64) -> Result<(), CopyError> {
        if size != self.export.size {
            self.request(command::RESIZE, size, 0, 0).await?;
            self.export.size = size;
        }
        Ok(())
    }

    /// Waits until the server has flushed all that was sent. A node has also verified it by then.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn flush(&mut self) -> Result<(), CopyError> {
        self.begin_flush().await?;
        self.until_unanswered(0).await
    }

    /// Waits until the server has made all writes, without a flush.
    pub(in crate::moves) async fn until_written(&mut self) -> Result<(), CopyError> {
        self.until_unanswered(0).await
    }

    /// Flushes and disconnects in one round trip. The server has closed its disk afterwards.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub async fn finish(mut self) -> Result<(), CopyError> {
        self.begin_flush().await?;
        let request = Request { flags: 0, command: command::DISCONNECT, cookie: 0, offset: 0, length: 0 };
        if !self.export.verifies {
            self.until_unanswered(0).await?;
        }
        self.stream.write_all(&request.encode()).await?;
        self.until_unanswered(0).await?;
        match self.stream.read(&mut [0]).await? {
            0 => Ok(()),
            _ => Err(violation("the server sends more than its replies").into()),
        }
    }

    async fn begin_flush(&mut self) -> Result<(), CopyError> {
        if self.is_dirty {
            // The flush of another server covers only the writes to which it has replied.
            if !self.export.verifies {
                self.until_unanswered(0).await?;
            }
            self.request(command::FLUSH, 0, 0, 0).await?;
        }
        Ok(())
    }

    async fn request(&mut self, command: u16, offset: u64, length: usize, sum: u32) -> Result<(), CopyError> {
        if self.unanswered >= UNANSWERED_MAX {
            self.until_unanswered(UNANSWERED_MAX / 2).await?;
        }
        (self.number, self.unanswered) = (self.number.wrapping_add(1), self.unanswered + 1);
        self.is_dirty = command != command::FLUSH;
        let cookie = (u64::from(self.number) << 32) | u64::from(sum);
        let length = u32::try_from(length).map_err(io::Error::other)?;
        Ok(self.stream.write_all(&Request { flags: 0, command, cookie, offset, length }.encode()).await?)
    }

    async fn until_unanswered(&mut self, most: u32) -> Result<(), CopyError> {
        self.stream.flush().await?;
        while self.unanswered > most {
            if self.stream.read_u32().await? != REPLY_MAGIC {
                return Err(violation("a reply has the wrong magic number").into());
            }
            match self.stream.read_u32().await? {
                0 => self.unanswered -= 1,
                errno::NO_SPACE => return Err(CopyError::NoRoom),
                other => return Err(CopyError::Refused(other)),
            }
            self.stream.read_u64().await?;
        }
        Ok(())
    }
}

/// Groups ranges into what fits one buffer.
struct Batches {
    ranges: VecDeque<Range>,
}

impl Iterator for Batches {
    type Item = Vec<(u64, usize)>;

    fn next(&mut self) -> Option<Self::Item> {
        let (mut batch, mut room) = (Vec::new(), PIECE);
        while room > 0
            && let Some(range) = self.ranges.pop_front()
            && let Some((offset, length)) = pieces(range, room).next()
        {
            batch.push((offset, length));
            room -= length;
            if (length as u64) < range.1 {
                self.ranges.push_front((offset + length as u64, range.1 - length as u64));
            }
        }
        (!batch.is_empty()).then_some(batch)
    }
}

fn read(
    disk: &Disk,
    batch: &[(u64, usize)],
    mut buffer: Buffer,
    zeros: Zeros,
) -> io::Result<(Buffer, Vec<Run>)> {
    buffer.prepare(batch.iter().map(|(_, length)| *length).sum());
    let (mut runs, mut at) = (Vec::<Run>::new(), 0);
    for &(begin, length) in batch {
        let bytes = buffer.get_mut(at, length)?;
        match zeros {
            Zeros::Skip => disk.read_beside_guest(bytes, begin)?,
            // Later copies have only what the guest has just written, which is in the cache anyway.
            Zeros::Punch => disk.read(bytes, begin)?,
        }
        for (block, offset) in bytes.chunks(BLOCK).zip((begin..).step_by(BLOCK)) {
            let (length, is_zero) = (block.len(), is_zero(block));
            match runs.last_mut() {
                Some(run) if run.is_zero == is_zero && run.offset + run.length as u64 == offset => {
                    run.length += length;
                }
                _ => runs.push(Run { offset, at, length, is_zero, checksum: 0 }),
            }
            at += length;
        }
    }
    for run in runs.iter_mut().filter(|run| !run.is_zero || zeros == Zeros::Punch) {
        run.checksum = checksum(buffer.get(run.at, run.length)?);
    }
    Ok((buffer, runs))
}
