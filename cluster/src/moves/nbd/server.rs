//! Serves one disk on one connection. Requests run on several threads, and are answered in their order.

use std::io;
use std::sync::{Arc, Mutex};

use blixard_util::locks::ignore_poison;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::{Export, NO_HOLE, REPLY_MAGIC, Request, command, errno, flag, handshake, violation};
use crate::disk::buffer::{BLOCK, Buffer, PIECE};
use crate::disk::{Disk, checksum, joined};
use crate::raft::peer::Stream;

/// Requests that wait for the disk. Each has a buffer.
const REQUESTS_AT_ONCE: usize = 8;
/// Bytes after which a verification begins without a flush of the client. This also limits the dirty pages,
/// for which a flush of the Raft log on the same disk may have to wait.
const BATCH_BYTES: usize = 32 << 20;
/// Threads that read one batch back.
const READERS: usize = 4;

/// A write that is still to be verified.
#[derive(Debug, Clone, Copy)]
struct Written {
    offset: u64,
    length: usize,
    checksum: u32,
}

/// What is left to do for a request that has succeeded.
enum Outcome {
    Done,
    Verify(Written),
    Send(Buffer, usize),
}

enum Work {
    Running(JoinHandle<io::Result<Outcome>>),
    Flush,
    Finished(io::Result<Outcome>),
}

/// The disk, and the buffers that are not in use.
struct Served {
    disk: Disk,
    spare: Mutex<Vec<Buffer>>,
}

impl Served {
    fn buffer(&self) -> Buffer {
        ignore_poison(self.spare.lock()).pop().unwrap_or_default()
    }

    fn give_back(&self, buffer: Buffer) {
        ignore_poison(self.spare.lock()).push(buffer);
    }

    fn compare(&self, writes: &[Written]) -> io::Result<()> {
        let mut buffer = self.buffer();
        for written in writes {
            buffer.prepare(written.length);
            let bytes = buffer.get_mut(0, written.length)?;
            self.disk.read_uncached(bytes, written.offset)?;
            if checksum(bytes) != written.checksum {
                let text =
                    format!("the disk returns other bytes than were sent for offset {}", written.offset);
                return Err(io::Error::other(text));
            }
        }
        self.give_back(buffer);
        Ok(())
    }
}

/// Serves `disk` until the client disconnects, and closes the disk before the connection. The client may
/// change the size up to `size_max`, if there is one.
///
/// # Errors
/// The connection breaks, or the client violates the protocol. Errors of the disk go to the client.
pub async fn serve(stream: impl Stream, disk: Disk, size_max: Option<u64>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let flags = flag::HAS_FLAGS | flag::FLUSH | flag::WRITE_ZEROES | size_max.map_or(0, |_| flag::RESIZE);
    let export = Export { size: disk.size()?, flags, verifies: false };
    let Some(export) = handshake::accept(&mut stream, export, disk.alignment()).await? else { return Ok(()) };
    let served = Arc::new(Served { disk, spare: Mutex::default() });
    let (reader, writer) = tokio::io::split(stream);
    let mut writer = BufWriter::new(writer);
    let (started, queue) = mpsc::channel(REQUESTS_AT_ONCE);
    tokio::try_join!(
        receive(reader, &served, export, size_max, started),
        answer(&mut writer, &served, queue)
    )?;
    drop(served);
    // A client may leave right after its last request.
    writer.shutdown().await.ok();
    Ok(())
}

async fn receive(
    mut stream: impl AsyncRead + Unpin,
    served: &Arc<Served>,
    mut export: Export,
    size_max: Option<u64>,
    started: mpsc::Sender<(u64, Work)>,
) -> io::Result<()> {
    loop {
        let request = Request::read(&mut stream).await?;
        let Request { offset, cookie, .. } = request;
        let (length, served) = (request.length as usize, Arc::clone(served));
        let checksum = u32::try_from(cookie & u64::from(u32::MAX)).unwrap_or_default();
        let outcome = if export.verifies {
            Outcome::Verify(Written { offset, length, checksum })
        } else {
            Outcome::Done
        };
        let is_valid = fits(request, export, served.disk.alignment());
        let work = match request.command {
            command::DISCONNECT => return Ok(()),
            command::FLUSH => Work::Flush,
            command::WRITE if length > PIECE => return Err(violation("a write is too long")),
            command::WRITE => {
                let mut buffer = served.buffer();
                stream.read_exact(buffer.get_mut(0, length)?).await?;
                Work::Running(spawn_blocking(move || {
                    let done =
                        if is_valid { served.disk.write(buffer.get(0, length)?, offset) } else { invalid() };
                    // The next write is probably as long as this one.
                    buffer.prepare(length);
                    served.give_back(buffer);
                    done.map(|()| outcome)
                }))
            }
            command::WRITE_ZEROES if is_valid && (length <= PIECE || !export.verifies) => {
                Work::Running(spawn_blocking(move || {
                    let (disk, range) = (&served.disk, (offset, length as u64));
                    let done = if request.flags & NO_HOLE == 0 {
                        disk.punch(range)
                    } else {
                        disk.fill_with_zeros(range)
                    };
                    done.map(|()| outcome)
                }))
            }
            command::READ if is_valid && length <= PIECE => Work::Running(spawn_blocking(move || {
                let mut buffer = served.buffer();
                served.disk.read(buffer.get_mut(0, length)?, offset)?;
                Ok(Outcome::Send(buffer, length))
            })),
            command::RESIZE if size_max.is_some_and(|most| offset <= most) => {
                let resized = joined(spawn_blocking(move || served.disk.resize(offset))).await;
                export.size = if resized.is_ok() { offset } else { export.size };
                Work::Finished(resized.map(|()| Outcome::Done))
            }
            _ => Work::Finished(invalid()),
        };
        started.send((cookie, work)).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
    }
}

