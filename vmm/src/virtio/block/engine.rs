//! Reads, writes and flushes on a backing: many at once with io_uring, or one after the other with `preadv`
//! and `pwritev` where io_uring is not available (`kernel.io_uring_disabled`, a seccomp filter, an old
//! kernel).
//!
//! One system call per turn submits all operations that the device has started. Then finished ones are taken.
//!
//! What the host's page cache can serve is done directly: reads of cached data, and writes as long as they
//! are quick (`InlineWriteBudget`). On most file systems io_uring writes to the cache only from a kernel
//! thread, and waking that thread costs ten times as much as the write.
//!
//! After a failed writeback Linux marks the pages clean, so only one flush fails and the next one succeeds
//! without the data. The engine therefore fails all flushes after a failed one, until the process ends.
//! The exception is a flush that can be repeated ([`Backing::flush_must_wait`]).

mod ring;

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use self::ring::{Ring, Slot};
use super::bounce;
use crate::virtio::backing::{Backing, BackingError};
use crate::virtio::iovec::IoVecs;

/// Most operations in flight. A ring of this size takes 8 KiB for submissions and 4 KiB for completions.
const ENTRIES: u16 = 128;
/// A write to the page cache that takes longer may have waited for storage, because the host has too many
/// dirty pages.
const SLOW: Duration = Duration::from_millis(1);
/// After a write that waited for storage, later writes go to the ring for this many times its duration. So a
/// disk holds up the other devices of the VM for at most a thirty-third of the time.
const REST: u32 = 32;

/// What to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Fill the buffers, starting at this offset in bytes.
    Read(u64),
    /// Write the buffers to the backing.
    Write {
        /// Where to start, in bytes.
        offset: u64,
        /// Whether the data must be on stable storage when the write is finished.
        durable: bool,
    },
    /// Make all finished writes durable.
    Flush,
}

impl Operation {
    /// Whether success means that data is on stable storage.
    fn is_durable(self) -> bool {
        matches!(self, Self::Flush | Self::Write { durable: true, .. })
    }

    /// Whether it must be repeated when the backing has room, because it ended with this result.
    pub fn must_wait(self, backing: &Backing, result: &io::Result<()>) -> bool {
        result.as_ref().is_err_and(|error| match self {
            Self::Write { durable: false, .. } => backing.write_must_wait(error),
            Self::Flush => backing.flush_must_wait(error),
            Self::Read(_) | Self::Write { .. } => false,
        })
    }

    /// The rest of the operation after `count` bytes.
    fn behind(self, count: u64) -> Self {
        match self {
            Self::Read(offset) => Self::Read(offset.saturating_add(count)),
            Self::Write { offset, durable } => Self::Write { offset: offset.saturating_add(count), durable },
            Self::Flush => Self::Flush,
        }
    }
}

/// A finished operation.
pub struct Finished {
    /// The id with which it was started.
    pub id: u16,
    /// The rest of it, after the bytes that were transferred.
    pub operation: Operation,
    /// Its buffers, positioned after the bytes that were transferred.
    pub buffers: IoVecs,
    /// Its result. Success means that all bytes were transferred.
    pub result: io::Result<()>,
}

/// Decides whether the I/O thread writes to the page cache itself. It does not for some time after a write
/// that waited for storage.
///
/// A slow write alone proves nothing: the processor may be slow or busy with other threads. So after a slow
/// write we check whether the thread sleeps during the next one.
#[derive(Default)]
struct InlineWriteBudget {
    spent_until: Option<Instant>,
    /// Whether the last write was slow.
    was_slow: bool,
}

impl InlineWriteBudget {
    fn allows(&mut self, now: Instant) -> bool {
        self.spent_until = self.spent_until.filter(|until| now < *until);
        self.spent_until.is_none()
    }

    /// Records a write that took from `begun` to `ended`. `slept` is only called for a slow one and returns
    /// whether the thread waited during it.
    fn record(&mut self, begun: Instant, ended: Instant, slept: impl FnOnce() -> bool) {
        let time = ended.saturating_duration_since(begun);
        self.was_slow = time > SLOW;
        if self.was_slow && slept() {
            self.spent_until = ended.checked_add(time.saturating_mul(REST));
        }
    }
}

