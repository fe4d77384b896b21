//! Block device (virtio 1.3 section 5.2): parses requests, executes them and returns their status.
//!
//! ```text
//!  queue ─pop─► parse ─► refused ───────────────────────► status, used
//!                  └───► id, discard, zeroes (at once) ─► status, used
//!                  └───► read, write, flush ─► engine ──► status, used (until then in flight)
//! ```
//!
//! A request over the rate limit is held back, with all later ones, until the limiter's timer fires. There is
//! only one queue: a single thread serves the device, so more queues would not help.
//!
//! When the host has no room for a write, the guest gets no error, which it would take for a broken disk.
//! Instead the write and all later requests wait until [`Device::try_again`] finds room.

mod bounce;
mod changed;
mod config;
mod counts;
pub mod engine;
mod gather;
#[cfg(test)]
mod limit_test;
#[cfg(test)]
mod model_test;
pub mod request;
mod serve;
mod standby;
#[cfg(test)]
mod test;
mod tracked;
mod written;

use std::io;
use std::os::fd::{OwnedFd, RawFd};

use blixard_vmm_api::changes::Changes;
use blixard_vmm_api::rate::RateLimit;
use vmm_sys_util::epoll::EventSet;

use super::backing::{Backing, BackingError};
use super::chain::ChainError;
use super::device::{Activation, ConfigSpace, Device, DeviceInfo, DeviceKind, StorageProblem, Watch};
use super::failure::Failure;
use super::queue::Queue;
use super::queue_error::QueueError;
use super::rate::Limiter;
use super::turn::Turn;
use crate::memory::pages::Extent;
use crate::snapshot::codec::{Invalid, Reader as StateReader, Writer as StateWriter};
use crate::stats::Samples;
use changed::Changed;
use config::config_bytes;
use counts::Counts;
use engine::Engine;
use request::{ID_LENGTH, Limits, NoRequest, ZERO_SECTORS_LIMITED, ZERO_SECTORS_MAX};
use serve::{Active, Work};
pub use tracked::Tracked;
use written::Written;

const QUEUE_SIZE: u16 = 256;
const QUEUE_SIZES: [u16; 1] = [QUEUE_SIZE];
const TURN: u64 = 0;
const ENGINE: u64 = 1;
const LIMIT: u64 = 2;

/// The block size that a guest is told, whatever the backing has. So its memory fits any host and template.
const BLOCK_SIZE: u32 = 512;

/// Bits of virtio 1.3 section 5.2.3.
mod feature {
    pub const SEG_MAX: u64 = 1 << 2;
    pub const RO: u64 = 1 << 5;
    pub const BLK_SIZE: u64 = 1 << 6;
    pub const FLUSH: u64 = 1 << 9;
    pub const DISCARD: u64 = 1 << 13;
    pub const WRITE_ZEROES: u64 = 1 << 14;
}

