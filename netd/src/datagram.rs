//! Reads the kernel's datagrams from a netlink socket.

use std::io;

use nix::libc::MSG_DONTWAIT;
use rtnetlink::sys::Socket;

/// Largest datagram of the kernel in bytes.
const BYTES_MAX: usize = 64 << 10;

/// Room for one datagram.
pub struct Buffer(Vec<u8>);

impl Default for Buffer {
    fn default() -> Self {
        Self(vec![0; BYTES_MAX])
    }
}

impl Buffer {
    /// The next datagram. Fails with [`io::ErrorKind::WouldBlock`] if there is none.
    pub fn receive(&mut self, socket: &Socket) -> io::Result<&[u8]> {
        let length = socket.recv(&mut self.0, MSG_DONTWAIT)?;
        Ok(self.0.get(..length).unwrap_or_default())
    }
}
