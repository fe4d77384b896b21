//! Vsock device (virtio 1.3 section 5.10): streams between the guest and clients of a Unix socket.
//!
//! * A host client connects to the listener and sends `CONNECT <port>\n`. If a program in the guest accepts
//!   on that port, the client gets `OK <our port>\n` and then the bytes of the stream. Otherwise its
//!   connection is closed.
//! * The guest's init connects to port [`LINK_PORT`] of the host. This is the guest link, and the device
//!   itself is its other end. It also records what init sends to port [`OUTPUT_PORT`], and takes the values
//!   of secrets on [`MASK_PORT`]. Connections of the guest to other ports go to the process that holds the
//!   hook ([`hook`]), if there is one.
//!
//! [`LINK_PORT`]: blixard_vmm_api::guest::LINK_PORT
//! [`MASK_PORT`]: blixard_vmm_api::guest::MASK_PORT
//! [`OUTPUT_PORT`]: blixard_vmm_api::guest::OUTPUT_PORT
//!
//! ```text
//!  listener ─► Waiting (line, 2 s) ─► Stream ◄─► rx, tx queues
//!                                       ▲ ready: round robin over the streams with something for the guest
//! ```

mod clients;
mod clock;
mod connections;
#[cfg(test)]
mod connections_test;
#[cfg(test)]
mod echo_test;
mod end;
pub mod hook;
#[cfg(test)]
mod hook_test;
pub mod link;
#[cfg(test)]
mod link_test;
#[cfg(test)]
mod mask_test;
mod output;
#[cfg(test)]
mod output_test;
pub mod packet;
#[cfg(test)]
mod restore_test;
mod serve;
pub mod stream;
#[cfg(test)]
mod test;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::LinkRecord;
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::timerfd::TimerFd;

use super::chain::ChainError;
use super::device::{Activation, ConfigSpace, Device, DeviceInfo, DeviceKind, Watch};
use super::failure::Failure;
use super::queue::Queue;
use super::queue_error::QueueError;
use super::socket;
use super::turn::Turn;
use crate::log_mask::LogMask;
use crate::snapshot::codec::{Invalid, Reader as StateReader, Writer as StateWriter};
use clock::Clock;
use connections::Connections;
use hook::Hook;
use link::{LinkSender, Outbox};
use output::Recorder;
use serve::Active;

/// How often deadlines are checked while there are any.
const TICK: Duration = Duration::from_millis(500);
const QUEUE_SIZES: [u16; 3] = [256, 256, 64];
const TURN: u64 = 0;
const LISTENER: u64 = 1;
const TIMER: u64 = 2;
const CLOCK: u64 = 3;