/// Why a disk cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// The serial number is invalid.
    #[error("the serial number {0:?} is not 1 to {ID_LENGTH} bytes of printable ASCII")]
    Id(String),
    /// The descriptor cannot be the backing of a disk.
    #[error("cannot use the backing of disk {0:?}")]
    Backing(String, #[source] BackingError),
    /// The events of the device cannot be created.
    #[error("cannot create the events of disk {0:?}")]
    Event(String, #[source] io::Error),
}

/// Why a disk stopped until its next reset.
#[derive(Debug, thiserror::Error)]
enum BlockFailure {
    #[error("request queue")]
    Queue(#[from] QueueError),
    #[error("invalid request")]
    NoRequest(#[from] NoRequest),
    #[error("request buffer")]
    Chain(#[from] ChainError),
    #[error("cannot watch the events of the device")]
    Event(#[source] io::Error),
    #[error("the I/O engine failed")]
    Engine(#[source] io::Error),
    #[error("cannot set the timer of the rate limit")]
    Limit(#[source] io::Error),
}

/// The device.
pub struct Block {
    id: [u8; ID_LENGTH],
    limits: Limits,
    block_size: u32,
    /// Most sectors of one range to fill with zeroes that the driver is told.
    zero_sectors: u32,
    config: ConfigSpace,
    engine: Engine,
    limiter: Option<Limiter>,
    /// The engine's descriptor while it is watched.
    watched: Option<RawFd>,
    turn: Turn,
    active: Option<Active>,
    paused: bool,
    failure: Failure,
    counts: Counts,
    written: Written,
    changed: Changed,
    standby: Option<Tracked>,
}

impl Block {
    /// Creates a disk on `backing`, a regular file or a block device, with the serial number `id`.
    ///
    /// # Errors
    /// See [`BlockError`].
    pub fn new(id: &str, backing: OwnedFd, read_only: bool, limit: &RateLimit) -> Result<Self, BlockError> {
        Self::with_engine(id, backing, read_only, limit, Engine::new)
    }

    /// Like [`Self::new`], with a chosen engine.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_engine(
        id: &str,
        backing: OwnedFd,
        read_only: bool,
        limit: &RateLimit,
        engine: fn(Backing) -> Engine,
    ) -> Result<Self, BlockError> {
        let fits = (1..=ID_LENGTH).contains(&id.len()) && id.bytes().all(|b| b.is_ascii_graphic());
        if !fits {
            return Err(BlockError::Id(id.to_owned()));
        }
        let mut serial = [0; ID_LENGTH];
        for (to, from) in serial.iter_mut().zip(id.bytes()) {
            *to = from;
        }
        let backing = Backing::new(backing, read_only).map_err(|e| BlockError::Backing(id.to_owned(), e))?;
        let limits = Limits { sectors: backing.sectors(), read_only, discard: backing.can_discard() };
        let zero_sectors = if limit.bytes.is_some() { ZERO_SECTORS_LIMITED } else { ZERO_SECTORS_MAX };
        let event = |e| BlockError::Event(id.to_owned(), e);
        Ok(Self {
            id: serial,
            limits,
            block_size: BLOCK_SIZE,
            zero_sectors,
            config: ConfigSpace::new(config_bytes(limits, BLOCK_SIZE, zero_sectors)),
            engine: engine(backing),
            limiter: Limiter::new(limit).map_err(event)?,
            watched: None,
            turn: Turn::new().map_err(event)?,
            active: None,
            paused: false,
            failure: Failure::default(),
            counts: Counts::default(),
            written: Written::default(),
            changed: Changed::new(if read_only { 0 } else { limits.sectors.saturating_mul(512) }),
            standby: None,
        })
    }

    fn watch(&mut self, watch: &mut dyn Watch) -> io::Result<()> {
        self.turn.watch(watch, TURN)?;
        let timer = self.limiter.as_ref().map_or(Ok(()), |limiter| limiter.watch(watch, LIMIT));
        let engine = match self.engine.event_fd() {
            Some(fd) if timer.is_ok() => watch.add(fd, EventSet::IN.bits(), ENGINE).map(|()| Some(fd)),
            _ => Ok(None),
        };
        match (timer, engine) {
            (Ok(()), Ok(fd)) => {
                self.watched = fd;
                Ok(())
            }
            (Ok(()), Err(error)) => {
                self.unwatch_events(watch);
                Err(error)
            }
            (Err(error), _) => {
                self.turn.unwatch(watch);
                Err(error)
            }
        }
    }

    fn unwatch_events(&mut self, watch: &mut dyn Watch) {
        self.turn.unwatch(watch);
        if let Some(limiter) = &mut self.limiter {
            limiter.unwatch(watch);
        }
    }

    fn unwatch_engine(&mut self, watch: &mut dyn Watch) {
        if let Some(fd) = self.watched.take() {
            watch.remove(fd);
        }
    }

    /// Updates the configuration after a change of the size or the backing, and notifies the driver.
    fn reconfigure(&mut self) {
        let old_size = self.size();
        self.limits.sectors = self.engine.backing().sectors();
        self.changed.resize(old_size, self.size());
        self.limits.discard = self.engine.backing().can_discard();
        self.config.set(config_bytes(self.limits, self.block_size, self.zero_sectors));
        self.written.add_all(self.size());
        if let Some(active) = &self.active {
            active.interrupt.config_changed();
        }
    }

    /// Size in bytes.
    pub fn size(&self) -> u64 {
        self.limits.sectors.saturating_mul(512)
    }

    /// The block size in bytes that the guest is told.
    pub fn block_size(&self) -> u32 {
        self.block_size
    }

    /// Presents the block size that the guest knows, which an earlier release took from the backing. Drivers
    /// do not read it again.
    ///
    /// # Errors
    /// It is less than a sector.
    pub fn keep_block_size(&mut self, known: u32) -> Result<(), Invalid> {
        if known < BLOCK_SIZE {
            return Err(Invalid::Mismatch(format!("the guest uses blocks of {known} bytes")));
        }
        if std::mem::replace(&mut self.block_size, known) != known {
            self.config.set(config_bytes(self.limits, known, self.zero_sectors));
        }
        Ok(())
    }

    /// Waits for requests in flight and drops their results. The whole disk then counts as written.
    fn abandon(&mut self) {
        self.engine.drain(&mut Vec::new());
        for (offset, length) in self.active.iter().flat_map(Active::writes_in_flight) {
            self.standby.iter().for_each(|standby| standby.wrote(offset, length));
        }
        self.written.add_all(self.size());
    }

    /// Reads the size of the backing again.
    ///
    /// # Errors
    /// The reason for the client. The last usable size stays in effect.
    pub fn resize(&mut self) -> Result<(), String> {
        self.engine.refresh().map_err(|error| crate::chain(&error))?;
        self.reconfigure();
        Ok(())
    }

    /// Replaces the backing. Requests that were begun are finished on the old one.
    ///
    /// # Errors
    /// The reason for the client. The old backing stays.
    pub fn swap(&mut self, backing: OwnedFd, watch: &mut dyn Watch) -> Result<(), String> {
        let problem = |error: &dyn std::error::Error| crate::chain(error);
        let backing = Backing::new(backing, self.limits.read_only).map_err(|e| problem(&e))?;
        self.act(Active::drain, watch);
        self.engine.swap(backing).map_err(|e| problem(&e))?;
        self.reconfigure();
        self.changed.add(0, self.size());
        self.try_again(watch);
        Ok(())
    }

    /// Returns the pieces that were written since the last call ([`Request::TakeWritten`]). The first call
    /// returns none and starts the recording. `None` for a read-only disk.
    ///
    /// [`Request::TakeWritten`]: blixard_vmm_api::control::Request::TakeWritten
    pub fn take_written(&mut self) -> Option<Vec<Extent>> {
        let size = self.size();
        (!self.limits.read_only).then(|| self.written.take(size))
    }

    /// Whether no write is recorded since the last [`Self::take_written`].
    pub fn is_unwritten(&self) -> bool {
        self.limits.read_only || self.written.has_recorded_nothing()
    }

    /// Stops recording what is written.
    pub fn forget_written(&mut self) {
        self.written = Written::default();
    }

    /// Takes the changed segments ([`Request::TakeChanges`]). `None` if they are not known.
    ///
    /// [`Request::TakeChanges`]: blixard_vmm_api::control::Request::TakeChanges
    pub fn take_changes(&mut self, token: u64) -> Option<Changes> {
        let taken = self.knows_changes().then(|| self.changed.take(token));
        // The client may read these segments before the writes arrive.
        for (offset, length) in self.active.iter().flat_map(Active::writes_in_flight) {
            self.changed.add(offset, length);
        }
        taken
    }

    /// The changed segments that no client has taken, in at most `most` runs. `None` if they are not known.
    pub fn last_changes(&self, most: usize) -> Option<Changes> {
        self.knows_changes().then(|| self.changed.rest(most))
    }

    /// Whether the disk is writable and its changes are known. A backing that has lost writes may return to
    /// older data at any place.
    pub fn knows_changes(&self) -> bool {
        !self.limits.read_only && !self.engine.has_lost()
    }

    /// Whether the kernel may be using one of these addresses of the process for a request.
    pub fn uses(&self, addresses: &std::ops::Range<usize>) -> bool {
        self.engine.uses(addresses)
    }

    fn run(&mut self, watch: &mut dyn Watch) {
        if !self.paused {
            self.act(Active::serve, watch);
        }
    }

    fn act(
        &mut self,
        act: fn(&mut Active, &mut Work<'_>) -> Result<bool, BlockFailure>,
        watch: &mut dyn Watch,
    ) {
        let Some(active) = self.active.as_mut().filter(|active| active.queue.is_enabled()) else { return };
        let mut work = Work {
            id: &self.id,
            limits: self.limits,
            engine: &mut self.engine,
            limiter: self.limiter.as_mut(),
            counts: &mut self.counts,
            written: &mut self.written,
            changed: &mut self.changed,
            standby: self.standby.as_ref(),
        };
        match act(active, &mut work) {
            Ok(true) => self.turn.ask(),
            Ok(false) => {}
            Err(error) => {
                active.stop();
                self.failure.note(&error, &*active.interrupt);
                self.abandon();
                self.unwatch_engine(watch);
            }
        }
    }
}

impl Device for Block {
    fn info(&self) -> DeviceInfo<'_> {
        let mut features = feature::SEG_MAX | feature::BLK_SIZE | feature::FLUSH;
        if self.limits.read_only {
            features |= feature::RO;
        } else {
            features |= feature::WRITE_ZEROES;
        }
        if self.limits.discard {
            features |= feature::DISCARD;
        }
        DeviceInfo { kind: DeviceKind::Block, features, queue_sizes: &QUEUE_SIZES, config: &self.config }
    }

    fn activate(&mut self, activation: Activation, watch: &mut dyn Watch) {
        let Activation { memory, features, queues, interrupt } = activation;
        let queue = queues.into_iter().next().unwrap_or_else(|| Queue::disabled(0));
        if let Err(error) = self.watch(watch) {
            self.failure.note(&BlockFailure::Event(error), &*interrupt);
            return;
        }
        self.active = Some(Active::new(memory, queue, interrupt, features & feature::FLUSH == 0));
        self.run(watch);
    }

    fn on_kick(&mut self, _index: u16, watch: &mut dyn Watch) {
        self.run(watch);
    }

    fn on_event(&mut self, token: u64, _events: u32, watch: &mut dyn Watch) {
        match token {
            TURN => self.turn.take(),
            LIMIT => self.limiter.iter_mut().for_each(Limiter::take_timer),
            _ => {}
        }
        self.run(watch);
    }

    fn deactivate(&mut self, watch: &mut dyn Watch) {
        // Requests of this driver must not write into the memory of the next one.
        self.abandon();
        if self.active.take().is_some() {
            self.unwatch_events(watch);
        }
        self.unwatch_engine(watch);
        self.failure.clear();
    }

    fn on_pause(&mut self, paused: bool, watch: &mut dyn Watch) {
        self.paused = paused;
        if paused {
            // A paused VM has no I/O in flight, so that its memory and its disks are from the same moment.
            self.act(Active::settle, watch);
        }
        self.run(watch);
    }

    fn storage_problem(&self) -> Option<StorageProblem> {
        let is_full = self.active.as_ref().is_some_and(|active| active.full);
        let lost = self.engine.has_lost().then_some(StorageProblem::Lost);
        is_full.then_some(StorageProblem::Full).or(lost)
    }

    fn try_again(&mut self, watch: &mut dyn Watch) {
        if !self.paused {
            self.act(Active::try_again, watch);
        }
    }

    fn save(&self, to: &mut StateWriter) {
        Limiter::save(self.limiter.as_ref(), to);
    }

    fn restore(&mut self, from: &mut StateReader<'_>) -> Result<(), Invalid> {
        Limiter::restore(self.limiter.as_mut(), from)
    }

    fn failure(&self) -> Option<String> {
        self.failure.reason()
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let c = &self.counts;
        vec![
            ("reads", c.reads),
            ("read_bytes", c.read_bytes),
            ("writes", c.writes),
            ("write_bytes", c.write_bytes),
            ("flushes", c.flushes),
            ("discards", c.discards),
            ("write_zeroes", c.write_zeroes),
            ("errors", c.errors),
            ("in_flight", self.engine.in_flight() as u64),
            ("io_uring", u64::from(self.engine.event_fd().is_some())),
            ("limited", self.limiter.as_ref().map_or(0, Limiter::waits)),
            ("failures", self.failure.count()),
        ]
    }

    fn samples(&self, samples: &mut Samples) {
        samples.counters(None, &self.counters());
        self.counts.spread(samples);
    }
}
