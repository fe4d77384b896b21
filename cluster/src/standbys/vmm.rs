//! The channel to a VMM. The task of a group and the thread of its cut take turns on it.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_standby::Extent;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::control::MESSAGE_BYTES_MAX;
use blixard_vmm_api::standby::{Message, Refusal, Request, Tracking};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{MsgFlags, recv, send};

/// Longest wait for a reply.
const REPLY_MAX: Duration = Duration::from_secs(10);
/// Most ranges of a pass. A VMM keeps fewer, and is not trusted.
const PASS_RANGES_MAX: usize = 1 << 18;

/// What the VMM has said last.
#[derive(Debug, Clone, Copy)]
pub(super) struct Known {
    pub tracking: Tracking,
    /// When the oldest write was made that no confirmed cut has.
    pub oldest: Option<Instant>,
    pub is_lost: bool,
    /// The VMM waits for a last cut.
    pub is_ending: bool,
    /// The channel is of no more use.
    pub is_broken: bool,
}

pub(super) struct Channel {
    socket: UnixDatagram,
    /// Locked from a request to its reply.
    turn: Mutex<()>,
    known: Mutex<Known>,
    /// Held by whoever takes ranges. The thread of a job that was given up may still be at it.
    pub taker: Arc<tokio::sync::Mutex<()>>,
    /// For each disk of the VMM, its position in the group.
    positions: Vec<usize>,
}

impl Channel {
    /// Blocks until the VMM has answered.
    pub fn new(socket: OwnedFd, positions: Vec<usize>) -> io::Result<Self> {
        let socket = UnixDatagram::from(socket);
        socket.set_nonblocking(true)?;
        let tracking = Tracking { period: 0, has_cut: false, armed: None, is_lost: false };
        let known = Known { tracking, oldest: None, is_lost: false, is_ending: false, is_broken: false };
        let (known, taker) = (Mutex::new(known), Arc::default());
        let channel = Self { socket, turn: Mutex::default(), known, taker, positions };
        channel.ask(Request::Status).map(|_| channel)
    }

    pub fn known(&self) -> Known {
        *ignore_poison(self.known.lock())
    }

    /// Waits until the VMM has news, or has ended. Nothing else may use the channel meanwhile.
    pub async fn readable(&self) -> io::Result<()> {
        // It is registered only now, so that the replies during a cut do not wake the runtime.
        tokio::net::UnixDatagram::from_std(self.socket.try_clone()?)?.readable().await
    }

    /// Blocks until the reply.
    pub fn ask(&self, request: Request) -> io::Result<Message> {
        let _turn = ignore_poison(self.turn.lock());
        if self.known().is_broken {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        // A late reply would be taken for that of the next request.
        self.exchange(request).inspect_err(|_| ignore_poison(self.known.lock()).is_broken = true)
    }

    fn exchange(&self, request: Request) -> io::Result<Message> {
        let (socket, mut text) = (self.socket.as_raw_fd(), vec![0; MESSAGE_BYTES_MAX]);
        send(socket, &serde_json::to_vec(&request)?, MsgFlags::MSG_NOSIGNAL)?;
        let began = Instant::now();
        while began.elapsed() < REPLY_MAX {
            let length = match recv(socket, &mut text, MsgFlags::empty()) {
                Err(Errno::EAGAIN) => {
                    poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], 1000_u16).ok();
                    continue;
                }
                Ok(0) => return Err(io::Error::other("the VMM has ended")),
                length => length?,
            };
            let message = serde_json::from_slice(text.split_at(length).0)?;
            let (mut known, now) = (ignore_poison(self.known.lock()), Instant::now());
            match &message {
                Message::Written => known.oldest = known.oldest.or(Some(now)),
                Message::Ending => known.is_ending = true,
                Message::Status(status) => {
                    let ago = |ms| now.checked_sub(Duration::from_millis(ms)).unwrap_or(now);
                    (known.tracking, known.is_lost) = (status.tracking, status.tracking.is_lost);
                    known.oldest = status.age_ms.map(ago);
                    return Ok(message);
                }
                Message::Refused(refusal) => {
                    known.is_lost |= *refusal == Refusal::Lost;
                    return Ok(message);
                }
                Message::Ranges { .. } => return Ok(message),
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Returns whether the VMM has done it.
    pub fn grants(&self, request: Request) -> io::Result<bool> {
        match self.ask(request)? {
            Message::Status(_) => Ok(true),
            Message::Refused(Refusal::Lost) => Err(io::Error::other("a disk has lost writes")),
            Message::Refused(_) => Ok(false),
            _ => Err(confused()),
        }
    }

    /// One pass over what was written.
    pub fn take(&self) -> io::Result<Vec<Extent>> {
        let mut extents = Vec::new();
        loop {
            let Message::Ranges { ranges, more } = self.ask(Request::Take)? else { return Err(confused()) };
            if more && (ranges.is_empty() || extents.len() > PASS_RANGES_MAX) {
                return Err(confused());
            }
            for (disk, offset, length) in ranges {
                let disk = *self.positions.get(usize::from(disk)).ok_or_else(confused)?;
                extents.push(Extent { disk, offset, length });
            }
            if !more {
                return Ok(extents);
            }
        }
    }
}

fn confused() -> io::Error {
    io::Error::other("the VMM's reply does not fit the request")
}
