//! Decides how many bytes may be under way on a connection. Pure.
//!
//! TCP fills the queue of the slowest link, and heartbeats and log entries would wait in that queue or be
//! dropped from it. So the receiver asks for less when answers take longer than on the idle path.

use std::time::Duration;

use super::WANT_BYTES_MAX;

/// The delay that a copy may add to a round trip. By default a heartbeat needs its answer within 125 ms.
const DELAY: Duration = Duration::from_millis(15);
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

    /// Notes an answer that has taken `time`. In one round trip the window at most doubles or halves.
    pub fn arrived(&mut self, bytes: u64, time: Duration) {
        self.quickest = self.quickest.min(time);
        let goal = self.quickest + DELAY;
        let share = |part: Duration| {
            u64::try_from(u128::from(bytes) * part.as_micros() / goal.as_micros()).unwrap_or(bytes)
        };
        self.late = if time > goal { self.late + bytes } else { 0 };
        // A short stall of a busy host delays one window. A queue also delays the next one.
        if self.late > self.bytes {
            self.bytes = self.bytes.saturating_sub(share((time - goal).min(goal / 2))).max(BYTES_MIN);
        } else if time <= goal && self.under_way >= self.bytes / 2 {
            // Quick answers say nothing about a window that is not used.
            self.bytes = (self.bytes + share(goal - time)).min(BYTES_MAX);
        }
        self.under_way = self.under_way.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Lets connections share a link with an endless queue for 30 s. Returns the used share of its rate in
    /// percent, and the longest wait in the queue in milliseconds.
    fn play(connections: usize, rate: u64, round_trip_ms: u64) -> (u64, u64) {
        let mut windows: Vec<Window> = (0..connections).map(|_| Window::default()).collect();
        let (mut now, mut free_at, mut longest, mut bytes, mut answers) = (0, 0, 0, 0, VecDeque::new());
        while now < 30_000_000 {
            for (number, window) in windows.iter_mut().enumerate() {
                while let Some(size) = window.room() {
                    window.wanted(size);
                    free_at = free_at.max(now) + size * 1_000_000 / rate;
                    longest = longest.max(free_at - now);
                    answers.push_back((free_at + round_trip_ms * 1000, now, number, size));
                }
            }
            let (at, asked_at, number, size) = answers.pop_front().unwrap();
            windows[number].arrived(size, Duration::from_micros(at - asked_at));
            (now, bytes) = (at, bytes + size);
        }
        (bytes * 100 / (rate * 30), longest / 1000)
    }

    #[test]
    fn copies_use_a_link_without_filling_its_queue() {
        let cases = [(1, 12_500_000, 1), (1, 125_000_000, 1), (9, 125_000_000, 1), (1, 50_000_000, 100)];
        for (connections, rate, round_trip_ms) in
            cases.into_iter().chain([(4, 12_500_000, 10), (9, 12_500_000, 1)])
        {
            let (used, wait_ms) = play(connections, rate, round_trip_ms);
            assert!(used >= 80 && wait_ms <= 30, "{connections} at {rate}: {used} %, {wait_ms} ms");
        }
    }
}
