//! The thread that writes what has accumulated, with one flush.

use std::io;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::{Memory, RECENT_BYTES_MAX, RECENT_MAX, Shared, commit, sealing};
use crate::db::io_error;
use crate::journal::{Journal, Op};
use crate::log_queue::{Job, Then};
use crate::log_size::Sizes;

/// Most jobs of one batch: bounds how long the first of them waits for its flush.
const BATCH_MAX: usize = 4096;

/// Makes jobs durable and reports that. Ends when the last `LogStore` is dropped.
pub struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) queue: mpsc::UnboundedReceiver<Job>,
    /// Taken from the queue and not yet written.
    pub(super) batch: Vec<Job>,
    pub(super) journal: Journal,
    /// What is in the journal and not in the database, in order.
    pub(super) lacking: Vec<Op>,
    /// Index of the last entry that was written anywhere.
    pub(super) last_written: u64,
    /// A write has failed.
    pub(super) failed: bool,
}

impl Writer {
    /// Does all of its work, on a thread that may block.
    pub fn run(mut self) {
        while let Some(first) = self.queue.blocking_recv() {
            self.take(first);
            self.write();
        }
        self.end();
    }

    /// Waits for jobs and takes all that have queued up. Returns false at the end.
    pub async fn ready(&mut self) -> bool {
        let first = self.queue.recv().await;
        first.map(|first| self.take(first)).is_some()
    }

    fn take(&mut self, first: Job) {
        self.batch.push(first);
        self.batch.extend(std::iter::from_fn(|| self.queue.try_recv().ok()).take(BATCH_MAX - 1));
    }

    /// Writes the jobs that were taken, with one flush.
    pub fn write(&mut self) {
        let jobs = std::mem::take(&mut self.batch);
        let mut answers = Vec::with_capacity(jobs.len());
        let old = self.lacking.len();
        for job in jobs {
            self.lacking.extend(job.ops);
            answers.push(job.then);
        }
        let result = if self.failed {
            Err(io::Error::other("an earlier write to the log failed"))
        } else {
            let written = Arc::clone(&self.shared.writes).flush("log", || self.make_durable(old));
            written.inspect_err(|error| tracing::error!(%error, "cannot write the log"))
        };
        if result.is_err() {
            self.failed = true;
            // These were never reported as durable.
            self.lacking.truncate(old);
        }
        for then in answers {
            let answer = match &result {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::other(error.to_string())),
            };
            match then {
                Then::Flushed(flushed) => flushed.io_completed(answer),
                // The receiver is gone when the node is stopping.
                Then::Done(done) => drop(done.send(answer)),
                Then::Migrated(folder, done) => drop(done.send(answer.and_then(|()| self.migrate(&folder)))),
            }
        }
    }

    /// Makes the operations from `old` on durable. Those before it already are.
    fn make_durable(&mut self, old: usize) -> io::Result<()> {
        let new = self.lacking.get_mut(old..).unwrap_or_default();
        for op in new.iter_mut() {
            match op {
                Op::Entry(index, entry) => {
                    self.last_written = *index;
                    sealing::seal(&self.shared.vault, entry)?;
                }
                Op::TruncateFrom(index) => {
                    self.last_written = index.saturating_sub(1);
                    let mut memory = self.shared.memory();
                    memory.stored = memory.stored.min(self.last_written);
                }
                Op::Purge(upto, _) => self.last_written = self.last_written.max(*upto),
                Op::Vote(_) => {}
            }
        }
        if self.journal.append(new.iter())? { Ok(()) } else { self.store() }
    }

    /// Writes everything that the database lacks to it.
    pub(super) fn store(&mut self) -> io::Result<()> {
        self.shared.db.with(|db| commit(db, &self.lacking, &self.journal).map_err(io_error))?;
        self.lacking.clear();
        self.journal.stored();
        let mut memory = self.shared.memory();
        memory.stored = self.last_written;
        forget_old(&mut memory, &self.shared.sizes);
        Ok(())
    }

    /// A clean end, so that the next start has nothing to repeat.
    pub fn end(mut self) {
        if !self.failed
            && !self.lacking.is_empty()
            && let Err(error) = self.store()
        {
            tracing::error!(%error, "cannot write the log's database; its journal has everything");
        }
    }
}

fn forget_old(memory: &mut Memory, sizes: &Sizes) {
    while let Some((index, _)) = memory.recent.first_key_value() {
        let fits = memory.recent.len() <= RECENT_MAX && sizes.of(*index..u64::MAX) <= RECENT_BYTES_MAX;
        if fits || *index > memory.stored {
            break;
        }
        memory.recent.pop_first();
    }
}
