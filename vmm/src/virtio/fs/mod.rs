//! File system device (virtio 1.3 section 5.11), whose queues a daemon such as virtiofsd serves.
//!
//! The daemon maps guest memory and gets the transport's ioeventfds and irqfds, so no request passes through
//! this process. A pause does not stop the daemon: it finishes the requests that it has, and gets no new
//! ones. Waiting for it would let one slow `fsync` hold up the snapshot of a disk.

mod daemon;
mod saving;
#[cfg(test)]
mod test;

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use blixard_vmm_api::config::TAG_MAX;
use vmm_sys_util::epoll::EventSet;
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};
use vmm_sys_util::timerfd::TimerFd;

use super::device::{Activation, ConfigSpace, Device, DeviceInfo, DeviceKind, GuestMemory, Interrupt, Watch};
use super::queue::Queue;
use daemon::Daemon;
pub use daemon::DaemonError;

/// How long the daemon may take to reply. It is also the time between two probes.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// The high-priority queue and one request queue, as virtiofsd has them. Linux limits the pages of a request
/// to the size of the queue, so a small one would split reads and writes of 1 MiB.
const QUEUE_SIZES: [u16; 2] = [1024; 2];
/// Tokens. The call event of a queue has the index of the queue.
const HANG_UP: u64 = 1 << 16;
const TIMER: u64 = HANG_UP + 1;

/// Ends the VM, which cannot continue without the open files that the daemon had.
pub type OnFailure = Box<dyn FnOnce(DaemonError) + Send>;

/// A queue of the driver, with its events.
struct Started {
    queue: Queue,
    memory: GuestMemory,
    kick: RawFd,
    call: RawFd,
    /// A queue without an irqfd has an event that this thread passes on.
    relay: Option<EventFd>,
    /// The daemon has given the queue back, until the VM resumes.
    is_stopped: bool,
}

/// The device.
pub struct FileSystem {
    config: ConfigSpace,
    daemon: Daemon,
    timer: TimerFd,
    patience: Duration,
    /// Present while the device is active.
    interrupt: Option<Arc<dyn Interrupt>>,
    started: Vec<Started>,
    /// The daemon has written its state, and the VM has not run since.
    is_saved: bool,
    /// Absent after a failure.
    on_failure: Option<OnFailure>,
}

impl FileSystem {
    /// Creates the device for a `socket` that is connected to the daemon.
    ///
    /// # Errors
    /// The daemon has ended, or there is no timer.
    pub fn new(
        tag: &str,
        socket: OwnedFd,
        patience: Duration,
        on_failure: OnFailure,
    ) -> Result<Self, DaemonError> {
        let mut config = tag.as_bytes().to_vec();
        config.resize(TAG_MAX, 0);
        let request_queues = 1u32;
        config.extend(request_queues.to_le_bytes());
        Ok(Self {
            config: ConfigSpace::new(config),
            daemon: Daemon::new(socket, patience)?,
            timer: TimerFd::new().map_err(io::Error::from)?,
            patience,
            interrupt: None,
            started: vec![],
            is_saved: false,
            on_failure: Some(on_failure),
        })
    }

    /// Runs `act` unless the daemon has failed before.
    fn attempt<T>(&mut self, act: impl FnOnce(&mut Self) -> Result<T, DaemonError>) -> Option<T> {
        self.on_failure.as_ref()?;
        act(self).map_err(|error| self.on_failure.take().map(|on_failure| on_failure(error))).ok()
    }

    fn start(&mut self, activation: Activation, watch: &mut dyn Watch) -> Result<(), DaemonError> {
        let Activation { memory, features, queues, interrupt } = activation;
        self.interrupt = Some(interrupt.clone());
        watch.add(self.daemon.fd().as_raw_fd(), EventSet::READ_HANG_UP.bits(), HANG_UP)?;
        watch.add(self.timer.as_raw_fd(), EventSet::IN.bits(), TIMER)?;
        self.daemon.prepare(features, &memory)?;
        for queue in queues.into_iter().filter(Queue::is_enabled) {
            let index = queue.index();
            let kick = interrupt.kick_fd(index).ok_or(io::Error::from(io::ErrorKind::OutOfMemory))?;
            watch.remove(kick);
            let (call, relay) = match interrupt.call_fd(index) {
                Some(irqfd) => (irqfd, None),
                None => {
                    let event = EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC)?;
                    // Edge-triggered, so the count need not be read.
                    let events = EventSet::IN | EventSet::EDGE_TRIGGERED;
                    watch.add(event.as_raw_fd(), events.bits(), index.into())?;
                    (event.as_raw_fd(), Some(event))
                }
            };
            let started = self.daemon.start(&queue, kick, call);
            self.started.push(Started {
                queue,
                memory: memory.clone(),
                kick,
                call,
                relay,
                is_stopped: false,
            });
            started?;
        }
        self.probe()
    }

    fn probe(&mut self) -> Result<(), DaemonError> {
        self.daemon.probe()?;
        Ok(self.timer.reset(self.patience, None).map_err(io::Error::from)?)
    }
}

impl Device for FileSystem {
    fn info(&self) -> DeviceInfo<'_> {
        DeviceInfo {
            kind: DeviceKind::FileSystem,
            features: 0,
            queue_sizes: &QUEUE_SIZES,
            config: &self.config,
        }
    }

    fn activate(&mut self, activation: Activation, watch: &mut dyn Watch) {
        self.attempt(|device| device.start(activation, watch));
    }

    fn on_kick(&mut self, _index: u16, _watch: &mut dyn Watch) {}

    fn on_event(&mut self, token: u64, _events: u32, _watch: &mut dyn Watch) {
        match (u16::try_from(token), &self.interrupt) {
            (Ok(queue), Some(interrupt)) => interrupt.used(queue),
            _ if token == TIMER => _ = self.attempt(Self::probe),
            _ => _ = self.attempt::<()>(|_| Err(DaemonError::Ended)),
        }
    }

    fn on_pause(&mut self, paused: bool, _watch: &mut dyn Watch) {
        if !paused {
            self.attempt(Self::restart_queues);
        }
    }

    fn deactivate(&mut self, watch: &mut dyn Watch) {
        if self.interrupt.take().is_some() {
            watch.remove(self.daemon.fd().as_raw_fd());
            watch.remove(self.timer.as_raw_fd());
        }
        for Started { queue, relay, .. } in std::mem::take(&mut self.started) {
            relay.iter().for_each(|event| watch.remove(event.as_raw_fd()));
            self.attempt(|device| device.daemon.stop(queue.index()));
        }
    }
}