/// Why a vsock device cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum VsockError {
    /// The context id is reserved (virtio 1.3 section 5.10.4).
    #[error("context id {0} is reserved: a guest has 3 to 4294967294")]
    Cid(u32),
    /// The descriptor is not a listener.
    #[error("the listener is not a listening Unix stream socket")]
    Listener,
    /// A socket cannot be made non-blocking.
    #[error("cannot make the socket non-blocking")]
    NonBlocking(#[source] io::Error),
    /// The events of the device cannot be created.
    #[error("cannot create the events of the device")]
    Event(#[source] io::Error),
    /// The file for the output cannot be read.
    #[error("cannot read the recorded output")]
    Output(#[source] io::Error),
}

/// Why the device stopped until its next reset.
#[derive(Debug, thiserror::Error)]
enum VsockFailure {
    #[error("queue")]
    Queue(#[from] QueueError),
    #[error("packet buffer")]
    Chain(#[from] ChainError),
    #[error("cannot watch the events of the device")]
    Event(#[source] io::Error),
}

/// The device.
pub struct Vsock {
    host: Host,
    config: ConfigSpace,
    active: Option<Active>,
    /// The guest was restored from a snapshot, so its streams are gone and it must be notified.
    restored: bool,
    /// The streams of a VM that stays the same, until the device is activated.
    connections: Option<Connections>,
    paused: bool,
    failure: Failure,
}

/// What is kept when the driver resets the device.
struct Host {
    cid: u64,
    listener: OwnedFd,
    hook: Option<Hook>,
    output: Option<Arc<Mutex<Recorder>>>,
    log_mask: LogMask,
    turn: Turn,
    timer: TimerFd,
    timer_runs: bool,
    clock: Clock,
    outbox: Arc<Mutex<Outbox>>,
    /// The guest's init has connected from a reserved port. Older versions of init do not.
    reserves: bool,
    on_link: Box<dyn FnMut(LinkRecord) + Send>,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    from_guest: u64,
    from_guest_bytes: u64,
    to_guest: u64,
    to_guest_bytes: u64,
    malformed: u64,
    resets: u64,
    opened: u64,
}

impl Vsock {
    /// Creates a device for the guest `cid` whose host side is `listener`, a listening Unix stream socket.
    /// `on_link` gets each record that the guest sends over its link. A guest can send any number of them, so
    /// `on_link` must limit what it keeps.
    ///
    /// # Errors
    /// See [`VsockError`].
    pub fn new(
        cid: u32,
        listener: OwnedFd,
        on_link: Box<dyn FnMut(LinkRecord) + Send>,
    ) -> Result<(Self, LinkSender), VsockError> {
        if !(3..u32::MAX).contains(&cid) {
            return Err(VsockError::Cid(cid));
        }
        if !socket::is_unix_listener(listener.as_fd()) {
            return Err(VsockError::Listener);
        }
        socket::set_nonblocking(&listener).map_err(VsockError::NonBlocking)?;
        let turn = Turn::new().map_err(VsockError::Event)?;
        let timer = TimerFd::new().map_err(|e| VsockError::Event(e.into()))?;
        // A timer may be stopped after its event was reported. Reading it must not block then.
        socket::set_nonblocking(&timer).map_err(VsockError::Event)?;
        let outbox = Arc::default();
        let sender = LinkSender::new(Arc::clone(&outbox), turn.try_clone().map_err(VsockError::Event)?);
        let host = Host {
            cid: u64::from(cid),
            listener,
            hook: None,
            output: None,
            log_mask: LogMask::default(),
            turn,
            timer,
            timer_runs: false,
            clock: Clock::new().map_err(VsockError::Event)?,
            outbox,
            reserves: false,
            on_link,
            counts: Counts::default(),
        };
        let config = ConfigSpace::new(u64::from(cid).to_le_bytes().into());
        Ok((
            Self {
                host,
                config,
                active: None,
                restored: false,
                connections: None,
                paused: false,
                failure: Failure::default(),
            },
            sender,
        ))
    }

    /// Passes streams that the guest opens to ports of the host to the process at the other end of `socket`.
    ///
    /// # Errors
    /// It cannot be made non-blocking.
    pub fn set_hook(&mut self, socket: OwnedFd) -> Result<(), VsockError> {
        self.host.hook = Some(Hook::new(socket).map_err(VsockError::NonBlocking)?);
        Ok(())
    }

    /// Records the output of the workload in `file`.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn set_output(&mut self, file: File) -> Result<(), VsockError> {
        self.host.output = Some(Arc::new(Mutex::new(Recorder::new(file).map_err(VsockError::Output)?)));
        Ok(())
    }

    /// Passes the values of secrets that init sends to this mask.
    pub fn set_log_mask(&mut self, mask: LogMask) {
        self.host.log_mask = mask;
    }

    fn run(&mut self, watch: &mut dyn Watch) {
        let Some(active) = self.active.as_mut().filter(|_| !self.paused) else { return };
        let result = active.serve(&mut self.host, watch);
        self.end_turn(result, watch);
    }

    fn end_turn(&mut self, result: Result<bool, VsockFailure>, watch: &mut dyn Watch) {
        let Some(active) = self.active.as_mut() else { return };
        match result {
            Ok(true) => self.host.turn.ask(),
            Ok(false) => {}
            Err(error) => {
                self.failure.note(&error, &*active.interrupt);
                active.stop(watch);
            }
        }
        self.host.set_timer(active.from_guest.is_enabled() && active.has_deadlines());
        self.host.clock.run(active.link_end().is_some_and(|link| link.hears_time()));
    }
}

impl Host {
    /// Lets the timer run while there are deadlines, so that an idle device costs nothing.
    fn set_timer(&mut self, wanted: bool) {
        if wanted == self.timer_runs {
            return;
        }
        let result = if wanted { self.timer.reset(TICK, Some(TICK)) } else { self.timer.clear() };
        if result.is_ok() {
            self.timer_runs = wanted;
        }
    }

    fn watch(&self, watch: &mut dyn Watch) -> io::Result<()> {
        self.turn.watch(watch, TURN)?;
        let edge = EventSet::IN | EventSet::EDGE_TRIGGERED;
        for (done, (fd, token)) in self.descriptors().into_iter().enumerate() {
            let events = if token == LISTENER { edge } else { EventSet::IN };
            if let Err(error) = watch.add(fd, events.bits(), token) {
                self.descriptors().iter().take(done).for_each(|(fd, _)| watch.remove(*fd));
                self.turn.unwatch(watch);
                return Err(error);
            }
        }
        Ok(())
    }

    fn unwatch(&self, watch: &mut dyn Watch) {
        self.turn.unwatch(watch);
        self.descriptors().iter().for_each(|(fd, _)| watch.remove(*fd));
    }

    fn descriptors(&self) -> [(RawFd, u64); 3] {
        [(self.listener.as_raw_fd(), LISTENER), (self.timer.as_raw_fd(), TIMER), (self.clock.fd(), CLOCK)]
    }
}

impl Device for Vsock {
    fn info(&self) -> DeviceInfo<'_> {
        DeviceInfo {
            kind: DeviceKind::Vsock,
            // Without any bit, the device supports streams (virtio 1.3 section 5.10.3).
            features: 0,
            queue_sizes: &QUEUE_SIZES,
            config: &self.config,
        }
    }

    fn activate(&mut self, activation: Activation, watch: &mut dyn Watch) {
        let Activation { memory, queues, interrupt, .. } = activation;
        let mut queues = queues.into_iter();
        let mut next = |index| queues.next().unwrap_or_else(|| Queue::disabled(index));
        let (to_guest, from_guest) = (next(0), next(1));
        let events = std::mem::take(&mut self.restored).then(|| next(2));
        if let Err(error) = self.host.watch(watch) {
            self.failure.note(&VsockFailure::Event(error), &*interrupt);
            return;
        }
        let queues = (to_guest, from_guest, events);
        let active = self.active.insert(Active::new(memory, interrupt, queues, self.host.cid));
        if let Some(connections) = self.connections.take() {
            active.continue_with(connections, &mut self.host);
        }
        self.run(watch);
    }

    fn on_kick(&mut self, _index: u16, watch: &mut dyn Watch) {
        self.run(watch);
    }

    fn on_event(&mut self, token: u64, events: u32, watch: &mut dyn Watch) {
        let Some(active) = self.active.as_mut() else { return };
        match token {
            TURN => self.host.turn.take(),
            LISTENER => active.clients.on_listener(),
            TIMER => {
                // How many ticks passed does not matter.
                let _ticks = self.host.timer.wait();
                if !self.paused {
                    active.on_tick(watch);
                }
            }
            CLOCK => active.tell_time(self.host.clock.next()),
            id => active.on_socket(id, events, watch),
        }
        self.run(watch);
    }

    fn deactivate(&mut self, watch: &mut dyn Watch) {
        if let Some(mut active) = self.active.take() {
            active.close_all(watch);
            self.host.unwatch(watch);
            self.host.set_timer(false);
            self.host.clock.run(false);
        }
        self.failure.clear();
    }

    fn on_pause(&mut self, paused: bool, watch: &mut dyn Watch) {
        self.paused = paused;
        if paused {
            self.host.clock.run(false);
        } else if let Some(active) = &mut self.active {
            // The guest may only now read a time that it was told before the pause.
            active.tell_time(self.host.clock.next());
        }
        self.run(watch);
    }

    fn restore(&mut self, _from: &mut StateReader<'_>) -> Result<(), Invalid> {
        self.restored = true;
        Ok(())
    }

    fn save_optional(&self, to: &mut StateWriter) {
        if self.host.reserves {
            to.bool(true);
        }
    }

    fn restore_optional(&mut self, from: &mut StateReader<'_>) -> Result<(), Invalid> {
        self.host.reserves = from.bool("reserved ports")?;
        Ok(())
    }

    fn save_connections(&self, to: &mut StateWriter) {
        if let Some(active) = self.active.as_ref().filter(|active| active.knows_all_streams()) {
            to.u64(self.host.cid);
            active.save_connections(to);
        }
    }

    fn restore_connections(&mut self, from: &mut StateReader<'_>) -> Result<(), Invalid> {
        // The guest reads its context id again only after a transport reset.
        self.host.cid = from.u64("context id")?;
        self.config.set(self.host.cid.to_le_bytes().into());
        self.connections = Some(connections::restore(from, &self.host)?);
        self.restored = false;
        Ok(())
    }

    fn reopen_files(&mut self) {
        self.host.output.iter().for_each(|output| ignore_poison(output.lock()).reopen());
    }

    fn failure(&self) -> Option<String> {
        self.failure.reason()
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let c = &self.host.counts;
        let streams = self.active.as_ref().map_or(0, |active| active.streams.len() as u64);
        let all = self.active.iter().flat_map(|active| active.streams.values());
        let clients = all.filter(|stream| stream.socket().is_some()).count() as u64;
        let unrecorded =
            self.host.output.as_ref().map_or(0, |output| ignore_poison(output.lock()).failures());
        vec![
            ("from_guest_packets", c.from_guest),
            ("from_guest_bytes", c.from_guest_bytes),
            ("to_guest_packets", c.to_guest),
            ("to_guest_bytes", c.to_guest_bytes),
            ("streams", streams),
            ("clients", clients),
            ("streams_opened", c.opened),
            ("resets_sent", c.resets),
            ("malformed", c.malformed),
            ("output_failures", unrecorded),
            ("failures", self.failure.count()),
        ]
    }
}
