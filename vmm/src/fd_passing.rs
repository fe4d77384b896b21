//! Messages with file descriptors, within the limits of the VMM's protocols. Nothing here blocks.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

use blixard_util::descriptors::{self, IfFull, Received};
use blixard_vmm_api::snapshot;

/// Receives the next message; `None` if there is none now.
///
/// # Errors
/// The system call fails.
pub fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<Option<Received>> {
    receive_up_to(socket, buffer, snapshot::DESCRIPTORS_MAX)
}

/// Like [`receive`], but accepts up to `limit` descriptors.
pub(crate) fn receive_up_to(
    socket: &OwnedFd,
    buffer: &mut [u8],
    limit: usize,
) -> io::Result<Option<Received>> {
    match descriptors::receive(socket.as_fd(), buffer, limit) {
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {
            Ok(None)
        }
        received => received.map(Some),
    }
}

/// Sends a message with the open descriptors of these numbers.
///
/// # Errors
/// Not all of it was sent.
pub fn send(socket: &OwnedFd, bytes: &[u8], numbers: &[RawFd]) -> io::Result<()> {
    // SAFETY: the caller has them open, and only this system call uses the borrowed ones.
    let passed: Vec<_> = numbers.iter().map(|number| unsafe { BorrowedFd::borrow_raw(*number) }).collect();
    descriptors::send(socket.as_fd(), &[IoSlice::new(bytes)], &passed, IfFull::Fail)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

    use super::*;

    #[test]
    fn excess_descriptors_are_reported_and_an_empty_socket_differs_from_a_closed_one() {
        let (left, right) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
        let file = tempfile::tempfile().unwrap();
        send(&left, b"x", &[file.as_raw_fd(); snapshot::DESCRIPTORS_MAX + 1]).unwrap();
        let got = receive(&right, &mut [0; 8]).unwrap().unwrap();
        assert_eq!((got.descriptors.len(), got.too_many), (snapshot::DESCRIPTORS_MAX, true));
        assert!(receive(&right, &mut [0; 8]).unwrap().is_none());
        // A process that another test starts may have a copy of it for a moment.
        rustix::net::shutdown(&left, rustix::net::Shutdown::Both).unwrap();
        assert_eq!(receive(&right, &mut [0; 8]).unwrap().unwrap().length, 0);
    }
}