/// How often this thread has waited in the kernel: `ru_nvcsw` of getrusage(2), which leaves out preemptions.
fn waits() -> libc::c_long {
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::zeroed();
    // SAFETY: the pointer is to a structure that the call fills.
    unsafe { libc::getrusage(libc::RUSAGE_THREAD, usage.as_mut_ptr()) };
    // SAFETY: all fields are numbers, for which zeroes are valid.
    unsafe { usage.assume_init() }.ru_nvcsw
}

static IO_URING_ERRNO: OnceLock<i32> = OnceLock::new();

/// The first error with which the kernel has refused io_uring to an engine of this process.
pub fn io_uring_errno() -> Option<i32> {
    IO_URING_ERRNO.get().copied()
}

/// Executes operations on a backing.
pub struct Engine {
    backing: Backing,
    ring: Option<Ring>,
    budget: InlineWriteBudget,
    /// A flush or a durable write has failed, so any of the writes before it may be lost.
    lost: bool,
    /// Operations that had to finish before a write to a part of a block, and that no caller has taken.
    settled: Vec<Finished>,
}

impl Engine {
    /// Creates an engine on `backing`, with io_uring if it is available.
    pub fn new(backing: Backing) -> Self {
        let note = |error: &io::Error| {
            IO_URING_ERRNO.get_or_init(|| error.raw_os_error().unwrap_or(libc::EIO));
        };
        let ring = Ring::new(&backing).inspect_err(note).ok();
        Self { backing, ring, budget: InlineWriteBudget::default(), lost: false, settled: vec![] }
    }

    /// Creates an engine without io_uring.
    #[cfg(any(test, feature = "guest-driver"))]
    pub fn plain(backing: Backing) -> Self {
        Self { backing, ring: None, budget: InlineWriteBudget::default(), lost: false, settled: vec![] }
    }

    /// The backing.
    pub fn backing(&self) -> &Backing {
        &self.backing
    }

    /// Reads the size of the backing again.
    ///
    /// # Errors
    /// The new size cannot be read or used; the old one stays in effect.
    pub fn refresh(&mut self) -> Result<(), BackingError> {
        self.backing.refresh()
    }

    /// Whether writes may be lost, so that no flush succeeds any more.
    pub fn has_lost(&self) -> bool {
        self.lost
    }

    /// Makes everything written so far durable before it returns.
    ///
    /// # Errors
    /// This flush or an earlier one has failed.
    pub fn flush(&mut self) -> io::Result<()> {
        let result = if self.lost { Err(lost()) } else { self.backing.flush() };
        self.lost |= result.is_err();
        result
    }

