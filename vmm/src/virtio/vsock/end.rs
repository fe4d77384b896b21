//! The host's end of a stream: a socket, or a receiver in the VMM itself.

use std::os::fd::OwnedFd;

use blixard_vmm_api::guest::LinkRecord;

use super::link::LinkEnd;
use super::output::OutputEnd;
use crate::log_mask::ListReceiver;

/// The methods apply to ends in the VMM. The stream itself reads and writes a socket, to avoid copies.
pub(super) enum End {
    Socket(OwnedFd),
    Link(LinkEnd),
    Output(OutputEnd),
    Mask(ListReceiver),
}

impl End {
    /// Takes bytes from the guest. Returns false if they are not valid.
    pub(super) fn take(&mut self, bytes: &[u8], on_link: &mut dyn FnMut(LinkRecord)) -> bool {
        match self {
            // Small parts keep the link's buffer small.
            Self::Link(link) => bytes.chunks(256).all(|part| link.take(part, on_link).is_ok()),
            Self::Output(output) => output.take(bytes).is_ok(),
            Self::Mask(receiver) => receiver.take(bytes),
            Self::Socket(_) => false,
        }
    }

    /// Whether a record waits to be sent to the guest.
    pub(super) fn has_record(&self) -> bool {
        match self {
            Self::Link(link) => link.has_records(),
            Self::Mask(receiver) => receiver.must_confirm,
            Self::Socket(_) | Self::Output(_) => false,
        }
    }

    /// Removes the next record for the guest.
    pub(super) fn next_record(&mut self) -> Option<Vec<u8>> {
        match self {
            Self::Link(link) => link.next_record(),
            Self::Mask(receiver) => std::mem::take(&mut receiver.must_confirm).then(|| vec![0]),
            Self::Socket(_) | Self::Output(_) => None,
        }
    }
}
