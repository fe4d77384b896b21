//! Decides how fast a node asks for content, over all its copies and connections. Pure.
//!
//! A window keeps the queue of a link short, but never empty. So a node measures the rate of the link while
//! that queue exists, and then asks for a little less. It measures again soon, because rates change. Each
//! measurement is made without a pace, so late answers of a busy host cannot lower the pace step by step.

use std::time::Duration;

use tokio::time::Instant;

const MEASUREMENT: Duration = Duration::from_millis(200);
/// The longest time between two measurements. It is shorter while their results rise.
const PACED_MAX: Duration = Duration::from_millis(3200);
/// The share of the measured rate that copies use.
const USED_PERCENT: u64 = 93;
/// A node that wakes late may catch up by this much.
const CATCH_UP: Duration = Duration::from_millis(4);

/// The pace of one node.
#[derive(Debug, Default)]
pub(in crate::transfer) struct Pace {
    measuring: Option<Measurement>,
    limit: Option<Limit>,
    /// The result of the last measurement, in bytes per second.
    last_rate: u64,
    /// How long the last limit has lasted.
    paced: Duration,
}

#[derive(Debug)]
struct Measurement {
    since: Instant,
    bytes: u64,
    queued_bytes: u64,
}

#[derive(Debug)]
struct Limit {
    until: Instant,
    rate: u64,
    next: Instant,
}

impl Pace {
    /// Whether wants have to wait for their time.
    pub(super) fn is_limiting(&self) -> bool {
        self.limit.is_some()
    }

    /// Reserves the time at which so many bytes may be asked for.
    pub(super) fn reserve(&mut self, bytes: u64, now: Instant) -> Instant {
        let Some(Limit { until, rate, next }) = &mut self.limit else { return now };
        let due = (*next).max(now.checked_sub(CATCH_UP).unwrap_or(now));
        *next = due + Duration::from_nanos(bytes * 1_000_000_000 / *rate);
        due.min(*until)
    }

    /// Notes an answer, and the time that it has spent in a queue, if that was long.
    pub(super) fn arrived(&mut self, length: u64, queued: Option<Duration>, now: Instant) {
        self.limit.take_if(|limit| now >= limit.until);
        let Some(measured) = &mut self.measuring else {
            self.measuring =
                self.limit.is_none().then_some(Measurement { since: now, bytes: 0, queued_bytes: 0 });
            return;
        };
        measured.bytes += length;
        measured.queued_bytes += queued.map_or(0, |_| length);
        let time = now - measured.since;
        if time < MEASUREMENT {
            return;
        }
        let rate = u64::try_from(u128::from(measured.bytes) * 1_000_000 / time.as_micros()).unwrap_or(0);
        let is_link_full = measured.queued_bytes * 2 >= measured.bytes;
        let last_rate = std::mem::replace(&mut self.last_rate, rate);
        self.measuring = None;
        // A new copy has begun, or further members have got pieces.
        if time >= PACED_MAX || rate > last_rate + last_rate / 8 {
            self.paced = Duration::ZERO;
        } else if is_link_full {
            self.paced = (self.paced * 4).clamp(MEASUREMENT, PACED_MAX);
            // A stall of either host makes a single measurement too low.
            let rate = (rate.max(last_rate) / 100 * USED_PERCENT).max(1);
            // The first pause empties the queue.
            let next = now + queued.unwrap_or_default().min(MEASUREMENT) / 2;
            self.limit = Some(Limit { until: now + self.paced, rate, next });
        }
    }
}
