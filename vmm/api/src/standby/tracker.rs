//! What a VMM knows and decides about the standby of its VM. Times are microseconds of a monotonic clock.

use super::blocks::Blocks;
use super::{Armed, BLOCK_BYTES, HOLD_MS_MAX, Message, RANGES_MAX, Refusal, Request, Status, Tracking};

/// The blocks of all disks are in one set, this many bits apart. No merging of runs bridges that gap.
const DISK_SHIFT: u32 = 52;
/// For how long a slowed guest can save up writes, and for how long it must make up for one.
const CREDIT_US: u64 = 20_000;
const DEBT_US: u64 = 500_000;

/// How far the next cut is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Passes,
    /// The client waits for the reply to its hold.
    Draining {
        until_us: u64,
        hold_us: u64,
    },
    Held {
        until_us: u64,
    },
    /// The cut is on its way. It lacks the writes from this time on.
    Released {
        next_write_us: Option<u64>,
    },
}

/// The writes that the copy lacks, and whether more may follow.
#[derive(Debug)]
pub struct Tracker {
    tracking: Tracking,
    sizes: Vec<u64>,
    untaken: Blocks,
    /// Taken, but in no confirmed cut.
    taken: Blocks,
    /// Where the pass continues. Without this, a guest that keeps writing low blocks would starve the others.
    cursor: u64,
    oldest_write_us: Option<u64>,
    must_announce: bool,
    stage: Stage,
    bytes_per_second: u64,
    /// When the writes so far are paid for at that rate.
    paid_at_us: u64,
    is_slowed: bool,
}

impl Tracker {
    /// Begins with no write on disks of these sizes.
    pub fn new(tracking: Tracking, sizes: Vec<u64>) -> Self {
        Self {
            tracking,
            sizes,
            untaken: Blocks::default(),
            taken: Blocks::default(),
            cursor: 0,
            oldest_write_us: None,
            must_announce: false,
            stage: Stage::Passes,
            bytes_per_second: 0,
            paid_at_us: 0,
            is_slowed: false,
        }
    }

    /// Period and claim.
    pub fn tracking(&self) -> Tracking {
        self.tracking
    }

    /// Whether one more cut would make the copy equal to the disks.
    pub fn needs_cut(&self) -> bool {
        self.tracking.has_cut && !self.tracking.is_lost && self.oldest_write_us.is_some()
    }

    /// What the next VMM may continue with, if nothing else writes to the disks.
    pub fn last(&self) -> Tracking {
        let has_cut = self.tracking.has_cut && !self.tracking.is_lost && self.oldest_write_us.is_none();
        Tracking { has_cut, ..self.tracking }
    }

    fn exceeds(&self, Armed { bound_ms, .. }: Armed, now_us: u64) -> bool {
        let is_old = |at_us| now_us.saturating_sub(at_us) > bound_ms.saturating_mul(1000);
        !self.tracking.has_cut || self.oldest_write_us.is_some_and(is_old)
    }

    /// Whether no write or flush may be completed, because the bound is exceeded.
    pub fn is_late(&self, now_us: u64) -> bool {
        self.tracking.armed.is_some_and(|armed| self.exceeds(armed, now_us))
    }

    /// Whether a write may begin.
    pub fn may_write(&self, now_us: u64) -> bool {
        let is_held = matches!(self.stage, Stage::Draining { .. } | Stage::Held { .. });
        !is_held && !self.is_slowed && !self.is_late(now_us)
    }

    /// Records a write that has finished or failed. A client that read the range meanwhile gets it again.
    pub fn wrote(&mut self, disk: u8, offset: u64, length: u64, now_us: u64) {
        if length == 0 {
            return;
        }
        let (start, end) = (offset / BLOCK_BYTES, offset.saturating_add(length).div_ceil(BLOCK_BYTES));
        let base = u64::from(disk) << DISK_SHIFT;
        self.untaken.add(base + start, base + end);
        self.must_announce |= self.oldest_write_us.is_none();
        self.oldest_write_us.get_or_insert(now_us);
        match &mut self.stage {
            Stage::Released { next_write_us } => *next_write_us = next_write_us.or(Some(now_us)),
            Stage::Held { .. } => self.stage = Stage::Passes,
            Stage::Passes | Stage::Draining { .. } => {}
        }
        let cost = (end - start).saturating_mul(BLOCK_BYTES * 1_000_000);
        if let Some(cost_us) = cost.checked_div(self.bytes_per_second) {
            let from_us = self.paid_at_us.max(now_us.saturating_sub(CREDIT_US));
            self.paid_at_us = from_us.saturating_add(cost_us).min(now_us + DEBT_US);
            self.is_slowed = self.paid_at_us > now_us;
        }
    }

    /// Follows the size of a disk. Its last block counts as written, so that a cut with this size follows.
    pub fn resized(&mut self, disk: u8, size: u64, now_us: u64) {
        if let Some(known) = self.sizes.get_mut(usize::from(disk)).filter(|known| **known != size) {
            *known = size;
            self.wrote(disk, size.saturating_sub(1), 1, now_us);
        }
    }

