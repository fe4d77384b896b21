//! Headers of vsock packets (virtio 1.3 section 5.10.6).

use crate::virtio::chain::{ChainError, Reader};

/// Bytes of a header.
pub const HEADER: usize = 44;
/// The same in the type of used lengths.
pub const HEADER_LENGTH: u32 = 44;
/// Context id of the host (virtio 1.3 section 5.10.4).
pub const HOST_CID: u64 = 2;
/// The only type of socket that is supported.
pub const TYPE_STREAM: u16 = 1;
/// Flag of `SHUTDOWN`: the sender receives no more.
pub const SHUTDOWN_RECEIVE: u32 = 1;
/// Flag of `SHUTDOWN`: the sender sends no more.
pub const SHUTDOWN_SEND: u32 = 2;

/// The operation of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Open a stream.
    Request,
    /// A stream is open.
    Response,
    /// The stream does not exist, or no longer.
    Reset,
    /// The sender stops sending or receiving, as the flags say.
    Shutdown,
    /// Bytes of the stream.
    Data,
    /// Only reports the credit of the sender.
    CreditUpdate,
    /// Asks for the credit of the receiver.
    CreditRequest,
    /// A number without a meaning.
    Unknown(u16),
}

impl Operation {
    fn from_number(number: u16) -> Self {
        match number {
            1 => Self::Request,
            2 => Self::Response,
            3 => Self::Reset,
            4 => Self::Shutdown,
            5 => Self::Data,
            6 => Self::CreditUpdate,
            7 => Self::CreditRequest,
            other => Self::Unknown(other),
        }
    }

    fn number(self) -> u16 {
        match self {
            Self::Request => 1,
            Self::Response => 2,
            Self::Reset => 3,
            Self::Shutdown => 4,
            Self::Data => 5,
            Self::CreditUpdate => 6,
            Self::CreditRequest => 7,
            Self::Unknown(other) => other,
        }
    }
}

/// A header, copied from the guest once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Context id of the sender.
    pub source_cid: u64,
    /// Context id of the receiver.
    pub destination_cid: u64,
    /// Port of the sender.
    pub source_port: u32,
    /// Port of the receiver.
    pub destination_port: u32,
    /// Bytes of payload.
    pub length: u32,
    /// Type of socket.
    pub kind: u16,
    /// Its operation.
    pub operation: Operation,
    /// Flags of the operation.
    pub flags: u32,
    /// Size of the sender's buffer for this stream in bytes.
    pub buffer_size: u32,
    /// Bytes that the sender has taken out of that buffer so far, modulo 2^32.
    pub forwarded: u32,
}

impl Header {
    /// Reads a header.
    ///
    /// # Errors
    /// The chain is too short.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, ChainError> {
        // Copy first, then parse, because the guest may write meanwhile.
        let bytes: [u8; HEADER] = reader.read_array()?;
        let mut rest = bytes.as_slice();
        Ok(Self {
            source_cid: u64::from_le_bytes(take(&mut rest)),
            destination_cid: u64::from_le_bytes(take(&mut rest)),
            source_port: u32::from_le_bytes(take(&mut rest)),
            destination_port: u32::from_le_bytes(take(&mut rest)),
            length: u32::from_le_bytes(take(&mut rest)),
            kind: u16::from_le_bytes(take(&mut rest)),
            operation: Operation::from_number(u16::from_le_bytes(take(&mut rest))),
            flags: u32::from_le_bytes(take(&mut rest)),
            buffer_size: u32::from_le_bytes(take(&mut rest)),
            forwarded: u32::from_le_bytes(take(&mut rest)),
        })
    }

    /// The header as bytes.
    pub fn to_bytes(self) -> Vec<u8> {
        [
            self.source_cid.to_le_bytes().as_slice(),
            &self.destination_cid.to_le_bytes(),
            &self.source_port.to_le_bytes(),
            &self.destination_port.to_le_bytes(),
            &self.length.to_le_bytes(),
            &self.kind.to_le_bytes(),
            &self.operation.number().to_le_bytes(),
            &self.flags.to_le_bytes(),
            &self.buffer_size.to_le_bytes(),
            &self.forwarded.to_le_bytes(),
        ]
        .concat()
    }

    /// The reset of the stream between these ports of host and guest.
    pub fn reset((source_port, destination_port): (u32, u32), guest_cid: u64) -> Self {
        Self {
            source_cid: HOST_CID,
            destination_cid: guest_cid,
            source_port,
            destination_port,
            length: 0,
            kind: TYPE_STREAM,
            operation: Operation::Reset,
            flags: 0,
            buffer_size: 0,
            forwarded: 0,
        }
    }

    /// The reset that answers a packet for which there is no stream.
    pub fn reset_for(&self) -> Self {
        Self {
            source_cid: self.destination_cid,
            destination_cid: self.source_cid,
            source_port: self.destination_port,
            destination_port: self.source_port,
            length: 0,
            kind: self.kind,
            operation: Operation::Reset,
            flags: 0,
            buffer_size: 0,
            forwarded: 0,
        }
    }
}

/// Takes `N` bytes from the front, or zeroes if there are too few.
fn take<const N: usize>(rest: &mut &[u8]) -> [u8; N] {
    match rest.split_first_chunk() {
        Some((front, behind)) => {
            *rest = behind;
            *front
        }
        None => [0; N],
    }
}
