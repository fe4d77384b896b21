//! The front end's side of a vhost-user connection (QEMU's docs/interop/vhost-user.rst).
//!
//! The only optional part that is negotiated is the transfer of the daemon's state. So the daemon can send no
//! requests.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use crate::fd_passing;
use crate::virtio::device::GuestMemory;
use crate::virtio::queue::Queue;
use crate::virtio::socket;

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
const GET_PROTOCOL_FEATURES: u32 = 15;
const SET_PROTOCOL_FEATURES: u32 = 16;
const SET_VRING_ENABLE: u32 = 18;
const SET_DEVICE_STATE_FD: u32 = 42;
const CHECK_DEVICE_STATE: u32 = 43;
const PROTOCOL_F_DEVICE_STATE: u64 = 1 << 19;
/// The direction "save" and the phase "stopped".
const SAVE_STOPPED: u64 = 0;
/// The reply of a daemon that uses the descriptor which it was given.
const TAKES_DESCRIPTOR: u64 = 0x100;
/// A daemon may have to search its whole folder to save its state. It gets this many times the usual time.
const SAVE_FACTOR: u32 = 10;
/// With this feature a queue runs only after `SET_VRING_ENABLE`. Without it, virtiofsd 1.13 loops for ever if
/// the driver has kicked a queue before the daemon gets it.
const F_PROTOCOL_FEATURES: u64 = 1 << 30;
const VERSION: u32 = 1;
const REPLY: u32 = 1 << 2;
/// A wait consists of so many parts. A freeze of VMM and daemon together uses up only one.
const WAITS: u32 = 30;

/// Why the daemon cannot serve the device.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// It has closed the connection.
    #[error("its file daemon has ended")]
    Ended,
    /// It hangs.
    #[error("its file daemon has not replied for {0} s")]
    Silent(u64),
    /// It does not speak vhost-user.
    #[error("its file daemon sent an invalid reply")]
    Protocol,
    /// It lacks features that the driver was offered.
    #[error("its file daemon lacks the virtio features {0:#x}")]
    Features(u64),
    /// Guest memory has no file.
    #[error("guest memory is not shared")]
    PrivateMemory,
    /// An event or the timer cannot be set up.
    #[error("cannot set up the events of the device")]
    Event(#[from] io::Error),
}

/// A connection to a daemon.
pub struct Daemon {
    socket: OwnedFd,
    patience: Duration,
    /// The reply to the last probe has not been read yet.
    is_probed: bool,
    features: u64,
}

