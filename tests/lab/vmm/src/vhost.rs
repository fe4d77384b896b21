//! Serves one device to QEMU over vhost-user (QEMU's docs/interop/vhost-user.rst). The device reads the
//! guest's queues itself. This module passes on their setup, kicks and interrupts.
//!
//! QEMU stops the queues when the guest resets the device, and also when the VM is paused. In a pause the
//! device stays active, so that its connections and waiting requests survive.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use blixard_vmm::emulated::Signal;
use blixard_vmm::{DeviceKind, fd_passing};
use nix::poll::PollTimeout;

use crate::driver::{Driver, Rings};
use crate::interrupts::Interrupts;
use crate::sys;

const GET_FEATURES: u32 = 1;
const SET_FEATURES: u32 = 2;
const SET_OWNER: u32 = 3;
const SET_MEM_TABLE: u32 = 5;
const SET_VRING_NUM: u32 = 8;
const SET_VRING_ADDR: u32 = 9;
const SET_VRING_BASE: u32 = 10;
const GET_VRING_BASE: u32 = 11;
const SET_VRING_KICK: u32 = 12;
const SET_VRING_CALL: u32 = 13;
const SET_VRING_ERR: u32 = 14;
const GET_PROTOCOL_FEATURES: u32 = 15;
const SET_PROTOCOL_FEATURES: u32 = 16;
const GET_QUEUE_NUM: u32 = 17;
const SET_VRING_ENABLE: u32 = 18;
const SET_BACKEND_REQ_FD: u32 = 21;
const GET_CONFIG: u32 = 24;
const BACKEND_CONFIG_CHANGE_MSG: u32 = 2;

const VERSION: u32 = 1;
const REPLY: u32 = 1 << 2;
const F_PROTOCOL_FEATURES: u64 = 1 << 30;
/// MQ, BACKEND_REQ and CONFIG.
const PROTOCOL_FEATURES: u64 = 1 | 1 << 5 | 1 << 9;

/// The queue of a vsock device for packets from the guest.
const VSOCK_FROM_GUEST: usize = 1;
/// How long the vsock device may take to read the last packets of a guest.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(20);

/// What the devices of a VM share.
pub struct Shared {
    pub memory: Arc<File>,
    pub interrupts: Arc<Interrupts>,
    /// The VMM has paused QEMU or is about to. Its I/O thread may be waiting for QEMU.
    pub is_paused: AtomicBool,
}

/// A part of guest memory.
struct Region {
    in_guest: u64,
    size: u64,
    in_qemu: u64,
    in_file: u64,
}

#[derive(Default)]
struct Queue {
    size: u16,
    rings: Rings,
    /// Where the indices of the available ring and the used ring are in the memory file.
    indices: [u64; 2],
    kick: Option<File>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The guest has not started the device, or has reset it.
    Off,
    /// The guest has started the device, whose last reset may not be complete yet.
    Starting,
    Running,
    Paused,
}

/// The back end of one device.
pub struct Backend {
    driver: Driver,
    shared: Arc<Shared>,
    phase: Phase,
    features: u64,
    regions: Vec<Region>,
    queues: Vec<Queue>,
    to_qemu: Option<UnixStream>,
    /// The size of a disk in sectors, as QEMU gets it.
    sectors: Option<u64>,
}

impl Backend {
    pub fn new(driver: Driver, shared: Arc<Shared>) -> Self {
        let is_restored = !driver.is_idle();
        // A restored guest may remember another size. QEMU notifies it only of a change that QEMU has seen,
        // so it first gets a wrong size.
        let sectors = sectors(&driver).map(|sectors| sectors + u64::from(is_restored));
        let phase = if is_restored { Phase::Paused } else { Phase::Off };
        let queues = (0..driver.queues).map(|_| Queue::default()).collect();
        Self { driver, shared, phase, features: 0, regions: vec![], queues, to_qemu: None, sectors }
    }

