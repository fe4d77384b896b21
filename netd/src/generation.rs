//! The generation of the kernel's packet filter: a number that grows by one with every change, no matter who
//! makes it (NFT_MSG_GETGEN in linux/netfilter/nf_tables.h). Reading it takes microseconds; reading the
//! filter takes much longer.

use std::cell::Cell;
use std::io;

use rtnetlink::sys::{Socket, SocketAddr};

use crate::datagram::Buffer;
use crate::message::{self, FAMILY_HEADER, Message};

/// NETLINK_NETFILTER.
pub const PROTOCOL: i32 = 12;
/// Subsystem nf_tables in the high byte, the message in the low one.
const GET: u16 = 10 << 8 | 16;
/// The message with a new or requested generation.
pub const NEW: u16 = 10 << 8 | 15;
/// NFTA_GEN_ID, a number of 4 bytes in network order.
const GENERATION: u16 = 1;
/// Where the sequence number is in `struct nlmsghdr`.
const SEQUENCE: usize = 8;

/// A connection to the kernel's packet filter.
#[derive(Debug)]
pub struct Generations {
    socket: Socket,
    /// Sequence number of the last request. The kernel repeats it in the reply.
    sequence: Cell<u32>,
}

impl Generations {
    /// Connects, in the network namespace of the calling thread.
    ///
    /// # Errors
    /// The system's error.
    pub fn connect() -> io::Result<Self> {
        Ok(Self { socket: connect()?, sequence: Cell::new(0) })
    }

    /// The current generation. `None` if the kernel does not report it: then the filter may have changed.
    pub fn now(&self) -> Option<u32> {
        let sequence = self.sequence.get().wrapping_add(1);
        self.sequence.set(sequence);
        self.socket.send(&message::request(GET, 0, sequence, 0, &[]), 0).ok()?;
        // The kernel replies while it handles the request, so there is nothing to wait for.
        let mut buffer = Buffer::default();
        let replies = std::iter::from_fn(|| buffer.receive(&self.socket).ok().map(<[u8]>::to_vec));
        read(&reply_to(sequence, replies)?)
    }
}

/// Opens a socket for requests to the packet filter and to the table of connections.
///
/// # Errors
/// The system's error.
pub fn connect() -> io::Result<Socket> {
    let socket = Socket::new(PROTOCOL)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Finds the reply to a request. Replies to earlier requests, which failed, may precede it.
fn reply_to(sequence: u32, mut replies: impl Iterator<Item = Vec<u8>>) -> Option<Vec<u8>> {
    replies.find(|reply| reply.get(SEQUENCE..SEQUENCE + 4) == Some(&sequence.to_ne_bytes()))
}

/// Finds the generation in a reply.
fn read(answer: &[u8]) -> Option<u32> {
    of(message::messages(answer).next()?)
}

/// The generation after one more transaction. The kernel skips zero.
pub fn next(generation: u32) -> u32 {
    generation.checked_add(1).unwrap_or(1)
}

/// The generation that a message announces.
pub fn of(message: Message<'_>) -> Option<u32> {
    (message.kind == NEW).then_some(())?;
    let value = message::attribute(message.content.get(FAMILY_HEADER..)?, GENERATION)?;
    Some(u32::from_be_bytes(*value.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::message::HEADER;

    #[test]
    fn the_generation_is_found_behind_other_attributes() {
        let mut answer = vec![36, 0, 0, 0];
        answer.extend(NEW.to_ne_bytes());
        answer.extend([0; 14]);
        answer.extend([5, 0, 3, 0, b'x', 0, 0, 0]);
        answer.extend([8, 0, 1, 0, 0, 0, 1, 2]);
        assert_eq!(read(&answer), Some(0x102));
    }

    #[test]
    fn a_late_reply_is_not_mistaken_for_that_to_the_next_request() {
        let reply = |sequence: u32| {
            let mut reply = vec![0; HEADER + FAMILY_HEADER];
            reply[SEQUENCE..SEQUENCE + 4].copy_from_slice(&sequence.to_ne_bytes());
            reply
        };
        assert_eq!(reply_to(8, [reply(7), reply(8)].into_iter()), Some(reply(8)));
        assert_eq!(reply_to(8, [vec![], reply(7)].into_iter()), None);
    }

    proptest! {
        #[test]
        fn arbitrary_answers_never_panic(answer in proptest::collection::vec(any::<u8>(), 0..64)) {
            let mut shaped = answer.clone();
            if let Some(kind) = shaped.get_mut(4..6) {
                kind.copy_from_slice(&NEW.to_ne_bytes());
            }
            read(&answer);
            read(&shaped);
        }
    }
}
