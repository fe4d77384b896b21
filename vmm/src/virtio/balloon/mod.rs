//! Memory balloon (virtio 1.3 section 5.5): returns memory that the guest does not need to the host.
//!
//! ```text
//!  inflate    page numbers that the guest gives up     ─► released
//!  deflate    page numbers that it uses again          ─► nothing to do: an access allocates the page again
//!  statistics one buffer, kept until the next interval ─► counters
//!  hinting    one round: id, free ranges, end          ─► released; the guest does not use them meanwhile
//!  reporting  free ranges, all the time                ─► released, then the guest may use them again
//! ```
//!
//! Queues whose feature was not negotiated have no number: later queues move up, as in Linux and QEMU.

mod release;
mod statistics;
#[cfg(test)]
mod test;

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use blixard_vmm_api::config::BalloonConfig;
use vm_memory::GuestMemoryError;
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::timerfd::TimerFd;

use super::chain::{Chain, ChainError};
use super::device::{Activation, ConfigSpace, Device, DeviceInfo, DeviceKind, GuestMemory, Interrupt, Watch};
use super::failure::Failure;
use super::queue::Queue;
use super::queue_error::QueueError;
use super::socket;
use super::turn::Turn;
use crate::layout::MIB;
use crate::snapshot::codec::{Invalid, Reader as StateReader, Writer as StateWriter};
use release::{Content, Release};
use statistics::STATISTICS;

/// Most page numbers processed per chain. Linux sends 256. More are legal, but their pages are not released.
const NUMBERS_MAX: usize = 4096;
/// Most bytes released per chain of free ranges. Linux sends 128 MiB. The rest is not released.
const FREE_BYTES_MAX: u64 = 256 << 20;
/// Chains served before other devices get their turn.
const CHAINS_PER_TURN: usize = 16;
/// Bytes released before other devices get their turn. The kernel needs some milliseconds to release them.
const BYTES_PER_TURN: u64 = 32 << 20;
/// Page numbers count pages of this size, whatever the guest's own page size is.
const PAGE: u64 = 4096;
const QUEUE_SIZE: u16 = 128;
const TURN: u64 = 0;
const TIMER: u64 = 1;

/// Offsets in the configuration space (section 5.5.4).
mod field {
    pub const TARGET: usize = 0;
    pub const ACTUAL: usize = 4;
    pub const HINT: usize = 8;
    pub const POISON: usize = 12;
    pub const END: usize = 16;
}

/// Bits of section 5.5.3.
mod feature {
    pub const STATISTICS: u64 = 1 << 1;
    pub const DEFLATE_ON_OOM: u64 = 1 << 2;
    pub const HINTING: u64 = 1 << 3;
    pub const POISON: u64 = 1 << 4;
    pub const REPORTING: u64 = 1 << 5;
}

/// Number in free page hinting: no round runs. The driver sends it at the end of a round.
const HINT_STOP: u32 = 0;
/// The driver may use its pages again. Larger numbers are those of rounds.
const HINT_DONE: u32 = 1;

/// Most statistics read from one buffer.
const STATISTICS_MAX: usize = 64;

/// Why a balloon cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum BalloonError {
    /// The events of the device cannot be created.
    #[error("cannot create the events of the balloon")]
    Event(#[source] io::Error),
}