    /// Replaces the backing. The new one may lack writes that the old one has lost, so flushes that fail for
    /// this reason still fail afterwards. Only allowed while nothing is in flight.
    ///
    /// # Errors
    /// The kernel refuses, or something is in flight; then the old backing stays.
    pub fn swap(&mut self, backing: Backing) -> io::Result<()> {
        if self.in_flight() > 0 {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        if let Some(ring) = &mut self.ring {
            ring.io.submitter().register_files_update(0, &[backing.fd().as_raw_fd()])?;
        }
        self.backing = backing;
        Ok(())
    }

    /// A descriptor that becomes readable when [`Self::poll`] has something to do. The plain engine has none.
    pub fn event_fd(&self) -> Option<RawFd> {
        self.ring.as_ref().map(|ring| ring.io.as_raw_fd())
    }

    /// Whether an operation must finish before another one can start.
    pub fn is_full(&self) -> bool {
        self.in_flight() >= ENTRIES.into()
    }

    /// Operations started and not finished.
    pub fn in_flight(&self) -> usize {
        self.ring.as_ref().map_or(0, |ring| ring.in_flight)
    }

    /// Whether an operation in flight has a buffer at one of these addresses of the process.
    pub fn uses(&self, addresses: &Range<usize>) -> bool {
        self.ring.iter().flat_map(Ring::buffers).any(|buffers| buffers.overlaps(addresses))
    }

    /// Starts an operation with an `id` that no operation in flight has. Returns it if it finishes at once.
    /// Otherwise the next [`Self::poll`] submits it to the kernel.
    pub fn start(&mut self, id: u16, mut operation: Operation, mut buffers: IoVecs) -> Option<Finished> {
        if self.lost && operation.is_durable() {
            return Some(Finished { id, operation, buffers, result: Err(lost()) });
        }
        let is_alone = match operation {
            Operation::Write { offset, .. } if self.backing.is_direct() => {
                self.settle_for(offset, buffers.left() as u64)
            }
            _ => false,
        };
        let Some(ring) = self.ring.as_mut().filter(|_| !is_alone) else {
            let result = transfer(&self.backing, &mut operation, &mut buffers);
            self.lost |= is_loss(&self.backing, operation, &result);
            return Some(Finished { id, operation, buffers, result });
        };
        if self.backing.is_cached()
            && let Some(result) = at_once(&self.backing, &mut operation, &mut buffers, &mut self.budget)
        {
            return Some(Finished { id, operation, buffers, result });
        }
        ring.start(Slot { id, operation, buffers })
    }

    /// Makes a range of bytes read as zeroes before it returns. With `unmap` its space may be freed.
    ///
    /// # Errors
    /// A system call failed.
    pub fn write_zeroes(&mut self, offset: u64, length: u64, unmap: bool) -> io::Result<()> {
        self.settle_for(offset, length);
        bounce::write_zeroes(&self.backing, offset, length, unmap)
    }

    /// Whether a write to this range changes a part of a block. If so, this waits until nothing is in flight.
    fn settle_for(&mut self, offset: u64, length: u64) -> bool {
        let splits = self.backing.splits_blocks(offset, length);
        if splits {
            let mut done = vec![];
            self.drain(&mut done);
            self.settled = done;
        }
        splits
    }

    /// Submits started operations to the kernel and adds finished ones to `done`. Returns true if the kernel
    /// could not take all of them, so that the caller must call again.
    ///
    /// # Errors
    /// The ring is broken.
    pub fn poll(&mut self, done: &mut Vec<Finished>) -> io::Result<bool> {
        done.append(&mut self.settled);
        let Some(ring) = &mut self.ring else { return Ok(false) };
        let before = done.len();
        let again = ring.poll(&self.backing, done);
        self.note_losses(done, before);
        again
    }

    /// Records failed flushes in `done`, from index `before` on. Linux reports an error to only one of
    /// several flushes in flight, so the others are made to fail here.
    fn note_losses(&mut self, done: &mut [Finished], before: usize) {
        let new = done.get_mut(before..).unwrap_or_default();
        self.lost |= new.iter().any(|finished| is_loss(&self.backing, finished.operation, &finished.result));
        if self.lost {
            let untrue = new.iter_mut().filter(|f| f.operation.is_durable() && f.result.is_ok());
            untrue.for_each(|finished| finished.result = Err(lost()));
        }
    }

    /// Waits until nothing is in flight and adds all finished operations to `done`.
    pub fn drain(&mut self, done: &mut Vec<Finished>) {
        done.append(&mut self.settled);
        let before = done.len();
        if let Some(ring) = &mut self.ring
            && ring.drain(&self.backing, done).is_err()
        {
            // We can no longer tell what the kernel still uses, so we leak the ring and its buffers.
            std::mem::forget(self.ring.take());
        }
        self.note_losses(done, before);
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // The kernel uses the buffers until an operation is finished, so they must live until then.
        self.drain(&mut Vec::new());
    }
}

/// Does what the page cache can do now. Returns the result, or `None` if something is left, which `operation`
/// and `buffers` then describe.
fn at_once(
    backing: &Backing,
    operation: &mut Operation,
    buffers: &mut IoVecs,
    budget: &mut InlineWriteBudget,
) -> Option<io::Result<()>> {
    match *operation {
        Operation::Read(offset) => {
            let offset = i64::try_from(offset).ok()?;
            let count = buffers.read_cached_at(backing.fd(), offset).ok()?;
            buffers.advance(count);
            *operation = operation.behind(count as u64);
            (buffers.left() == 0).then_some(Ok(()))
        }
        Operation::Write { durable: false, .. } => {
            let begun = Instant::now();
            if !budget.allows(begun) {
                return None;
            }
            let before = budget.was_slow.then(waits);
            let result = transfer(backing, operation, buffers);
            budget.record(begun, Instant::now(), || before.is_some_and(|before| waits() != before));
            Some(result)
        }
        Operation::Write { .. } | Operation::Flush => None,
    }
}

/// The error of a flush after a failed one.
fn lost() -> io::Error {
    io::Error::other("an earlier flush has failed")
}

fn is_loss(backing: &Backing, operation: Operation, result: &io::Result<()>) -> bool {
    operation.is_durable() && result.is_err() && !operation.must_wait(backing, result)
}

/// Executes an operation. Afterwards `operation` and `buffers` describe what is left of it.
fn transfer(backing: &Backing, operation: &mut Operation, buffers: &mut IoVecs) -> io::Result<()> {
    let before = buffers.left();
    let result = transfer_all(backing, *operation, buffers);
    *operation = operation.behind((before - buffers.left()) as u64);
    result
}

fn transfer_all(backing: &Backing, operation: Operation, buffers: &mut IoVecs) -> io::Result<()> {
    let fd = backing.fd();
    match operation {
        Operation::Read(offset) => all(offset, buffers, |b, at| match b.read_from_at(fd, at) {
            Err(error) if bounce::may_help(backing, &error) => bounce::read(backing, b, at),
            result => result,
        }),
        Operation::Write { offset, durable } => {
            all(offset, buffers, |b, at| match b.write_to_at(fd, at) {
                Err(error) if bounce::may_help(backing, &error) => bounce::write(backing, b, at),
                result => result,
            })?;
            if durable { backing.flush() } else { Ok(()) }
        }
        Operation::Flush => backing.flush(),
    }
}

/// Repeats a transfer until nothing is left.
fn all(
    mut offset: u64,
    buffers: &mut IoVecs,
    transfer: impl Fn(&IoVecs, i64) -> io::Result<usize>,
) -> io::Result<()> {
    while buffers.left() > 0 {
        let at = i64::try_from(offset).map_err(|_| io::ErrorKind::InvalidInput)?;
        match transfer(buffers, at) {
            // The backing has become shorter.
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => {
                buffers.advance(count);
                offset = offset.saturating_add(count as u64);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use vm_memory::{GuestAddress, GuestMemoryBackend};

    use super::*;
    use crate::virtio::guest_driver::{Buffer, DriverQueue, guest_memory};

    #[test]
    fn the_buffers_of_an_operation_are_in_use_until_it_has_finished() {
        let memory = std::sync::Arc::new(guest_memory(0x20000));
        let mut driver = DriverQueue::new(&memory, 0x1000, 8, false);
        driver.post(&[0x4000, 0x6000].map(|at| Buffer::Readable(at, 512))).unwrap();
        let chain = driver.device_side(0).pop().unwrap().unwrap();
        let mut buffers = IoVecs::new(&memory);
        buffers.add_readable(chain.reader(&memory)).unwrap();
        let file = tempfile::tempfile().unwrap();
        file.set_len(4096).unwrap();
        let mut engine = Engine::new(Backing::new(file.into(), false).unwrap());
        if blixard_needs::check(engine.event_fd().is_some(), "io_uring") {
            assert!(engine.start(0, Operation::Write { offset: 0, durable: true }, buffers).is_none());
            let base = memory.get_host_address(GuestAddress(0)).unwrap().addr();
            let uses = |engine: &Engine, from: usize, to: usize| engine.uses(&(base + from..base + to));
            assert!(uses(&engine, 0x3000, 0x4001) && uses(&engine, 0x61FF, 0x7000));
            assert!(!uses(&engine, 0x4200, 0x6000));
            engine.drain(&mut vec![]);
            assert!(!uses(&engine, 0, 0x20000));
        }
    }

    #[test]
    fn the_kernel_counts_the_waits_of_a_thread() {
        let before = waits();
        let (reader, writer) = io::pipe().unwrap();
        let later = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(10));
            drop(writer);
        });
        assert_eq!(io::read_to_string(reader).unwrap(), "");
        assert!(waits() > before);
        later.join().unwrap();
    }

    #[test]
    fn after_a_slow_write_the_next_ones_use_io_uring_for_a_while() {
        let (mut budget, start) = (InlineWriteBudget::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        assert!(budget.allows(at(0)));
        budget.record(at(0), at(1), || panic!("a quick write needs no check"));
        assert!(budget.allows(at(1)) && !budget.was_slow);
        budget.record(at(0), at(3), || false);
        assert!(budget.allows(at(3)) && budget.was_slow, "a slow processor");
        budget.record(at(1), at(11), || true);
        assert!(!budget.allows(at(11)));
        assert!(!budget.allows(at(330)));
        assert!(budget.allows(at(331)), "32 times 10 ms later");
    }
}
