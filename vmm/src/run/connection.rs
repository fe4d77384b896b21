//! A connection to the control socket of a running VMM.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use blixard_vmm::fd_passing;
use blixard_vmm_api::control::{FromVmm, MESSAGE_BYTES_MAX, Reply, Request};

use crate::open;

/// Longest wait for a reply.
const PATIENCE: Duration = Duration::from_secs(600);

/// A connection to a control socket.
pub struct Client(OwnedFd);

impl Client {
    /// Connects to the socket at `path`.
    ///
    /// # Errors
    /// The path is too long, or nothing listens there.
    pub fn connect(path: &str) -> io::Result<Self> {
        let (socket, address, size) = open::socket(path, libc::SOCK_SEQPACKET)?;
        // SAFETY: the pointer is to an address of that size.
        match unsafe { libc::connect(socket.as_raw_fd(), (&raw const address).cast(), size) } {
            0 => Ok(Self(socket)),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Sends a request together with descriptors.
    ///
    /// # Errors
    /// The VM is gone.
    pub fn send(&self, request: &Request, beside: &[RawFd]) -> io::Result<()> {
        let bytes = serde_json::to_vec(request).map_err(io::Error::other)?;
        fd_passing::send(&self.0, &bytes, beside)
    }

    /// Sends a request together with descriptors, and waits for the reply.
    ///
    /// # Errors
    /// The VM is gone or does not reply.
    pub fn ask(&self, request: &Request, beside: &[RawFd]) -> io::Result<(Reply, Vec<OwnedFd>)> {
        self.send(request, beside)?;
        let end = Instant::now() + PATIENCE;
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        loop {
            let left = end.saturating_duration_since(Instant::now()).as_millis();
            let mut ready = libc::pollfd { fd: self.0.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            // SAFETY: the pointer is to one entry.
            let count = unsafe { libc::poll(&raw mut ready, 1, i32::try_from(left).unwrap_or(i32::MAX)) };
            if count == 0 {
                return Err(io::ErrorKind::TimedOut.into());
            }
            let Some(received) = fd_passing::receive(&self.0, &mut buffer)? else { continue };
            let text = buffer.get(..received.length).filter(|text| !text.is_empty());
            let text = text.ok_or(io::ErrorKind::ConnectionReset)?;
            if let FromVmm::Reply(reply) = serde_json::from_slice(text).map_err(io::Error::other)? {
                return Ok((reply, received.descriptors));
            }
        }
    }
}