fn invalid<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::InvalidInput, "a request is unknown, or does not fit the disk"))
}

fn fits(Request { offset, length, .. }: Request, export: Export, alignment: u32) -> bool {
    let is_inside = offset.checked_add(length.into()).is_some_and(|end| end <= export.size);
    is_inside && length > 0 && offset.is_multiple_of(alignment.into()) && length.is_multiple_of(alignment)
}

async fn answer(
    stream: &mut (impl AsyncWrite + Unpin),
    served: &Arc<Served>,
    mut queue: mpsc::Receiver<(u64, Work)>,
) -> io::Result<()> {
    let mut verifier = Verifier::default();
    // After an error all requests fail. The kernel reports a failed flush only once.
    let mut failure = 0;
    while let Some((cookie, work)) = queue.recv().await {
        let outcome = match work {
            Work::Running(running) => joined(running).await,
            Work::Flush => verifier.flush(served).await.map(|()| Outcome::Done),
            Work::Finished(outcome) => outcome,
        };
        let outcome = match outcome {
            Ok(Outcome::Verify(written)) => verifier.add(served, written).await.map(|()| Outcome::Done),
            other => other,
        };
        if let (Err(error), 0) = (&outcome, failure) {
            tracing::warn!("cannot store a copy: {error}");
            failure = match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => errno::NO_SPACE,
                io::ErrorKind::InvalidInput => errno::INVALID,
                _ => errno::IO,
            };
        }
        stream.write_u32(REPLY_MAGIC).await?;
        stream.write_u32(failure).await?;
        stream.write_u64(cookie).await?;
        if let (Ok(Outcome::Send(buffer, length)), 0) = (outcome, failure) {
            stream.write_all(buffer.get(0, length)?).await?;
            served.give_back(buffer);
        }
        if queue.is_empty() || failure != 0 {
            stream.flush().await?;
        }
    }
    verifier.wait().await
}

/// Verifies one batch of writes while the next one is written.
#[derive(Default)]
struct Verifier {
    waiting: Vec<Written>,
    waiting_bytes: usize,
    running: Option<JoinHandle<io::Result<()>>>,
}

impl Verifier {
    async fn add(&mut self, served: &Arc<Served>, written: Written) -> io::Result<()> {
        self.waiting.push(written);
        self.waiting_bytes += written.length.max(BLOCK);
        if self.waiting_bytes >= BATCH_BYTES {
            self.wait().await?;
            self.running = Some(tokio::spawn(verify(Arc::clone(served), self.take())));
        }
        Ok(())
    }

    async fn flush(&mut self, served: &Arc<Served>) -> io::Result<()> {
        let last = verify(Arc::clone(served), self.take()).await;
        self.wait().await.and(last)
    }

    fn take(&mut self) -> Vec<Written> {
        self.waiting_bytes = 0;
        std::mem::take(&mut self.waiting)
    }

    async fn wait(&mut self) -> io::Result<()> {
        match self.running.take() {
            Some(running) => joined(running).await,
            None => Ok(()),
        }
    }
}

/// Flushes the disk, and compares what it returns with the client's checksums.
async fn verify(served: Arc<Served>, writes: Vec<Written>) -> io::Result<()> {
    let flushed = Arc::clone(&served);
    // Without the eviction, reads that are not direct would come from the page cache.
    joined(spawn_blocking(move || flushed.disk.flush().map(|()| flushed.disk.evict((0, 0))))).await?;
    let mut readers = Vec::new();
    for share in writes.chunks(writes.len().div_ceil(READERS).max(1)) {
        let (served, share) = (Arc::clone(&served), share.to_vec());
        readers.push(spawn_blocking(move || served.compare(&share)));
    }
    for reader in readers {
        joined(reader).await?;
    }
    Ok(())
}