    /// A disk has lost writes.
    pub fn lose(&mut self) {
        self.tracking.is_lost = true;
    }

    /// Whether [`Message::Written`] must be sent now.
    pub fn take_announcement(&mut self) -> bool {
        std::mem::take(&mut self.must_announce)
    }

    /// The client has gone, or another one takes its place.
    pub fn disconnect(&mut self) {
        self.rewind();
        (self.bytes_per_second, self.is_slowed) = (0, false);
    }

    fn rewind(&mut self) {
        while let Some((start, end)) = self.taken.take_from(0) {
            self.untaken.add(start, end);
        }
        (self.stage, self.cursor) = (Stage::Passes, 0);
    }

    /// When [`Self::advance`] must be called at the latest.
    pub fn deadline_us(&self) -> Option<u64> {
        match self.stage {
            Stage::Draining { until_us, .. } | Stage::Held { until_us } => Some(until_us),
            _ => self.is_slowed.then_some(self.paid_at_us),
        }
    }

    /// Lets time pass. `is_drained` says that no write is in flight. Returns the reply to a hold.
    pub fn advance(&mut self, is_drained: bool, now_us: u64) -> Option<Message> {
        self.is_slowed &= self.paid_at_us > now_us;
        match self.stage {
            Stage::Draining { hold_us, .. } if is_drained => {
                (self.stage, self.cursor) = (Stage::Held { until_us: now_us + hold_us }, 0);
                Some(self.status(now_us))
            }
            Stage::Draining { until_us, .. } | Stage::Held { until_us } if until_us <= now_us => {
                let was_held = std::mem::take(&mut self.stage) == Stage::Held { until_us };
                (!was_held).then_some(Message::Refused(Refusal::Void))
            }
            _ => None,
        }
    }

    /// Carries out a request. The reply to a hold comes from [`Self::advance`].
    pub fn ask(&mut self, request: Request, now_us: u64) -> Option<Message> {
        let refused = |refusal| Some(Message::Refused(refusal));
        let claim = self.tracking.armed.map(|armed| armed.claim);
        match request {
            Request::Status => {}
            Request::Take => return Some(self.take()),
            Request::Rewind => self.rewind(),
            Request::Hold(_) | Request::Release | Request::Arm(_) if self.tracking.is_lost => {
                self.stage = Stage::Passes;
                return refused(Refusal::Lost);
            }
            Request::Hold(ms) => {
                let hold_us = ms.min(HOLD_MS_MAX) * 1000;
                self.stage = Stage::Draining { until_us: now_us + hold_us, hold_us };
                return None;
            }
            Request::Release => match std::mem::take(&mut self.stage) {
                Stage::Held { .. } if self.untaken.count() == 0 => {
                    self.stage = Stage::Released { next_write_us: None };
                }
                _ => return refused(Refusal::Void),
            },
            Request::Confirm => {
                let Stage::Released { next_write_us } = self.stage else { return refused(Refusal::Void) };
                (self.stage, self.taken) = (Stage::Passes, Blocks::default());
                (self.oldest_write_us, self.tracking.has_cut) = (next_write_us, true);
            }
            Request::Arm(armed) if claim > Some(armed.claim) || self.exceeds(armed, now_us) => {
                return refused(Refusal::Behind);
            }
            Request::Arm(armed) => self.tracking.armed = Some(armed),
            Request::Disarm(committed) if claim < Some(committed) => self.tracking.armed = None,
            Request::Disarm(_) => {}
            Request::Slow(rate) => {
                self.bytes_per_second = rate;
                self.is_slowed &= rate > 0;
            }
        }
        Some(self.status(now_us))
    }

    fn take(&mut self) -> Message {
        // A confirmation would forget these blocks too, which the released cut lacks.
        if let Stage::Released { .. } = self.stage {
            self.stage = Stage::Passes;
        }
        let mut ranges = vec![];
        while ranges.len() < RANGES_MAX
            && let Some((start, end)) = self.untaken.take_from(self.cursor)
        {
            self.taken.add(start, end);
            self.cursor = end;
            let (disk, first) = (start >> DISK_SHIFT, start % (1 << DISK_SHIFT));
            let disk = u8::try_from(disk).unwrap_or(u8::MAX);
            ranges.push((disk, first * BLOCK_BYTES, (end - start) * BLOCK_BYTES));
        }
        let more = ranges.len() == RANGES_MAX;
        if !more {
            self.cursor = 0;
        }
        Message::Ranges { ranges, more }
    }

    fn status(&self, now_us: u64) -> Message {
        Message::Status(Status {
            tracking: self.tracking,
            age_ms: self.oldest_write_us.map(|at_us| now_us.saturating_sub(at_us) / 1000),
            untaken_bytes: self.untaken.count() * BLOCK_BYTES,
            sizes: self.sizes.clone(),
        })
    }
}