    /// Serves the device until QEMU has ended.
    pub fn serve(mut self, socket: &UnixStream) -> Result<()> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        let Err(error) = self.run(socket);
        match error.downcast_ref().map(io::Error::kind) {
            Some(BrokenPipe | ConnectionReset | UnexpectedEof) => Ok(()),
            _ => Err(error),
        }
    }

    fn run(&mut self, socket: &UnixStream) -> Result<std::convert::Infallible> {
        let changed = self.shared.interrupts.listen(self.driver.address, self.driver.queues.into())?;
        loop {
            let kicks =
                || (0..).zip(&self.queues).filter_map(|(index, queue)| Some((index, queue.kick.as_ref()?)));
            let mut watched = vec![socket.as_fd(), changed.as_fd()];
            watched.extend(kicks().map(|(_, kick)| kick.as_fd()));
            let limit =
                if self.phase == Phase::Starting { PollTimeout::from(1u8) } else { PollTimeout::NONE };
            let ready = sys::wait(&watched, limit)?;
            let [has_request, has_changed, kicked @ ..] = ready.as_slice() else { continue };
            for ((index, mut kick), _) in kicks().zip(kicked).filter(|(_, kicked)| **kicked) {
                // This fails if QEMU has taken the count, which it does when it stops the queue.
                let _ = kick.read_exact(&mut [0; 8]);
                self.driver.kick(index);
            }
            if *has_changed {
                changed.read()?;
                self.announce_size()?;
            }
            if *has_request {
                self.exchange(socket)?;
            }
            if self.phase == Phase::Starting && self.driver.is_idle() {
                self.driver.start(self.features, self.queues.iter().map(|queue| (queue.size, queue.rings)));
                self.proceed()?;
            }
        }
    }

    /// Reads one request, and replies if it needs a reply.
    fn exchange(&mut self, mut socket: &UnixStream) -> Result<()> {
        let mut header = [0; 12];
        let Some(mut first) = fd_passing::receive(&socket.try_clone()?.into(), &mut header)? else {
            return Ok(());
        };
        socket.read_exact(header.get_mut(first.length..).unwrap_or_default())?;
        let request = u32::from_le_bytes(field(&header, 0)?);
        let mut body = vec![0; u16::try_from(u32::from_le_bytes(field(&header, 8)?))?.into()];
        socket.read_exact(&mut body)?;
        match self.answer(request, &body)? {
            Some(reply) => send(socket, request, REPLY, &reply),
            None => self.apply(request, &body, first.descriptors.pop()),
        }
    }

    fn answer(&mut self, request: u32, body: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(Some(match request {
            GET_FEATURES => (self.driver.features | F_PROTOCOL_FEATURES).to_le_bytes().into(),
            GET_PROTOCOL_FEATURES => PROTOCOL_FEATURES.to_le_bytes().into(),
            GET_QUEUE_NUM => u64::from(self.driver.queues).to_le_bytes().into(),
            GET_CONFIG => {
                let first = self.sectors.map_or_else(|| self.driver.config(), u64::to_le_bytes);
                let rest = self.driver.config::<256>().into_iter().skip(first.len());
                field::<12>(body, 0)?.into_iter().chain(first).chain(rest).take(body.len()).collect()
            }
            GET_VRING_BASE => {
                self.stop();
                let queue = self.queue(body)?;
                queue.kick = None;
                // The device keeps its own position. QEMU only checks this one when it loads a snapshot, and
                // accepts the guest's index however far the device gets until then.
                let [available, _] = queue.indices;
                [field(body, 0)?, u32::from(self.index_at(available)?).to_le_bytes()].concat()
            }
            _ => return Ok(None),
        }))
    }

    fn apply(&mut self, request: u32, body: &[u8], descriptor: Option<OwnedFd>) -> Result<()> {
        let long = |at| field(body, at).map(u64::from_le_bytes);
        let short = |at| field(body, at).map(u16::from_le_bytes);
        match request {
            SET_FEATURES => self.features = long(0)?,
            SET_BACKEND_REQ_FD => self.to_qemu = descriptor.map(Into::into),
            SET_MEM_TABLE => {
                self.regions.clear();
                for at in (8..).step_by(32).take(short(0)?.into()) {
                    let (in_qemu, in_file) = (long(at + 16)?, long(at + 24)?);
                    self.regions.push(Region { in_guest: long(at)?, size: long(at + 8)?, in_qemu, in_file });
                }
            }
            SET_VRING_NUM if short(4)? > self.driver.queue_size => bail!("QEMU has made a queue too large"),
            SET_VRING_NUM => self.queue(body)?.size = short(4)?,
            SET_VRING_ADDR => {
                let (descriptors, _) = self.locate(long(8)?)?;
                let (used, used_in_file) = self.locate(long(16)?)?;
                let (available, available_in_file) = self.locate(long(24)?)?;
                let queue = self.queue(body)?;
                queue.rings = [descriptors, available, used];
                queue.indices = [available_in_file + 2, used_in_file + 2];
            }
            SET_VRING_KICK => self.queue(body)?.kick = descriptor.map(Into::into),
            SET_VRING_CALL => {
                if let Some(event) = descriptor {
                    self.shared.interrupts.connect(self.driver.address, short(0)?.into(), event);
                }
            }
            // QEMU enables the queues in their order, after it has set up all of them.
            SET_VRING_ENABLE if (short(0)?, short(4)?) == (self.driver.queues - 1, 1) => self.start()?,
            SET_VRING_ENABLE | SET_OWNER | SET_PROTOCOL_FEATURES | SET_VRING_BASE | SET_VRING_ERR => {}
            _ => bail!("QEMU sent the unknown vhost-user request {request}"),
        }
        Ok(())
    }

    /// The queue that a request names.
    fn queue(&mut self, body: &[u8]) -> Result<&mut Queue> {
        let [index] = field(body, 0)?;
        self.queues.get_mut(usize::from(index)).context("QEMU named an unknown queue")
    }

    /// Translates an address of QEMU's process to the guest's address and the offset in the memory file.
    fn locate(&self, address: u64) -> Result<(u64, u64)> {
        let locate = |region: &Region| {
            let offset = address.checked_sub(region.in_qemu).filter(|offset| *offset < region.size)?;
            Some((region.in_guest + offset, region.in_file + offset))
        };
        self.regions.iter().find_map(locate).context("a queue is outside of guest memory")
    }

    fn index_at(&self, offset: u64) -> io::Result<u16> {
        let mut bytes = [0; 2];
        self.shared.memory.read_exact_at(&mut bytes, offset)?;
        Ok(u16::from_le_bytes(bytes))
    }

    fn start(&mut self) -> Result<()> {
        // A reset just before a pause looks like a part of it, but the guest then starts with new queues.
        let are_same = self.queues.iter().map(|queue| queue.rings).eq(self.driver.rings());
        if self.phase == Phase::Paused && are_same {
            return self.proceed();
        }
        self.driver.reset();
        self.phase = Phase::Starting;
        Ok(())
    }

    /// Repeats the notifications that may have been lost while the queues were stopped.
    fn proceed(&mut self) -> Result<()> {
        self.phase = Phase::Running;
        for queue in 0..self.driver.queues {
            self.driver.kick(queue);
            self.shared.interrupts.signal(self.driver.address, queue.into());
        }
        self.announce_size()
    }

    fn stop(&mut self) {
        match self.phase {
            Phase::Running if self.is_paused() => self.phase = Phase::Paused,
            Phase::Running => {
                self.drain();
                self.driver.reset();
                // The guest frees the queues as soon as QEMU has the reply.
                self.wait_until(|| self.driver.is_idle());
                self.phase = Phase::Off;
            }
            Phase::Starting => self.phase = Phase::Off,
            Phase::Off | Phase::Paused => {}
        }
    }

    /// Waits until a vsock device has read all packets. Init powers off right after its last report.
    fn drain(&self) {
        let queue = self.queues.get(VSOCK_FROM_GUEST).filter(|_| self.driver.kind == DeviceKind::Vsock);
        let Some(&Queue { indices: [available, used], .. }) = queue else { return };
        let end = Instant::now() + DRAIN_TIME_MAX;
        self.wait_until(|| self.index_at(available).ok() == self.index_at(used).ok() || Instant::now() > end);
    }

    /// Waits for work of the I/O thread, unless that thread may be waiting for QEMU.
    fn wait_until(&self, is_done: impl Fn() -> bool) {
        while !is_done() && !self.is_paused() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn is_paused(&self) -> bool {
        self.shared.is_paused.load(Ordering::SeqCst)
    }

    /// Tells QEMU if a disk has a new size. QEMU ignores that while the queues are stopped.
    fn announce_size(&mut self) -> Result<()> {
        let sectors = sectors(&self.driver);
        if self.phase != Phase::Running || sectors == self.sectors {
            return Ok(());
        }
        self.sectors = sectors;
        send(self.to_qemu.as_ref().context("QEMU takes no requests")?, BACKEND_CONFIG_CHANGE_MSG, 0, &[])
    }
}

fn sectors(driver: &Driver) -> Option<u64> {
    (driver.kind == DeviceKind::Block).then(|| u64::from_le_bytes(driver.config()))
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Result<[u8; N]> {
    bytes.get(at..).and_then(<[u8]>::first_chunk).copied().context("a vhost-user request is too short")
}

fn send(mut socket: &UnixStream, request: u32, flags: u32, body: &[u8]) -> Result<()> {
    let header = [request, VERSION | flags, body.len().try_into()?].map(u32::to_le_bytes);
    Ok(socket.write_all(&[header.as_flattened(), body].concat())?)
}
