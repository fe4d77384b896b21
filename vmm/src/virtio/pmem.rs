//! Persistent memory (virtio 1.3 section 5.19): a file in the guest's physical address space. The guest reads
//! and writes it directly. Only a flush, which makes its writes durable, is a request to the device.
//!
//! A read-only file is mapped shared, so all VMs that use it share the same pages of the host. If the guest's
//! file system maps it directly (DAX), the guest keeps no copy in its own memory.
//!
//! Other devices refuse addresses in persistent memory, as all addresses outside of guest memory. If another
//! program truncated the file, an access to it could end this process.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileTypeExt;
use std::sync::Arc;

use vmm_sys_util::epoll::EventSet;

use super::backing::{Backing, BackingError};
use super::block::engine::{Engine, Finished, Operation};
use super::chain::{Chain, ChainError};
use super::device::{
    Activation, ConfigSpace, Device, DeviceInfo, DeviceKind, GuestMemory, Interrupt, StorageProblem, Watch,
};
use super::failure::Failure;
use super::iovec::IoVecs;
use super::queue::Queue;
use super::queue_error::QueueError;
use super::turn::Turn;

/// Sizes are multiples of this, so that guest and host can use huge pages.
pub const ALIGNMENT: u64 = 2 << 20;
/// Requests begun before other devices get their turn.
const REQUESTS_PER_TURN: usize = 16;
const QUEUE_SIZES: [u16; 1] = [64];
const TURN: u64 = 0;
const ENGINE: u64 = 1;
/// `VIRTIO_PMEM_REQ_TYPE_FLUSH`.
const FLUSH: u32 = 0;
const DONE: u32 = 0;
const FAILED: u32 = 1;

