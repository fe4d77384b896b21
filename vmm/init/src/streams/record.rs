//! Sends the output to the host, which records it.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::frame::HEADER;
use libc::POLLIN;
use nix::sys::socket::Shutdown;

use super::masking::{Masking, Parts};
use super::{CHUNK, Presence, RECORD_LIMIT, Reader, Streams, frame};
use crate::sys;

/// First pause after a failed connection; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// After this many failed connections in a row the workload no longer waits for the host to record.
const REFUSALS_MAX: u32 = 4;
/// Less output than this is only sent after [`GATHER_TIME`], with what has been added until then. A program
/// that writes many short lines would otherwise cause a packet for each.
const GATHER_BYTES: u64 = 16 << 10;
/// See [`GATHER_BYTES`].
const GATHER_TIME: Duration = Duration::from_millis(5);

/// Output that is sent at once.
struct Batch {
    parts: Parts,
    /// Its positions in the history.
    begin: u64,
    end: u64,
    /// There will be no more output.
    is_last: bool,
}

impl Streams {
    /// Keeps a connection to the host until all output is recorded.
    pub(super) fn record(&self, connect: &dyn Fn() -> io::Result<OwnedFd>, mut masking: Option<Masking>) {
        let (mut pause, mut refusals) = (PAUSE_MIN, 0);
        loop {
            let sent = match connect() {
                Ok(connection) => {
                    (pause, refusals) = (PAUSE_MIN, 0);
                    self.send_to(&connection.into(), &mut masking)
                }
                Err(error) => {
                    refusals += 1;
                    Err(error)
                }
            };
            let mut state = self.lock();
            if sent.is_ok() || refusals == REFUSALS_MAX {
                state.record.presence = Presence::Gone;
            } else if state.record.presence == Presence::Here {
                state.record = Reader::expected(state.record.at, self.patience);
            }
            drop(state);
            self.changed.notify_all();
            if sent.is_ok() {
                return;
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Sends output over one connection until the host has received everything.
    fn send_to(&self, mut connection: &File, masking: &mut Option<Masking>) -> io::Result<()> {
        let mut state = self.lock();
        state.record.presence = Presence::Here;
        state.reconnects = false;
        drop(state);
        loop {
            let Batch { mut parts, begin, end, is_last } = self.gather()?;
            // If the write fails, the next connection gets the same output, which needs the same masks.
            let mut advanced = masking.clone();
            if let Some(advanced) = &mut advanced {
                advanced.apply(&mut parts, begin, end, is_last);
            }
            let mut frames: Vec<u8> = Vec::new();
            for (stream, bytes) in parts {
                frames.extend(frame(stream, bytes).encode(|_| None).unwrap_or_default());
            }
            connection.write_all(&frames)?;
            *masking = advanced;
            self.lock().record.at = end;
            self.changed.notify_all();
            if is_last {
                break;
            }
        }
        // The host closes its side when it has everything. A VM that powers off before may lose packets.
        nix::sys::socket::shutdown(connection.as_raw_fd(), Shutdown::Write)?;
        sys::poll(&[(connection.as_fd(), POLLIN)], Some(RECORD_LIMIT));
        Ok(())
    }

    /// Waits for output, or for its end.
    fn gather(&self) -> io::Result<Batch> {
        let (mut state, mut has_gathered) = (self.lock(), false);
        loop {
            let unread = state.history.end().saturating_sub(state.record.at);
            if state.reconnects {
                return Err(ErrorKind::ConnectionReset.into());
            }
            if unread == 0 && state.complete {
                break;
            }
            if unread == 0 {
                state = ignore_poison(self.changed.wait(state));
            } else if unread < GATHER_BYTES && !state.complete && !has_gathered {
                drop(state);
                std::thread::sleep(GATHER_TIME);
                (state, has_gathered) = (self.lock(), true);
            } else {
                break;
            }
        }
        let begin = state.record.at;
        let (mut parts, mut size, mut end) = (Parts::new(), 0, begin);
        while size < CHUNK
            && let Some((stream, bytes)) = state.history.read(end, CHUNK)
        {
            end += u64::try_from(bytes.len()).unwrap_or(0);
            size += HEADER + bytes.len();
            parts.push((stream, bytes));
        }
        Ok(Batch { is_last: parts.is_empty(), parts, begin, end })
    }
}
