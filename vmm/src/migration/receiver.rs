//! Receives a VM. This happens before the VMM has threads, because only the filter of the set-up allows it to
//! set the state of vCPUs.

use std::io::{self, BufReader, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use blixard_vmm_api::migration::Answer;
use blixard_vmm_api::{ExitReason, VmConfig, VmId};

use super::frame::{FrameReader, Kind};
use super::pages::Filler;
use super::{StreamError, digest, header};
use crate::snapshot::file::State;
use crate::snapshot::restore::Restore;
use crate::snapshot::restore_error::RestoreError;
use crate::virtio::device::GuestMemory;
use crate::virtio::socket;
use crate::worker::Slot;
use crate::{StartError, signals};

/// Small frames are read together, up to this many bytes.
const READ_BYTES: usize = 16 << 10;
/// Most characters of a reason. Even with escapes they fit into an answer.
const REASON_CHARS_MAX: usize = 1000;
/// How long a receiver that has refused waits for the end of the stream.
const LINGER_TIME: Duration = Duration::from_secs(1);

/// Why a VM is not received.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The stream is refused.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The VM is refused.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The sender has another identity of the move.
    #[error("the migration stream does not belong to the move {0}")]
    OtherMove(VmId),
    /// The sender does not take an answer.
    #[error("cannot answer on the migration stream")]
    Answer(#[source] io::Error),
    /// The signals cannot be watched.
    #[error("cannot watch for signals")]
    Signals(#[source] io::Error),
}

impl ReceiveError {
    /// The reason that the process reports to its parent.
    pub fn exit_reason(&self) -> ExitReason {
        let detail = crate::chain(self);
        match self {
            Self::Stream(StreamError::Read(error)) if error.raw_os_error() == Some(libc::ECANCELED) => {
                ExitReason::Killed
            }
            Self::Stream(StreamError::Version(_)) | Self::Restore(_) | Self::OtherMove(_) => {
                ExitReason::BadConfig { detail }
            }
            Self::Stream(_) | Self::Answer(_) | Self::Signals(_) => ExitReason::HostProblem { detail },
        }
    }
}

/// A socket whose reads wait for bytes, and fail with `ECANCELED` if a signal asks the process to end.
struct Connection {
    socket: OwnedFd,
    signals: OwnedFd,
}

impl Read for Connection {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            match socket::receive(self.socket.as_fd(), into, false) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
            let readable =
                |fd: &OwnedFd| libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
            let mut both = [readable(&self.socket), readable(&self.signals)];
            // SAFETY: the pointer is to two entries.
            if unsafe { libc::poll(both.as_mut_ptr(), 2, -1) } < 0 {
                return Err(io::Error::last_os_error());
            }
            let [_, signals] = both;
            if signals.revents != 0 {
                return Err(io::Error::from_raw_os_error(libc::ECANCELED));
            }
        }
    }
}

/// A stream whose header is read.
pub struct Receiver {
    frames: FrameReader<BufReader<Connection>>,
    /// The state of the VM when the migration began.
    pub header: Restore,
}

impl Receiver {
    /// Waits for the header of the move `id`, and compares vCPUs and memory with the configuration.
    ///
    /// # Errors
    /// The stream or the VM is refused.
    pub fn open(socket: OwnedFd, id: VmId, config: &VmConfig) -> Result<Self, ReceiveError> {
        let signals = signals::block_signals().map_err(ReceiveError::Signals)?;
        let mut frames =
            FrameReader::open(BufReader::with_capacity(READ_BYTES, Connection { socket, signals }))?;
        let (Kind::Header, content) = frames.next()? else {
            return Err(StreamError::Damaged("it has no header").into());
        };
        let mut state = State::parse(content).map_err(RestoreError::from)?;
        if !header::is_of(&mut state, id).map_err(RestoreError::from)? {
            return Err(ReceiveError::OtherMove(id));
        }
        Ok(Self { frames, header: Restore::received(state, config)? })
    }