/// Why a persistent memory cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum PmemError {
    /// The descriptor cannot be used as backing.
    #[error("cannot use the backing")]
    Backing(#[source] BackingError),
    /// The size of a writable backing is not a multiple of [`ALIGNMENT`], so the guest could not use its end.
    #[error("its size of {0} bytes is not a multiple of 2 MiB")]
    Partial(u64),
    /// The backing cannot be mapped.
    #[error("cannot map {0} bytes")]
    Map(u64, #[source] io::Error),
    /// The events of the device cannot be created.
    #[error("cannot create the events of the device")]
    Event(#[source] io::Error),
}

/// Why the device stopped until its next reset.
#[derive(Debug, thiserror::Error)]
enum PmemFailure {
    #[error("request queue")]
    Queue(#[from] QueueError),
    #[error("invalid request")]
    Chain(#[from] ChainError),
    #[error("cannot watch the events of the device")]
    Event(#[source] io::Error),
    #[error("the I/O engine failed")]
    Engine(#[source] io::Error),
}

/// Where a backing is mapped in this process, as long as its device lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mapping {
    /// Where it begins in this process.
    pub address: u64,
    /// Its length in bytes, a multiple of [`ALIGNMENT`]. The part after the end of a read-only file reads as
    /// zeroes.
    pub length: u64,
    /// The guest cannot write to it.
    pub read_only: bool,
}

/// The device.
pub struct Pmem {
    config: ConfigSpace,
    mapping: Mapping,
    /// Absent for a read-only backing, which needs no flush.
    engine: Option<Engine>,
    /// The engine's descriptor while it is watched.
    watched: Option<RawFd>,
    turn: Turn,
    active: Option<Active>,
    paused: bool,
    failure: Failure,
    flushes: u64,
    errors: u64,
}

struct Active {
    memory: Arc<GuestMemory>,
    queue: Queue,
    interrupt: Arc<dyn Interrupt>,
    /// Requests that the engine works on, by the head of their chain.
    in_flight: Vec<Option<Chain>>,
}

impl Pmem {
    /// Creates a device on `backing`, a regular file or a block device. [`Self::place`] then gives it an
    /// address.
    ///
    /// # Errors
    /// See [`PmemError`].
    pub fn new(backing: OwnedFd, read_only: bool) -> Result<Self, PmemError> {
        Self::with_engine(backing, read_only, Engine::new)
    }

    /// Like [`Self::new`], with a chosen engine.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_engine(
        backing: OwnedFd,
        read_only: bool,
        engine: fn(Backing) -> Engine,
    ) -> Result<Self, PmemError> {
        let (mapping, engine) = if read_only {
            let file = File::from(backing);
            let size = readable_size(&file).map_err(PmemError::Backing)?;
            (map(&file, size, true)?, None)
        } else {
            let file = backing.try_clone().map_err(PmemError::Event)?;
            let backing = Backing::new(backing, false).map_err(PmemError::Backing)?;
            let size = backing.sectors() * 512;
            if !size.is_multiple_of(ALIGNMENT) {
                return Err(PmemError::Partial(size));
            }
            (map(&file.into(), size, false)?, Some(engine(backing)))
        };
        Ok(Self {
            config: ConfigSpace::new(vec![0; 16]),
            mapping,
            engine,
            watched: None,
            turn: Turn::new().map_err(PmemError::Event)?,
            active: None,
            paused: false,
            failure: Failure::default(),
            flushes: 0,
            errors: 0,
        })
    }

    /// Shows the driver that the device begins at the guest physical address `start`. Returns what the caller
    /// must map there.
    pub fn place(&mut self, start: u64) -> Mapping {
        self.config.set([start.to_le_bytes(), self.mapping.length.to_le_bytes()].concat());
        self.mapping
    }

    /// Where the backing is mapped in this process.
    #[cfg(test)]
    pub fn mapping(&self) -> Mapping {
        self.mapping
    }

    fn run(&mut self, watch: &mut dyn Watch) {
        if self.paused {
            return;
        }
        self.act(watch, |active, engine, counts| active.serve(engine, counts));
    }

    fn act(
        &mut self,
        watch: &mut dyn Watch,
        act: impl FnOnce(&mut Active, Option<&mut Engine>, (&mut u64, &mut u64)) -> Result<bool, PmemFailure>,
    ) {
        let Some(active) = self.active.as_mut().filter(|active| active.queue.is_enabled()) else { return };
        match act(active, self.engine.as_mut(), (&mut self.flushes, &mut self.errors)) {
            Ok(true) => self.turn.ask(),
            Ok(false) => {}
            Err(error) => {
                active.queue = Queue::disabled(0);
                self.failure.note(&error, &*active.interrupt);
                self.drain();
                self.unwatch_engine(watch);
            }
        }
    }

    fn drain(&mut self) {
        if let Some(engine) = &mut self.engine {
            engine.drain(&mut Vec::new());
        }
    }

    fn watch(&mut self, watch: &mut dyn Watch) -> io::Result<()> {
        self.turn.watch(watch, TURN)?;
        if let Some(fd) = self.engine.as_ref().and_then(Engine::event_fd) {
            watch.add(fd, EventSet::IN.bits(), ENGINE).inspect_err(|_| self.turn.unwatch(watch))?;
            self.watched = Some(fd);
        }
        Ok(())
    }

    fn unwatch_engine(&mut self, watch: &mut dyn Watch) {
        if let Some(fd) = self.watched.take() {
            watch.remove(fd);
        }
    }
}

impl Active {
    /// Begins requests and completes finished ones. Returns true if work is left for another turn.
    fn serve(
        &mut self,
        mut engine: Option<&mut Engine>,
        (flushes, errors): (&mut u64, &mut u64),
    ) -> Result<bool, PmemFailure> {
        let mut more = true;
        for _ in 0..REQUESTS_PER_TURN {
            if engine.as_ref().is_some_and(|engine| engine.is_full()) {
                // A full engine wakes us when it has room.
                more = false;
                break;
            }
            let Some(chain) = self.queue.pop()? else {
                if self.queue.enable_kicks()? {
                    continue;
                }
                more = false;
                break;
            };
            let kind = u32::from_le_bytes(chain.reader(&self.memory).read_array()?);
            match &mut engine {
                _ if kind != FLUSH => self.answer(chain, false, errors)?,
                // A read-only backing has no writes that could be lost.
                None => self.answer(chain, true, errors)?,
                Some(engine) => {
                    *flushes += 1;
                    let id = chain.head();
                    if let Some(place) = self.in_flight.get_mut(usize::from(id)) {
                        *place = Some(chain);
                    }
                    let finished = engine.start(id, Operation::Flush, IoVecs::new(&self.memory));
                    finished.map_or(Ok(()), |finished| self.finish(&finished, errors))?;
                }
            }
        }
        let mut again = false;
        if let Some(engine) = engine {
            let mut done = Vec::new();
            again = engine.poll(&mut done).map_err(PmemFailure::Engine)?;
            for finished in done {
                self.finish(&finished, errors)?;
            }
        }
        self.publish()?;
        Ok(more || again)
    }

    /// Waits until nothing is in flight, and completes those requests.
    fn drain(&mut self, engine: &mut Engine, errors: &mut u64) -> Result<(), PmemFailure> {
        let mut done = Vec::new();
        engine.drain(&mut done);
        for finished in done {
            self.finish(&finished, errors)?;
        }
        self.publish()
    }

    fn finish(&mut self, finished: &Finished, errors: &mut u64) -> Result<(), PmemFailure> {
        let chain = self.in_flight.get_mut(usize::from(finished.id)).and_then(Option::take);
        chain.map_or(Ok(()), |chain| self.answer(chain, finished.result.is_ok(), errors))
    }

    fn answer(&mut self, chain: Chain, well: bool, errors: &mut u64) -> Result<(), PmemFailure> {
        *errors += u64::from(!well);
        let result = if well { DONE } else { FAILED };
        chain.writer(&self.memory).write(&result.to_le_bytes())?;
        self.queue.add_used(chain, 4)?;
        Ok(())
    }

    fn publish(&mut self) -> Result<(), PmemFailure> {
        if self.queue.publish()? {
            self.interrupt.used(self.queue.index());
        }
        Ok(())
    }
}

impl Device for Pmem {
    fn info(&self) -> DeviceInfo<'_> {
        DeviceInfo { kind: DeviceKind::Pmem, features: 0, queue_sizes: &QUEUE_SIZES, config: &self.config }
    }

    fn activate(&mut self, activation: Activation, watch: &mut dyn Watch) {
        let Activation { memory, queues, interrupt, .. } = activation;
        let queue = queues.into_iter().next().unwrap_or_else(|| Queue::disabled(0));
        if let Err(error) = self.watch(watch) {
            self.failure.note(&PmemFailure::Event(error), &*interrupt);
            return;
        }
        let in_flight = (0..queue.size()).map(|_| None).collect();
        self.active = Some(Active { memory: Arc::new(memory), queue, interrupt, in_flight });
        self.run(watch);
    }

    fn on_kick(&mut self, _index: u16, watch: &mut dyn Watch) {
        self.run(watch);
    }

    fn on_event(&mut self, token: u64, _events: u32, watch: &mut dyn Watch) {
        if token == TURN {
            self.turn.take();
        }
        self.run(watch);
    }

    fn deactivate(&mut self, watch: &mut dyn Watch) {
        self.drain();
        if self.active.take().is_some() {
            self.turn.unwatch(watch);
        }
        self.unwatch_engine(watch);
        self.failure.clear();
    }

    fn on_pause(&mut self, paused: bool, watch: &mut dyn Watch) {
        self.paused = paused;
        if paused {
            self.act(watch, |active, engine, (_, errors)| {
                engine.map_or(Ok(()), |engine| active.drain(engine, errors)).map(|()| false)
            });
        }
        self.run(watch);
    }

    fn storage_problem(&self) -> Option<StorageProblem> {
        self.engine.as_ref().filter(|engine| engine.has_lost()).map(|_| StorageProblem::Lost)
    }

    fn failure(&self) -> Option<String> {
        self.failure.reason()
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let in_flight = self.engine.as_ref().map_or(0, Engine::in_flight) as u64;
        vec![
            ("mapped_bytes", self.mapping.length),
            ("flushes", self.flushes),
            ("errors", self.errors),
            ("in_flight", in_flight),
            ("failures", self.failure.count()),
        ]
    }
}

impl Drop for Pmem {
    fn drop(&mut self) {
        let start = std::ptr::with_exposed_provenance_mut(usize::try_from(self.mapping.address).unwrap_or(0));
        unmap(start, usize::try_from(self.mapping.length).unwrap_or(0));
    }
}

fn unmap(start: *mut libc::c_void, length: usize) {
    if length > 0 {
        // SAFETY: the range was mapped by `map`, and nothing in this process refers to its content. The
        // kernel notifies a VM that still has it as memory. The call only fails for invalid ranges.
        unsafe { libc::munmap(start, length) };
    }
}

/// Size in bytes of a read-only backing, whose end need not be aligned.
fn readable_size(file: &File) -> Result<u64, BackingError> {
    let metadata = file.metadata().map_err(|e| BackingError::Ask("what it is", e))?;
    if metadata.file_type().is_block_device() {
        let copy = file.try_clone().map_err(|e| BackingError::Ask("its size", e))?;
        return Ok(Backing::new(copy.into(), true)?.sectors() * 512);
    }
    match metadata.len() {
        _ if !metadata.is_file() => Err(BackingError::Kind),
        0 => Err(BackingError::Empty),
        size if size > i64::MAX as u64 - ALIGNMENT => Err(BackingError::TooLarge(size)),
        size => Ok(size),
    }
}

/// Maps `size` bytes of `file` at an address that is a multiple of [`ALIGNMENT`].
fn map(file: &File, size: u64, read_only: bool) -> Result<Mapping, PmemError> {
    let failed = |error| PmemError::Map(size, error);
    let length = size.next_multiple_of(ALIGNMENT);
    let bytes = |n: u64| usize::try_from(n).map_err(|e| failed(io::Error::other(e)));
    let protection = if read_only { libc::PROT_READ } else { libc::PROT_READ | libc::PROT_WRITE };
    // First reserve address space, with room to align, then map the file into it. The part that the file does
    // not cover stays zeroes.
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    let room = bytes(length.saturating_add(ALIGNMENT))?;
    // SAFETY: a new anonymous mapping at an address of the kernel's choice touches nothing that exists.
    let start = unsafe { libc::mmap(std::ptr::null_mut(), room, libc::PROT_READ, flags, -1, 0) };
    if start == libc::MAP_FAILED {
        return Err(failed(io::Error::last_os_error()));
    }
    let alignment = bytes(ALIGNMENT)?;
    let reserved = start;
    let start = start.map_addr(|address| address.next_multiple_of(alignment));
    let end = start.wrapping_byte_add(bytes(length)?);
    let before = start.addr() - reserved.addr();
    unmap(reserved, before);
    unmap(end, alignment - before);
    let flags = libc::MAP_SHARED | libc::MAP_FIXED;
    // SAFETY: the range lies in the mapping above, which nothing uses, and replaces it.
    let mapped = unsafe { libc::mmap(start, bytes(size)?, protection, flags, file.as_raw_fd(), 0) };
    if mapped == libc::MAP_FAILED {
        return Err(failed(io::Error::last_os_error()));
    }
    // The conversion to u64 is lossless here, but has no safe function.
    Ok(Mapping { address: mapped.expose_provenance() as u64, length, read_only })
}
