//! Bounded SEQPACKET messages with passed descriptors between the processes of one node.
//!
//! A *message* is a JSON value of a type that both sides know, with up to [`DESCRIPTORS_MAX`] descriptors. It
//! is sent as one or more datagrams ([`mod@frame`]), and the descriptors come with the first. Every receive
//! has a byte limit and every call a deadline. A side that breaks the protocol is disconnected.
//!
//! A call is one request and one reply on a [`Connection`]. Requests on one connection get their replies in
//! order.

mod connection;
pub mod frame;
pub mod peer;

mod systemd;
mod threads;

pub use connection::{Connection, IpcError, Listener, Message};
pub use peer::Peer;
pub use systemd::{PassedError, passed_listener};
pub use threads::Threads;

/// Maximum number of descriptors in one message.
pub const DESCRIPTORS_MAX: usize = 16;
/// Largest message that any process of Blixard accepts, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
