//! Decides how fast a node sends whole files to several members.
//!
//! Each receiver keeps its own link free, but together they can fill that of the sender. They report when an
//! answer has waited in a queue, so the sender can find its pace as they do.

use std::sync::Mutex;
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::Pace;

/// Most connections over which a node sends pieces.
const PLACES: usize = 24;

/// What the connections of a sender share.
pub(in crate::transfer) struct Uplink {
    /// Further members are refused, and take pieces from those that have a place.
    pub places: Semaphore,
    pace: Mutex<Pace>,
}

impl Default for Uplink {
    fn default() -> Self {
        Self { places: Semaphore::new(PLACES), pace: Mutex::default() }
    }
}

impl Uplink {
    /// The time at which a want may be answered. `queued` is what it reports about the answer before it.
    pub(super) fn due(&self, length: u64, queued: Option<Duration>, now: Instant) -> Instant {
        // The pace of a single receiver covers this link too.
        if self.places.available_permits() + 1 >= PLACES {
            return now;
        }
        let mut pace = ignore_poison(self.pace.lock());
        pace.arrived(length, queued, now);
        pace.reserve(length, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The share of 10 s in percent for which a link works, if wants keep it busy.
    fn used(receivers: u32, queued: Option<Duration>) -> u32 {
        let (uplink, begin, answer) = (Uplink::default(), Instant::now(), Duration::from_millis(1));
        let _places = uplink.places.try_acquire_many(receivers).unwrap();
        let (mut now, mut answers) = (begin, 0);
        while now < begin + Duration::from_secs(10) {
            now = uplink.due(16 << 10, queued, now).max(now) + answer;
            answers += 1;
        }
        answers / 100
    }

    #[test]
    fn only_a_full_link_with_several_receivers_is_paced() {
        let queued = Some(Duration::from_millis(12));
        assert!((90..96).contains(&used(9, queued)), "{}", used(9, queued));
        assert_eq!((used(1, queued), used(9, None)), (100, 100));
    }
}
