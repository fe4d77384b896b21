//! Frames to the guest that wait for the rate limit: a queue that is short in time.
//!
//! The tap's own queue holds 1,000 frames, whatever the limit is, and then drops new ones (`tun_net_xmit` in
//! drivers/net/tun.c). At 1 Mbit/s a download that fills it would delay all other traffic of the VM by 12 s.
//! A queueing discipline such as fq_codel does not prevent that, because most kernels do not stop it when the
//! tap is full. So while one frame waits for the limit, the others are taken out of the tap, and those that
//! would wait too long are dropped, as by a traffic shaper. The sender of a download then slows down.

use std::collections::VecDeque;
use std::time::Duration;

use super::host::{FRAMES_PER_TURN, Host};
use super::tap::{FRAME_MAX, HEADER, Outcome};
use crate::virtio::rate::Limiter;

/// How long frames may wait for the limit.
const WAIT_MAX: Duration = Duration::from_millis(100);
/// Most bytes that wait, whatever the limit is.
const BYTES_MAX: usize = 4 << 20;
/// A card takes frames larger than the MTU only if this many of them may wait.
const LARGE_FRAMES_MIN: usize = 10;

/// Frames that were taken out of the tap, in their order.
#[derive(Default)]
pub(super) struct Backlog {
    frames: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Room for the next frame. Allocated for the first one.
    room: Vec<u8>,
}

impl Backlog {
    /// Takes frames out of the tap, and drops those for which `limit` leaves no time.
    pub(super) fn fill(&mut self, host: &mut Host, limit: &Limiter) {
        self.room.resize(FRAME_MAX, 0);
        let most = bytes_max(limit);
        for _ in 0..FRAMES_PER_TURN {
            match host.tap.receive_here(&mut self.room) {
                Outcome::Done(length) if length >= HEADER && self.bytes < most => {
                    self.frames.push_back(self.room.get(..length).unwrap_or_default().to_vec());
                    self.bytes += length;
                }
                Outcome::Done(_) | Outcome::Refused => host.counts.received_dropped += 1,
                Outcome::Wait => return,
                Outcome::Gone => {
                    host.gone = true;
                    return;
                }
            }
        }
    }

    /// The next frame.
    pub(super) fn take(&mut self) -> Option<Vec<u8>> {
        let frame = self.frames.pop_front()?;
        self.bytes -= frame.len();
        Some(frame)
    }
}

fn bytes_max(limit: &Limiter) -> usize {
    let most = limit.bytes_within(WAIT_MAX).and_then(|bytes| usize::try_from(bytes).ok());
    most.unwrap_or(BYTES_MAX).min(BYTES_MAX)
}

/// Whether frames larger than the MTU pass soon enough. At 1 Mbit/s one of 64 KiB takes half a second.
pub(super) fn allows_large_frames(limit: Option<&Limiter>) -> bool {
    limit.is_none_or(|limit| bytes_max(limit) >= LARGE_FRAMES_MIN * FRAME_MAX)
}
