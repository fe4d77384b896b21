//! A blocking netlink socket. It passes replies on one by one, because a host may have a million routes.

use std::io;

use rtnetlink::sys::{Socket, SocketAddr};

use crate::datagram::Buffer;
use crate::message::{self, END, HEADER, Message};

/// NETLINK_ROUTE.
pub const ROUTE: i32 = 0;
/// NETLINK_GENERIC.
pub const GENERIC: i32 = 16;
/// NLM_F_CREATE and NLM_F_REPLACE.
pub const REPLACE: u16 = 0x500;
/// NLM_F_CREATE and NLM_F_EXCL. The kernel would add a second rule instead of replacing the first.
pub const CREATE: u16 = 0x600;
/// NLM_F_REQUEST and NLM_F_ACK. The kernel ignores the second one when it sends a list.
const REQUEST: u16 = 1 | 4;

/// A connection to the kernel.
pub struct Netlink {
    socket: Socket,
    buffer: Buffer,
}

impl Netlink {
    /// Connects, in the network namespace of the calling thread.
    pub fn connect(protocol: i32) -> io::Result<Self> {
        let socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Self { socket, buffer: Buffer::default() })
    }

    /// Sends a request, and calls `each` with every message of the reply.
    pub fn ask(
        &mut self,
        kind: u16,
        flags: u16,
        content: &[u8],
        mut each: impl FnMut(Message<'_>),
    ) -> io::Result<()> {
        let length = u32::try_from(HEADER + content.len()).map_err(io::Error::other)?.to_ne_bytes();
        let flags = (REQUEST | flags).to_ne_bytes();
        self.socket.send(&[&length[..], &kind.to_ne_bytes(), &flags, &[0; 8], content].concat(), 0)?;
        loop {
            // The kernel has written each datagram during the previous call, so there is nothing to wait for.
            for message in message::messages(self.buffer.receive(&self.socket)?) {
                if END.contains(&message.kind) {
                    return message::error_of(message);
                }
                each(message);
            }
        }
    }
}
