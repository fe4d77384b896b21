//! Live migration: the stream that carries a VM, its sender and its receiver. `README.md` has design and
//! format. `worker/migrate.rs` handles the requests.

use std::io;

pub mod digest;
pub mod frame;
pub mod header;
pub mod pages;
pub mod receiver;
mod recent;
pub mod sender;
#[cfg(test)]
mod test;
pub mod throttle;

/// Version of the stream. A receiver refuses any other. Agents also store suspended VMs as streams, so a
/// release must read the versions of earlier releases.
pub const VERSION: u32 = 2;

/// Why a stream is refused.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The socket has failed.
    #[error("cannot read the migration stream")]
    Read(#[source] io::Error),
    /// The sender has given up, or the connection is lost.
    #[error("the migration stream has ended before the VM was complete")]
    Ended,
    /// The sender is an older or newer program.
    #[error("the migration stream has version {0}, but this VMM reads version {VERSION}")]
    Version(u32),
    /// The bytes are not those that a sender writes.
    #[error("the migration stream is damaged: {0}")]
    Damaged(&'static str),
    /// The received memory is not that of the sender.
    #[error("the received memory has the digest {here:016x}, but the sender's has {sent:016x}")]
    Digest {
        /// The sender's digest.
        sent: u64,
        /// The receiver's.
        here: u64,
    },
}