/// Why the balloon stopped until its next reset.
#[derive(Debug, thiserror::Error)]
enum BalloonFailure {
    #[error("queue")]
    Queue(#[from] QueueError),
    #[error("buffer")]
    Chain(#[from] ChainError),
    #[error("page {0:#x} is not inside guest memory")]
    Outside(u32, #[source] GuestMemoryError),
    #[error("a free range is not inside guest memory")]
    Range(#[source] GuestMemoryError),
    #[error("cannot set up the events of the device")]
    Event(#[source] io::Error),
}

/// What a queue is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Inflate,
    Deflate,
    Statistics,
    Hinting,
    Reporting,
}

/// All roles with the feature that each needs.
const ROLES: [(Role, u64); 5] = [
    (Role::Inflate, 0),
    (Role::Deflate, 0),
    (Role::Statistics, feature::STATISTICS),
    (Role::Hinting, feature::HINTING),
    (Role::Reporting, feature::REPORTING),
];

/// The roles of the queues in their order, with these negotiated features.
fn roles(features: u64) -> impl Iterator<Item = Role> {
    ROLES.into_iter().filter(move |(_, needs)| features & needs == *needs).map(|(role, _)| role)
}

/// The device.
pub struct Balloon {
    features: u64,
    queue_sizes: Vec<u16>,
    /// Memory of the VM in MiB, the limit of the target.
    memory_mib: u32,
    config: ConfigSpace,
    interval: Duration,
    timer: TimerFd,
    turn: Turn,
    work: Work,
    active: Option<Active>,
    paused: bool,
    failure: Failure,
}

/// What serving the queues needs besides [`Active`].
struct Work {
    config: ConfigSpace,
    release: Release,
    /// Number of the newest round of hinting.
    round: u32,
    /// The driver has sent the number of the newest round, so its free ranges follow.
    round_begun: bool,
    /// Values of the newest statistics by tag.
    statistics: [Option<u64>; STATISTICS.len()],
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    inflated: u64,
    deflated: u64,
    reported: u64,
    hinted: u64,
    rounds: u64,
    updates: u64,
    ignored: u64,
}

struct Active {
    memory: GuestMemory,
    interrupt: Arc<dyn Interrupt>,
    queues: Vec<(Role, Queue)>,
    /// The driver fills free pages with a value, and relies on finding it there (section 5.5.6.6).
    poisons: bool,
    /// The driver's buffer for statistics, kept until new ones are wanted.
    statistics: Option<Chain>,
}

impl Balloon {
    /// Creates the balloon of a VM with this memory.
    ///
    /// # Errors
    /// [`BalloonError::Event`].
    pub fn new(config: &BalloonConfig, memory: &GuestMemory) -> Result<Self, BalloonError> {
        let mut features = 0;
        for (wanted, feature) in [
            (config.statistics_s > 0, feature::STATISTICS),
            (config.deflate_on_oom, feature::DEFLATE_ON_OOM),
            (config.free_page_hinting, feature::HINTING),
            (config.free_page_reporting, feature::REPORTING | feature::POISON),
        ] {
            features |= if wanted { feature } else { 0 };
        }
        let (low, high) = crate::memory::sizes(memory);
        let writable = [field::ACTUAL..field::HINT, field::POISON..field::END];
        let space = ConfigSpace::with_writable(vec![0; field::END], writable);
        let timer = TimerFd::new().map_err(|e| BalloonError::Event(e.into()))?;
        // A timer may be stopped after its event was reported. Reading it must not block then.
        socket::set_nonblocking(&timer).map_err(BalloonError::Event)?;
        let balloon = Self {
            features,
            queue_sizes: roles(features).map(|_| QUEUE_SIZE).collect(),
            memory_mib: u32::try_from((low + high) / MIB).unwrap_or(u32::MAX),
            config: space.clone(),
            interval: Duration::from_secs(config.statistics_s.into()),
            timer,
            turn: Turn::new().map_err(BalloonError::Event)?,
            work: Work {
                config: space,
                release: Release::new(memory),
                round: HINT_DONE,
                round_begun: false,
                statistics: [None; STATISTICS.len()],
                counts: Counts::default(),
            },
            active: None,
            paused: false,
            failure: Failure::default(),
        };
        balloon.set_target(config.target_mib);
        Ok(balloon)
    }

    /// Inflates or deflates to this many MiB.
    ///
    /// # Errors
    /// The reason for the client.
    pub fn inflate(&mut self, mib: u32) -> Result<(), String> {
        let memory = self.memory_mib;
        if mib >= memory {
            return Err(format!(
                "{mib} MiB asked for, but a balloon must be smaller than the VM's {memory} MiB"
            ));
        }
        self.set_target(mib);
        self.config_changed();
        Ok(())
    }

    /// Asks the driver once for its free pages, and releases them.
    ///
    /// # Errors
    /// The reason for the client.
    pub fn start_hinting(&mut self) -> Result<(), String> {
        self.check_hinting()?;
        if self.is_hinting() {
            return Err("hinting already runs".into());
        }
        // 0 and 1 are commands, not rounds.
        self.work.round = self.work.round.checked_add(1).unwrap_or(HINT_DONE + 1);
        self.set_hint(self.work.round);
        Ok(())
    }

    /// Stops asking for free pages, and lets the driver use its pages again.
    ///
    /// # Errors
    /// The reason for the client.
    pub fn stop_hinting(&mut self) -> Result<(), String> {
        self.check_hinting()?;
        self.set_hint(HINT_DONE);
        Ok(())
    }

    fn check_hinting(&self) -> Result<(), String> {
        let is_configured = self.features & feature::HINTING != 0;
        is_configured.ok_or_else(|| "free page hinting is not configured".into())
    }

    fn set_hint(&mut self, command: u32) {
        self.work.round_begun = false;
        self.config.set_field(field::HINT, command);
        self.config_changed();
    }

    fn set_target(&self, mib: u32) {
        // At most 2^20 MiB, whose number of pages fits into the field.
        self.config.set_field(field::TARGET, mib.min(self.memory_mib).saturating_mul(256));
    }

    fn config_changed(&self) {
        if let Some(active) = &self.active {
            active.interrupt.config_changed();
        }
    }

    fn is_hinting(&self) -> bool {
        self.config.field(field::HINT) > HINT_DONE
    }

    fn run(&mut self) {
        let Some(active) = self.active.as_mut().filter(|_| !self.paused) else { return };
        match active.serve(&mut self.work) {
            Ok(true) => self.turn.ask(),
            Ok(false) => {}
            Err(error) => {
                self.failure.note(&error, &*active.interrupt);
                active.queues.clear();
                active.statistics = None;
            }
        }
    }

    /// Runs the timer only while a driver can answer, so that a paused VM costs nothing.
    fn set_timer(&mut self) -> io::Result<()> {
        let wanted = !self.paused && self.active.is_some() && !self.interval.is_zero();
        let result = match wanted {
            true => self.timer.reset(self.interval, Some(self.interval)),
            false => self.timer.clear(),
        };
        result.map_err(io::Error::from)
    }

    fn watch(&self, watch: &mut dyn Watch) -> io::Result<()> {
        watch.add(self.timer.as_raw_fd(), EventSet::IN.bits(), TIMER)?;
        self.turn.watch(watch, TURN).inspect_err(|_| watch.remove(self.timer.as_raw_fd()))
    }
}

impl Active {
    /// Serves all queues. Returns true if work is left for another turn.
    fn serve(&mut self, work: &mut Work) -> Result<bool, BalloonFailure> {
        let before = work.release.released();
        for place in 0..self.queues.len() {
            for served in 0.. {
                let Some((role, queue)) = self.queues.get_mut(place) else { break };
                if served == CHAINS_PER_TURN || work.release.released() - before >= BYTES_PER_TURN {
                    return Ok(true);
                }
                let chain = match queue.pop()? {
                    Some(chain) => chain,
                    None if queue.enable_kicks()? => continue,
                    None => break,
                };
                match *role {
                    Role::Inflate => work.inflate(&chain, &self.memory)?,
                    Role::Deflate => work.counts.deflated += u64::from(chain.readable_length()) / 4,
                    Role::Hinting => work.hint(&chain, &self.memory, &*self.interrupt)?,
                    Role::Reporting => work.report(&chain, &self.memory, self.poisons)?,
                    Role::Statistics => {
                        work.take_statistics(&chain, &self.memory)?;
                        // The device keeps one buffer. If there is a second one, the first one goes back.
                        if let Some(older) = self.statistics.replace(chain) {
                            give_back(queue, older, &*self.interrupt)?;
                        }
                        continue;
                    }
                }
                give_back(queue, chain, &*self.interrupt)?;
            }
        }
        Ok(false)
    }

    /// Gives the statistics buffer back, which asks the driver for new statistics.
    fn ask_for_statistics(&mut self) -> Result<(), BalloonFailure> {
        let queue = self.queues.iter_mut().find(|(role, _)| *role == Role::Statistics);
        if let (Some((_, queue)), Some(chain)) = (queue, self.statistics.take()) {
            give_back(queue, chain, &*self.interrupt)?;
        }
        Ok(())
    }
}

fn give_back(queue: &mut Queue, chain: Chain, interrupt: &dyn Interrupt) -> Result<(), QueueError> {
    queue.add_used(chain, 0)?;
    if queue.publish()? {
        interrupt.used(queue.index());
    }
    Ok(())
}

impl Work {
    fn inflate(&mut self, chain: &Chain, memory: &GuestMemory) -> Result<(), BalloonFailure> {
        let mut reader = chain.reader(memory);
        let listed = reader.left() / 4;
        let mut numbers = Vec::with_capacity(listed.min(NUMBERS_MAX));
        for _ in 0..listed.min(NUMBERS_MAX) {
            numbers.push(u32::from_le_bytes(reader.read_array()?));
        }
        self.counts.inflated += listed as u64;
        self.counts.ignored += (listed - numbers.len()) as u64;
        numbers.sort_unstable();
        numbers.dedup();
        // Adjacent pages are released by one call.
        for run in numbers.chunk_by(|a, b| a.checked_add(1) == Some(*b)) {
            let Some(first) = run.first() else { continue };
            self.release
                .range(memory, u64::from(*first) * PAGE, run.len() as u64 * PAGE, Content::Any)
                .map_err(|error| BalloonFailure::Outside(*first, error))?;
        }
        Ok(())
    }

    fn report(&mut self, chain: &Chain, memory: &GuestMemory, poisons: bool) -> Result<(), BalloonFailure> {
        let content = if poisons { Content::Zeroes } else { Content::Any };
        if poisons && self.config.field(field::POISON) != 0 {
            // A released page would lose that value.
            self.counts.ignored += u64::from(chain.writable_length()) / PAGE;
        } else {
            self.counts.reported += self.free(chain, memory, content)?;
        }
        Ok(())
    }

    /// Releases the writable buffers of a chain. Returns their size in bytes.
    fn free(&mut self, chain: &Chain, memory: &GuestMemory, content: Content) -> Result<u64, BalloonFailure> {
        let mut writer = chain.writer(memory);
        let mut left = FREE_BYTES_MAX;
        while let Some(piece) = writer.next_segment(usize::try_from(left).unwrap_or(usize::MAX)) {
            left = left.saturating_sub(piece.length.into());
            self.release
                .range(memory, piece.address.0, piece.length.into(), content)
                .map_err(BalloonFailure::Range)?;
        }
        self.counts.ignored += writer.left() as u64 / PAGE;
        Ok(chain.writable_length().into())
    }

    fn hint(
        &mut self,
        chain: &Chain,
        memory: &GuestMemory,
        interrupt: &dyn Interrupt,
    ) -> Result<(), BalloonFailure> {
        let wanted = self.config.field(field::HINT);
        if chain.readable_length() >= 4 {
            let command = u32::from_le_bytes(chain.reader(memory).read_array()?);
            let ends = self.round_begun && command == HINT_STOP;
            self.round_begun = wanted > HINT_DONE && command == wanted;
            if ends && wanted > HINT_DONE {
                // All free ranges that the driver sent are released, so it may use its pages again.
                self.config.set_field(field::HINT, HINT_DONE);
                self.counts.rounds += 1;
                interrupt.config_changed();
            }
        } else if self.round_begun && wanted > HINT_DONE {
            // Outside a round the pages may be in use again.
            self.counts.hinted += self.free(chain, memory, Content::Any)?;
        }
        Ok(())
    }

    /// Reads pairs of a tag (2 bytes) and a value (8 bytes).
    fn take_statistics(&mut self, chain: &Chain, memory: &GuestMemory) -> Result<(), BalloonFailure> {
        let mut reader = chain.reader(memory);
        for _ in 0..(reader.left() / 10).min(STATISTICS_MAX) {
            let tag = u16::from_le_bytes(reader.read_array()?);
            let value = u64::from_le_bytes(reader.read_array()?);
            if let Some(place) = self.statistics.get_mut(usize::from(tag)) {
                *place = Some(value);
            }
        }
        self.counts.updates += 1;
        Ok(())
    }
}

impl Device for Balloon {
    fn info(&self) -> DeviceInfo<'_> {
        DeviceInfo {
            kind: DeviceKind::Balloon,
            features: self.features,
            queue_sizes: &self.queue_sizes,
            config: &self.config,
        }
    }

    fn activate(&mut self, activation: Activation, watch: &mut dyn Watch) {
        let Activation { memory, features, queues, interrupt } = activation;
        if let Err(error) = self.watch(watch) {
            self.failure.note(&BalloonFailure::Event(error), &*interrupt);
            return;
        }
        let queues = roles(features & self.features).zip(queues).collect();
        let poisons = features & feature::POISON != 0;
        self.active = Some(Active { memory, interrupt, queues, poisons, statistics: None });
        if let (Err(error), Some(active)) = (self.set_timer(), &self.active) {
            self.failure.note(&BalloonFailure::Event(error), &*active.interrupt);
        }
        self.run();
    }

    fn on_kick(&mut self, _index: u16, _watch: &mut dyn Watch) {
        self.run();
    }

    fn on_event(&mut self, token: u64, _events: u32, _watch: &mut dyn Watch) {
        if token == TURN {
            self.turn.take();
            return self.run();
        }
        // Fails if the timer was stopped in the meantime.
        let ticked = self.timer.wait().is_ok();
        if let Some(active) = self.active.as_mut().filter(|_| ticked && !self.paused)
            && let Err(error) = active.ask_for_statistics()
        {
            self.failure.note(&error, &*active.interrupt);
            active.queues.clear();
        }
    }

    fn deactivate(&mut self, watch: &mut dyn Watch) {
        if self.active.take().is_some() {
            self.turn.unwatch(watch);
            watch.remove(self.timer.as_raw_fd());
        }
        // If the timer cannot be stopped, its events are ignored, because it is no longer watched.
        let _still_set = self.set_timer();
        self.config.set_field(field::ACTUAL, 0);
        self.config.set_field(field::HINT, HINT_STOP);
        self.work.round_begun = false;
        self.work.statistics = [None; STATISTICS.len()];
        self.failure.clear();
    }

    fn on_pause(&mut self, paused: bool, _watch: &mut dyn Watch) {
        self.paused = paused;
        // If this fails, there are no new statistics.
        let _not_set = self.set_timer();
        self.run();
    }

    fn save(&self, to: &mut StateWriter) {
        to.u32(self.config.field(field::TARGET));
        to.u32(self.config.field(field::ACTUAL));
        to.u32(self.work.round);
        to.bool(self.is_hinting());
    }

    fn restore(&mut self, from: &mut StateReader<'_>) -> Result<(), Invalid> {
        let target = from.u32("balloon target")?;
        self.set_target(target / 256);
        self.config.set_field(field::ACTUAL, from.u32("balloon size")?);
        self.work.round = from.u32("round of hinting")?.max(HINT_DONE);
        // A round in progress ends: its free ranges were released in the VM that was saved, not in this one.
        let was_hinting = from.bool("hinting")?;
        self.config.set_field(field::HINT, if was_hinting { HINT_DONE } else { HINT_STOP });
        Ok(())
    }

    fn save_optional(&self, to: &mut StateWriter) {
        let poison = self.config.field(field::POISON);
        if poison != 0 {
            to.u32(poison);
        }
    }

    fn restore_optional(&mut self, from: &mut StateReader<'_>) -> Result<(), Invalid> {
        self.config.set_field(field::POISON, from.u32("value in free pages")?);
        Ok(())
    }

    fn failure(&self) -> Option<String> {
        self.failure.reason()
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let (c, release) = (&self.work.counts, &self.work.release);
        let mut counters = vec![
            ("target_bytes", u64::from(self.config.field(field::TARGET)) * PAGE),
            ("actual_bytes", u64::from(self.config.field(field::ACTUAL)) * PAGE),
            ("inflated_pages", c.inflated),
            ("deflated_pages", c.deflated),
            ("reported_bytes", c.reported),
            ("hinted_bytes", c.hinted),
            ("hinting", u64::from(self.is_hinting())),
            ("hinting_rounds", c.rounds),
            ("released_bytes", release.released()),
            ("release_failures", release.failures()),
            ("ignored_pages", c.ignored),
            ("statistics_updates", c.updates),
            ("failures", self.failure.count()),
        ];
        let statistics = STATISTICS.into_iter().zip(self.work.statistics);
        counters.extend(statistics.filter_map(|(name, value)| Some((name, value?))));
        counters
    }
}
