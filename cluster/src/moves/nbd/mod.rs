//! The Network Block Device protocol, with the fixed newstyle handshake and simple replies.
//!
//! Both ends also work with other implementations. Between two nodes, a private option of the handshake adds
//! these rules:
//!
//! * The low half of a write's cookie is the checksum of the bytes that the client has read from its disk.
//! * The server replies to a flush when it has flushed all earlier writes, read them back and compared them.
//!   The client need not wait for the replies to those writes.
//! * The client writes no byte twice before it has the reply to a flush.
//! * Once it has all replies, the client may close the connection without a request.

mod client;
mod handshake;
mod server;
#[cfg(test)]
mod tests;

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};

pub use self::client::{Client, CopyError, Zeros};
pub use self::server::serve;

const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;

/// The types of requests.
mod command {
    pub const READ: u16 = 0;
    pub const WRITE: u16 = 1;
    pub const DISCONNECT: u16 = 2;
    pub const FLUSH: u16 = 3;
    pub const WRITE_ZEROES: u16 = 6;
    /// An extension of the protocol. The offset is the new size.
    pub const RESIZE: u16 = 8;
}

/// The flag of a request for zeros whose range must be allocated afterwards.
const NO_HOLE: u16 = 1 << 1;

/// The transmission flags of an export.
mod flag {
    pub const HAS_FLAGS: u16 = 1;
    pub const READ_ONLY: u16 = 1 << 1;
    pub const FLUSH: u16 = 1 << 2;
    pub const WRITE_ZEROES: u16 = 1 << 6;
    pub const RESIZE: u16 = 1 << 9;
}

/// The errors in replies.
mod errno {
    pub const IO: u32 = 5;
    pub const INVALID: u32 = 22;
    pub const NO_SPACE: u32 = 28;
}

/// What both ends know after the handshake.
#[derive(Debug, Clone, Copy)]
struct Export {
    size: u64,
    flags: u16,
    /// The rules between nodes hold.
    verifies: bool,
}

/// The head of a request.
#[derive(Debug, Clone, Copy)]
struct Request {
    flags: u16,
    command: u16,
    cookie: u64,
    offset: u64,
    length: u32,
}

impl Request {
    fn encode(self) -> Vec<u8> {
        let (cookie, offset) = (self.cookie.to_be_bytes(), self.offset.to_be_bytes());
        let (command, length) = (self.command.to_be_bytes(), self.length.to_be_bytes());
        let flags = self.flags.to_be_bytes();
        [REQUEST_MAGIC.to_be_bytes().as_slice(), &flags, &command, &cookie, &offset, &length].concat()
    }

    async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        if stream.read_u32().await? != REQUEST_MAGIC {
            return Err(violation("a request has the wrong magic number"));
        }
        Ok(Self {
            flags: stream.read_u16().await?,
            command: stream.read_u16().await?,
            cookie: stream.read_u64().await?,
            offset: stream.read_u64().await?,
            length: stream.read_u32().await?,
        })
    }
}

fn violation(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("NBD: {what}"))
}
