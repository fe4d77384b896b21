//! Streams that the guest opens to ports of the host. The VMM opens no path, so it creates a pair of sockets
//! and sends one of them to the process that holds the other end of the hook.
//!
//! Each message is one SEQPACKET datagram: the port in four bytes, little-endian, with one descriptor, a
//! connected stream socket. The receiver refuses a stream by closing it.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};

use blixard_util::descriptors::{self, IfFull};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use crate::virtio::socket;

/// The VMM's end of the hook.
#[derive(Debug)]
pub struct Hook(OwnedFd);

impl Hook {
    /// Uses a connected SEQPACKET socket.
    ///
    /// # Errors
    /// It cannot be made non-blocking.
    pub fn new(fd: OwnedFd) -> io::Result<Self> {
        socket::set_nonblocking(&fd)?;
        Ok(Self(fd))
    }

    /// Requests a stream to `port`. Returns our end of it, non-blocking.
    ///
    /// # Errors
    /// The hook is full of requests that were not taken, or its other end is closed.
    pub fn open(&self, port: u32) -> io::Result<OwnedFd> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (ours, theirs) = socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        descriptors::send(
            self.0.as_fd(),
            &[IoSlice::new(&port.to_le_bytes())],
            &[theirs.as_fd()],
            IfFull::Fail,
        )?;
        Ok(ours)
    }
}
