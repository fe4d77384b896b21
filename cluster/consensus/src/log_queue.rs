//! The queue in front of the log's writer, bounded in bytes.
//!
//! openraft appends without waiting for earlier flushes, and a leader can commit with the disks of the
//! others. So entries would pile up in front of a slow disk. When the queue is full, openraft waits instead.
//! That cannot deadlock, because the writer waits only for the disk.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::journal::Op;
use super::types::Types;

/// Most bytes of the jobs that wait. A larger job waits until the queue is empty.
const BYTES_MAX: usize = 64 << 20;
/// What an operation counts beside its content, in bytes. This bounds the number of small ones.
const OP_BYTES: usize = 512;

/// Operations that are written together.
pub(super) struct Job {
    pub ops: Vec<Op>,
    pub then: Then,
    /// Its room in the queue, which is free again when the writer has taken the job apart.
    _room: OwnedSemaphorePermit,
}

/// What is notified when a job is durable.
pub(super) enum Then {
    Flushed(IOFlushed<Types>),
    Done(oneshot::Sender<io::Result<()>>),
    /// The writer first removes the plain text from the log in this folder.
    Migrated(PathBuf, oneshot::Sender<io::Result<()>>),
}

/// The sending end of the queue.
#[derive(Clone)]
pub(super) struct Queue {
    /// Bounded by `room`.
    jobs: mpsc::UnboundedSender<Job>,
    /// One permit for each free byte.
    room: Arc<Semaphore>,
}

impl Queue {
    /// Returns both ends of an empty queue.
    pub fn open() -> (Self, mpsc::UnboundedReceiver<Job>) {
        let (jobs, queue) = mpsc::unbounded_channel();
        (Self { jobs, room: Arc::new(Semaphore::new(BYTES_MAX)) }, queue)
    }

    /// Waits for room, and adds a job.
    pub async fn send(&self, ops: Vec<Op>, then: Then) -> io::Result<()> {
        let bytes = ops.iter().map(size).sum::<usize>().clamp(OP_BYTES, BYTES_MAX);
        let bytes = u32::try_from(bytes).map_err(io::Error::other)?;
        let room = Arc::clone(&self.room).acquire_many_owned(bytes).await.map_err(|_| gone())?;
        self.jobs.send(Job { ops, then, _room: room }).map_err(|_| gone())
    }

    pub fn weak(&self) -> WeakQueue {
        WeakQueue { jobs: self.jobs.downgrade(), room: Arc::clone(&self.room) }
    }
}

/// A sending end that does not keep the writer running.
pub(super) struct WeakQueue {
    jobs: mpsc::WeakUnboundedSender<Job>,
    room: Arc<Semaphore>,
}

impl WeakQueue {
    /// See [`Then::Migrated`].
    pub async fn migrate(&self, folder: PathBuf) -> io::Result<()> {
        let queue = Queue { jobs: self.jobs.upgrade().ok_or_else(gone)?, room: Arc::clone(&self.room) };
        let (done, answer) = oneshot::channel();
        queue.send(Vec::new(), Then::Migrated(folder, done)).await?;
        answer.await.map_err(|_| gone())?
    }
}

fn size(op: &Op) -> usize {
    match op {
        Op::Entry(_, bytes) | Op::Vote(bytes) | Op::Purge(_, bytes) => OP_BYTES + bytes.len(),
        Op::TruncateFrom(_) => OP_BYTES,
    }
}

pub(super) fn gone() -> io::Error {
    io::Error::other("the log's writer has ended")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_full_queue_makes_the_sender_wait_until_the_writer_continues_or_ends() {
        let (queue, mut writer) = Queue::open();
        let send = |bytes| {
            let then = Then::Done(oneshot::channel().0);
            Box::pin(queue.send(vec![Op::Entry(1, vec![0; bytes])], then))
        };
        send(BYTES_MAX / 2).now_or_never().unwrap().unwrap();
        let mut oversized = send(BYTES_MAX + 1);
        assert!(oversized.as_mut().now_or_never().is_none());
        drop(writer.try_recv().unwrap());
        oversized.now_or_never().unwrap().unwrap();

        let mut small = send(0);
        assert!(small.as_mut().now_or_never().is_none());
        drop(writer);
        assert!(small.now_or_never().unwrap().is_err());
    }
}