impl Daemon {
    /// Greets the daemon without waiting for it, so that it starts while the guest boots.
    pub fn new(socket: OwnedFd, patience: Duration) -> Result<Self, DaemonError> {
        let mut daemon = Self { socket, patience, is_probed: false, features: 0 };
        daemon.send(SET_OWNER, &[], &[])?;
        daemon.probe()?;
        Ok(daemon)
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Asks for a sign of life. Waits only if the daemon still owes the previous one.
    pub fn probe(&mut self) -> Result<(), DaemonError> {
        self.finish_probe()?;
        self.is_probed = true;
        self.send(GET_FEATURES, &[], &[])
    }

    fn finish_probe(&mut self) -> Result<(), DaemonError> {
        if std::mem::take(&mut self.is_probed) {
            self.features = self.receive(GET_FEATURES)?;
        }
        Ok(())
    }

    /// Passes the negotiated features and the files of guest memory.
    pub fn prepare(&mut self, features: u64, memory: &GuestMemory) -> Result<(), DaemonError> {
        self.finish_probe()?;
        let features = features | F_PROTOCOL_FEATURES;
        if features & !self.features != 0 {
            return Err(DaemonError::Features(features & !self.features));
        }
        self.send(SET_FEATURES, &[features], &[])?;
        let (mut table, mut files) = (vec![memory.num_regions() as u64], vec![]);
        for region in memory.iter() {
            let file = region.file_offset().ok_or(DaemonError::PrivateMemory)?;
            // The daemon uses the front end's addresses only to find the rings. Guest addresses serve as
            // well, and reveal nothing about this process.
            let start = region.start_addr().0;
            table.extend([start, region.len(), start, file.start()]);
            files.push(file.file().as_raw_fd());
        }
        self.send(SET_MEM_TABLE, &table, &files)
    }

    /// Hands over a queue. [`Queue::new`] has checked that its rings are aligned and in guest memory.
    pub fn start(&mut self, queue: &Queue, kick: RawFd, call: RawFd) -> Result<(), DaemonError> {
        let index = u64::from(queue.index());
        let [descriptors, available, used] = queue.areas().map(|(address, _)| address);
        self.send(SET_VRING_NUM, &[index | u64::from(queue.size()) << 32], &[])?;
        self.send(SET_VRING_BASE, &[index | u64::from(queue.next_available()) << 32], &[])?;
        self.send(SET_VRING_ADDR, &[index, descriptors, used, available, 0], &[])?;
        self.send(SET_VRING_CALL, &[index], &[call])?;
        self.send(SET_VRING_KICK, &[index], &[kick])?;
        self.send(SET_VRING_ENABLE, &[index | 1 << 32], &[])?;
        // The daemon drops kicks until it has enabled the queue, so it gets one more after that.
        self.probe()?;
        self.finish_probe()?;
        notify(kick);
        Ok(())
    }

    /// Takes a queue back, and waits until the daemon has stopped it. Returns the index of the next request.
    pub fn stop(&mut self, index: u16) -> Result<u16, DaemonError> {
        self.finish_probe()?;
        self.send(SET_VRING_ENABLE, &[index.into()], &[])?;
        self.send(GET_VRING_BASE, &[index.into()], &[])?;
        let [_, _, _, _, low, high, _, _] = self.receive(GET_VRING_BASE)?.to_le_bytes();
        Ok(u16::from_le_bytes([low, high]))
    }

    /// Negotiates the transfer of the daemon's state. Returns false if the daemon lacks it.
    pub fn can_save(&mut self) -> Result<bool, DaemonError> {
        self.finish_probe()?;
        self.send(GET_PROTOCOL_FEATURES, &[], &[])?;
        let offered = self.receive(GET_PROTOCOL_FEATURES)? & PROTOCOL_F_DEVICE_STATE;
        self.send(SET_PROTOCOL_FEATURES, &[offered], &[]).map(|()| offered != 0)
    }

    /// Has the daemon write its state. Its queues must be stopped. Returns whether it has succeeded.
    pub fn save(&mut self, to: RawFd) -> Result<bool, DaemonError> {
        self.finish_probe()?;
        self.send(SET_DEVICE_STATE_FD, &[SAVE_STOPPED], &[to])?;
        if self.receive(SET_DEVICE_STATE_FD)? != TAKES_DESCRIPTOR {
            return Ok(false);
        }
        self.send(CHECK_DEVICE_STATE, &[], &[])?;
        Ok(self.receive_within(CHECK_DEVICE_STATE, self.patience * SAVE_FACTOR)? == 0)
    }

    /// The socket never fills, because only a few requests lie between two replies.
    fn send(&self, request: u32, body: &[u64], descriptors: &[RawFd]) -> Result<(), DaemonError> {
        let length = u32::try_from(size_of_val(body)).unwrap_or(u32::MAX);
        let mut message = [request, VERSION, length].map(u32::to_le_bytes).concat();
        message.extend(body.iter().flat_map(|word| word.to_le_bytes()));
        fd_passing::send(&self.socket, &message, descriptors).map_err(|_| DaemonError::Ended)
    }

    fn receive(&self, request: u32) -> Result<u64, DaemonError> {
        self.receive_within(request, self.patience)
    }

    fn receive_within(&self, request: u32, patience: Duration) -> Result<u64, DaemonError> {
        let (mut reply, mut length, mut waits) = ([0; 20], 0, 0);
        while let Some(rest @ [_, ..]) = reply.get_mut(length..) {
            match socket::receive(self.socket.as_fd(), rest, false) {
                Ok(count @ 1..) => length += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if waits == WAITS {
                        return Err(DaemonError::Silent(patience.as_secs()));
                    }
                    waits += 1;
                    socket::wait_readable(self.socket.as_fd(), patience / WAITS);
                }
                Ok(_) | Err(_) => return Err(DaemonError::Ended),
            }
        }
        let header = [request, VERSION | REPLY, 8].map(u32::to_le_bytes);
        let body = reply.strip_prefix(header.as_flattened()).and_then(<[u8]>::first_chunk);
        body.map(|body| u64::from_le_bytes(*body)).ok_or(DaemonError::Protocol)
    }
}

/// Kicks a queue.
pub fn notify(kick: RawFd) {
    let count = 1u64.to_ne_bytes();
    // SAFETY: pointer and length are those of an array. The call fails only if kicks are pending.
    unsafe { libc::write(kick, count.as_ptr().cast(), count.len()) };
}