    /// Accepts the VM if it can use these devices, and fills `memory`. Returns the final state.
    ///
    /// # Errors
    /// The stream or the VM is refused.
    pub fn receive(
        &mut self,
        config: &VmConfig,
        slots: &mut [Slot],
        memory: &GuestMemory,
    ) -> Result<Restore, ReceiveError> {
        header::check_devices(self.header.state(), slots).map_err(RestoreError::from)?;
        let tell = |from: &BufReader<Connection>, what: Answer| answer(from.get_ref().socket.as_fd(), &what);
        tell(self.frames.source(), Answer::Accepted)?;
        let state = rounds(&mut self.frames, memory, |from, round| tell(from, Answer::Round { round }))?;
        let restore = Restore::received(State::parse(&state).map_err(RestoreError::from)?, config)?;
        if !restore.has_machine_of(&self.header) {
            return Err(StreamError::Damaged("its state is of another machine than its header").into());
        }
        Ok(restore)
    }
}

/// Reads the frames after the header into `memory`, and calls `ended` after each round. Returns the content
/// of the last frame.
///
/// # Errors
/// The stream is refused, or `ended` fails.
pub fn rounds<R: Read>(
    frames: &mut FrameReader<R>,
    memory: &GuestMemory,
    mut ended: impl FnMut(&R, u32) -> Result<(), ReceiveError>,
) -> Result<Vec<u8>, ReceiveError> {
    let mut filler = Filler::new(memory);
    let wrong = |_| StreamError::Damaged("a number has a wrong length");
    loop {
        match frames.next()? {
            (Kind::Header, _) => return Err(StreamError::Damaged("it has two headers").into()),
            (Kind::Pages, content) => filler.apply(content)?,
            (Kind::Round, content) => {
                let round = u32::from_le_bytes(content.try_into().map_err(wrong)?);
                ended(frames.source(), round)?;
            }
            (Kind::Digest, content) => {
                let sent = u64::from_le_bytes(content.try_into().map_err(wrong)?);
                let here = digest::of_memory(memory, filler.filled());
                if here != sent {
                    return Err(StreamError::Digest { sent, here }.into());
                }
            }
            (Kind::State, content) => return Ok(content.to_vec()),
        }
    }
}

/// Sends an answer. Answers are few and short, so the socket has room unless nobody reads them.
fn answer(socket: BorrowedFd<'_>, answer: &Answer) -> Result<(), ReceiveError> {
    let mut line = serde_json::to_vec(answer).map_err(|error| ReceiveError::Answer(error.into()))?;
    line.push(b'\n');
    match socket::send(socket, &line).map_err(ReceiveError::Answer)? {
        count if count == line.len() => Ok(()),
        _ => Err(ReceiveError::Answer(io::ErrorKind::WouldBlock.into())),
    }
}

/// Tells the sender that the VM is loaded, or why the VMM does not start.
///
/// # Errors
/// That of the start. A VM whose sender does not get the answer fails too, because nobody would resume it.
pub fn conclude<T>(stream: &OwnedFd, started: Result<T, StartError>) -> Result<T, StartError> {
    let error = match started {
        Ok(running) => return Ok(answer(stream.as_fd(), &Answer::Loaded).map(|()| running)?),
        Err(error) => error,
    };
    let text = crate::chain(&error);
    let reason = text.trim_start_matches("snapshot: section ").chars().take(REASON_CHARS_MAX).collect();
    if answer(stream.as_fd(), &Answer::Refused { reason, incompatible: is_incompatible(&error) }).is_ok()
        && error.exit_reason() != ExitReason::Killed
    {
        linger(stream.as_fd());
    }
    Err(error)
}

fn is_incompatible(error: &StartError) -> bool {
    match error {
        StartError::Restore(error) | StartError::Receive(ReceiveError::Restore(error)) => {
            !matches!(error, RestoreError::Kvm(_) | RestoreError::Clock(_))
        }
        StartError::Receive(ReceiveError::Stream(StreamError::Version(_))) => true,
        _ => false,
    }
}

/// Discards what still arrives. A relay whose write fails would give up before it has passed the answer on.
fn linger(stream: BorrowedFd<'_>) {
    socket::shut_down(stream, socket::Half::Write);
    let (end, mut bytes) = (Instant::now() + LINGER_TIME, vec![0; READ_BYTES]);
    while let Some(left) = end.checked_duration_since(Instant::now()) {
        match socket::receive(stream, &mut bytes, false) {
            Ok(1..) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket::wait_readable(stream, left),
            Ok(0) | Err(_) => return,
        }
    }
}
