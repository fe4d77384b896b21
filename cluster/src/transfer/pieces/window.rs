//! Decides how many bytes may be under way on a connection. Pure.
//!
//! TCP fills the queue of the slowest link, and heartbeats and log entries would wait in that queue or be
//! dropped from it. So the receiver asks for less when answers take longer than on the idle path.

use std::time::Duration;

use super::WANT_BYTES_MAX;

/// A copy may add a round trip's own time to it, within these limits, because long paths vary more. By
/// default a heartbeat needs its answer within 125 ms.
const DELAY_MIN: Duration = Duration::from_millis(5);
const DELAY_MAX: Duration = Duration::from_millis(15);
/// The smallest window and want. All connections of a node may share one slow link.
const BYTES_MIN: u64 = 16 << 10;
const BYTES_MAX: u64 = 16 << 20;

/// The window of one connection.
#[derive(Debug)]
pub(super) struct Window {
    bytes: u64,
    under_way: u64,
    /// The time of the quickest answer.
    quickest: Duration,
    /// The bytes that have arrived late in a row.
    late: u64,
}

impl Default for Window {
    fn default() -> Self {
        Self { bytes: BYTES_MIN, under_way: 0, quickest: Duration::MAX, late: 0 }
    }
}

impl Window {
    /// The size of the next want, if there is room for one.
    pub fn room(&self) -> Option<u64> {
        let size = (self.bytes / 4).clamp(BYTES_MIN, WANT_BYTES_MAX);
        (self.under_way + size <= self.bytes).then_some(size)
    }

    pub fn wanted(&mut self, bytes: u64) {
        self.under_way += bytes;
    }

    /// How long an answer that has taken `time` has waited, if that is much for this path.
    pub fn queued(&self, time: Duration) -> Option<Duration> {
        time.checked_sub(self.quickest).filter(|waited| *waited > DELAY_MIN.max(self.quickest) / 2)
    }

    /// Notes an answer that has taken `time`. In one round trip the window at most doubles or halves.
    pub fn arrived(&mut self, bytes: u64, time: Duration, is_paced: bool) {
        self.quickest = self.quickest.min(time);
        let goal = self.quickest + self.quickest.clamp(DELAY_MIN, DELAY_MAX);
        let share = |part: Duration| {
            u64::try_from(u128::from(bytes) * part.as_micros() / goal.as_micros()).unwrap_or(bytes)
        };
        self.late = if time > goal { self.late + bytes } else { 0 };
        // A short stall of a busy host delays one window. A queue also delays the next one.
        if self.late > self.bytes {
            self.bytes = self.bytes.saturating_sub(share((time - goal).min(goal / 2))).max(BYTES_MIN);
        } else if time <= goal && !is_paced && self.under_way >= self.bytes / 2 {
            // Quick answers say nothing about a window that is not used.
            self.bytes = (self.bytes + share(goal - time)).min(BYTES_MAX);
        }
        self.under_way = self.under_way.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use tokio::time::Instant;

    use super::super::Pace;
    use super::*;

    /// The used share of a link's rate in percent, and the median and the longest wait in its queue.
    #[derive(Debug)]
    struct Played {
        used: u64,
        median_us: u64,
        longest_ms: u64,
    }

    /// Lets the connections of a node share a link with an endless queue for 30 s. `stall_us` gives the time
    /// that a busy sender adds to the answer with a number.
    fn play(connections: usize, rate: u64, round_trip_ms: u64, stall_us: fn(u64) -> u64) -> Played {
        let mut links: Vec<(Window, Option<Instant>)> =
            (0..connections).map(|_| Default::default()).collect();
        let (begin, mut pace, mut waits) = (Instant::now(), Pace::default(), Vec::new());
        let (mut free_at, mut bytes, mut count, mut answers) = (0, 0, 0, VecDeque::new());
        for us in (0..30_000_000).step_by(100) {
            let now = begin + Duration::from_micros(us);
            loop {
                for (number, (window, due)) in links.iter_mut().enumerate() {
                    while let Some(size) = window.room()
                        && *due.get_or_insert_with(|| pace.reserve(size, now)) <= now
                    {
                        window.wanted(size);
                        (*due, count) = (None, count + 1);
                        free_at = free_at.max(us) + size * 1_000_000 / rate;
                        answers.push_back((
                            free_at + round_trip_ms * 1000 + stall_us(count),
                            us,
                            number,
                            size,
                        ));
                    }
                }
                let Some((_, asked_at, number, size)) = answers.pop_front_if(|it| it.0 <= us) else { break };
                let (window, time) = (&mut links[number].0, Duration::from_micros(us - asked_at));
                window.arrived(size, time, pace.is_limiting());
                pace.arrived(size, window.queued(time), now);
                bytes += size;
            }
            waits.push(free_at.saturating_sub(us));
        }
        waits.sort_unstable();
        let (median_us, longest_ms) = (waits[waits.len() / 2], waits[waits.len() - 1] / 1000);
        Played { used: bytes * 100 / (rate * 30), median_us, longest_ms }
    }

    #[test]
    fn copies_use_a_link_and_keep_its_queue_empty_most_of_the_time() {
        let cases = [(1, 12_500_000, 1), (1, 125_000_000, 1), (9, 125_000_000, 1), (1, 50_000_000, 100)];
        for (connections, rate, round_trip_ms) in
            cases.into_iter().chain([(4, 12_500_000, 10), (9, 12_500_000, 1)])
        {
            let played = play(connections, rate, round_trip_ms, |_| 0);
            let is_empty = played.median_us <= 3000 || round_trip_ms == 100;
            let is_good = played.used >= 80 && is_empty && played.longest_ms <= 30;
            assert!(is_good, "{connections} at {rate}: {played:?}");
        }
    }

    #[test]
    fn stalls_of_a_busy_sender_do_not_lower_the_pace_step_by_step() {
        let played = play(1, 12_500_000, 1, |number| if number % 5 == 0 { 14_000 } else { 0 });
        assert!(played.used >= 60, "{played:?}");
    }
}
