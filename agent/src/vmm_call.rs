//! Single requests to a VMM, on a separate control connection and with a deadline for each reply.
//!
//! A VMM is hostile: its replies are limited in size, and the caller limits how long it may take.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Instant;

use blixard_util::descriptors::{self, IfFull};
use blixard_vmm_api::control::{Event, FromVmm, MESSAGE_BYTES_MAX, Reply, Request};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, connect, recv, socket};

use crate::guest_text::printable;
use crate::launch::CONTROL_SOCKET;

/// Why a request to a VMM failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The VMM's socket cannot be used.
    #[error("cannot {operation}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// It closed the connection or did not reply in time.
    #[error("the VMM does not reply")]
    NoAnswer,
    /// Its reply does not fit the request, as with an older VMM.
    #[error("the VMM does not understand the request")]
    Confused,
    /// It refused the request.
    #[error("the VMM refused: {0}")]
    Refused(String),
}

fn failed<E: Into<io::Error>>(operation: &'static str) -> impl Fn(E) -> CallError {
    move |source| CallError::Io { operation, source: source.into() }
}

/// A control connection for single requests.
#[derive(Debug)]
pub struct VmmCall {
    fd: OwnedFd,
}

impl VmmCall {
    /// Connects to the VMM with this folder of sockets.
    ///
    /// # Errors
    /// [`CallError::Io`].
    pub fn connect(sockets: &Path) -> Result<Self, CallError> {
        let wrong = failed::<Errno>("connect to the VMM");
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Unix, SockType::SeqPacket, flags, None).map_err(&wrong)?;
        let address = UnixAddr::new(&sockets.join(CONTROL_SOCKET)).map_err(&wrong)?;
        connect(fd.as_raw_fd(), &address).map_err(&wrong)?;
        Ok(Self { fd })
    }

    /// Waits until the guest is ready. Afterwards the connection carries events, and no more replies.
    ///
    /// # Errors
    /// See [`CallError`].
    pub fn wait_until_ready(&self, deadline: Instant) -> Result<(), CallError> {
        let mut message = FromVmm::Reply(self.ask(&Request::Subscribe, &[], deadline)?);
        while let FromVmm::Reply(Reply::Status(status)) | FromVmm::Event(Event::Changed(status)) = message {
            if status.guest_ready {
                return Ok(());
            }
            if Instant::now() > deadline {
                break;
            }
            message = self.receive(deadline)?;
        }
        Err(CallError::NoAnswer)
    }

    /// Sends one request with the descriptors in `passed`, and returns the reply.
    ///
    /// # Errors
    /// See [`CallError`]. After [`CallError::NoAnswer`] the connection cannot be used any more.
    pub fn ask(
        &self,
        request: &Request,
        passed: &[BorrowedFd],
        deadline: Instant,
    ) -> Result<Reply, CallError> {
        let bytes = serde_json::to_vec(request).map_err(failed("encode a request"))?;
        descriptors::send(self.fd.as_fd(), &[IoSlice::new(&bytes)], passed, IfFull::Wait)
            .map_err(failed("send a request to the VMM"))?;
        match self.receive(deadline)? {
            FromVmm::Reply(Reply::Refused { reason }) => Err(CallError::Refused(printable(&reason))),
            FromVmm::Reply(reply) => Ok(reply),
            FromVmm::Event(_) => Err(CallError::Confused),
        }
    }

    fn receive(&self, deadline: Instant) -> Result<FromVmm, CallError> {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        let length = loop {
            match recv(self.fd.as_raw_fd(), &mut buffer, MsgFlags::MSG_TRUNC) {
                Ok(0) => return Err(CallError::NoAnswer),
                Ok(length) => break length,
                Err(Errno::EAGAIN) => self.wait(deadline)?,
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(failed("receive the VMM's reply")(errno)),
            }
        };
        let bytes = buffer.get(..length).ok_or(CallError::Confused)?;
        serde_json::from_slice(bytes).map_err(|_| CallError::Confused)
    }

    fn wait(&self, deadline: Instant) -> Result<(), CallError> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(CallError::NoAnswer);
        }
        let ms = u16::try_from(left.as_millis()).unwrap_or(u16::MAX).saturating_add(1);
        match poll(&mut [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)], PollTimeout::from(ms)) {
            Ok(_) | Err(Errno::EINTR) => Ok(()),
            Err(errno) => Err(failed("wait for the VMM")(errno)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use blixard_vmm_api::control::Status;
    use nix::sys::socket::{send, socketpair};

    use super::*;

    const NOT_READY: &str = r#"{"vm":"01ARZ3NDEKTSV4RRFFQ69G5FAV","phase":"running"}"#;

    /// A connection on which a VMM has sent these messages, and the VMM's end of it.
    fn connected(messages: &[FromVmm]) -> (VmmCall, OwnedFd) {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let (fd, vmm) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags).unwrap();
        for message in messages {
            send(vmm.as_raw_fd(), &serde_json::to_vec(message).unwrap(), MsgFlags::empty()).unwrap();
        }
        (VmmCall { fd }, vmm)
    }

    fn status(guest_ready: bool) -> Status {
        Status { guest_ready, ..serde_json::from_str(NOT_READY).unwrap() }
    }

    #[test]
    fn the_wait_for_a_guest_ends_at_the_deadline_although_its_vmm_sends_more_events() {
        let messages =
            [FromVmm::Reply(Reply::Status(status(false))), FromVmm::Event(Event::Changed(status(true)))];
        let (call, _vmm) = connected(&messages);
        call.wait_until_ready(Instant::now() + Duration::from_secs(60)).unwrap();
        let (call, _vmm) = connected(&messages);
        let late = call.wait_until_ready(Instant::now() - Duration::from_millis(1));
        assert!(matches!(late, Err(CallError::NoAnswer)), "{late:?}");
    }

    #[test]
    fn an_event_is_not_taken_for_a_reply() {
        let (call, _vmm) = connected(&[FromVmm::Event(Event::Changed(status(true)))]);
        let reply = call.ask(&Request::Status, &[], Instant::now());
        assert!(matches!(reply, Err(CallError::Confused)), "{reply:?}");
    }

    #[test]
    fn the_error_of_a_missing_socket_names_the_operation_and_the_cause() {
        let folder = tempfile::tempdir().unwrap();
        let error = crate::error::sentence(&VmmCall::connect(folder.path()).unwrap_err());
        assert!(error.starts_with("cannot connect to the VMM") && error.contains("No such file"), "{error}");
    }
}
