//! The state of a stream that continues in another process.

use std::num::Wrapping;

use super::{End, Ports, State, Stream};
use crate::snapshot::codec::{Invalid, Reader, Writer};

impl Stream {
    /// Whether this is the guest link or the output stream, and no side has begun to close it.
    pub fn can_continue(&self) -> bool {
        let is_whole = self.is_open() && !self.due.reset && self.guest_sends && self.guest_receives;
        is_whole && matches!(self.end, End::Link(_) | End::Output(_))
    }

    /// Writes the end of a stream that can continue, then its credit.
    pub fn save(&self, to: &mut Writer) {
        match &self.end {
            End::Link(link) => link.save(to),
            End::Output(output) => output.save(to),
            End::Socket(_) | End::Mask(_) => {}
        }
        to.bool(self.due.response);
        for count in [self.forwarded.0, self.sent.0, self.guest_buffer_size, self.guest_forwarded.0] {
            to.u32(count);
        }
    }

    /// Reads what [`Self::save`] wrote after the `end`.
    pub(in crate::virtio::vsock) fn restore(
        from: &mut Reader<'_>,
        ports: Ports,
        guest_cid: u64,
        end: End,
    ) -> Result<Self, Invalid> {
        let mut stream = Self::new(ports, guest_cid, end, State::Open);
        stream.due.response = from.bool("response")?;
        // The guest may be waiting for credit that was due.
        stream.due.credit_update = true;
        stream.forwarded = Wrapping(from.u32("bytes received")?);
        stream.sent = Wrapping(from.u32("bytes sent")?);
        stream.guest_buffer_size = from.u32("buffer of the guest")?;
        stream.guest_forwarded = Wrapping(from.u32("bytes that the guest has read")?);
        Ok(stream)
    }
}
