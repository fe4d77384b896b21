//! Records when each part of the pause of a live move has ended, for the log.

use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use tokio::time::Instant;

/// The pause of one move.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    began: OnceLock<Instant>,
    ends: Mutex<Vec<(&'static str, Duration)>>,
}

impl Timeline {
    /// Notes that the pause begins, and returns that time.
    pub fn begin(&self) -> Instant {
        *self.began.get_or_init(Instant::now)
    }

    /// The time since the pause began, if it has.
    pub fn age(&self) -> Option<Duration> {
        self.began.get().map(Instant::elapsed)
    }

    /// Notes that a part has just ended.
    pub fn note(&self, part: &'static str) {
        ignore_poison(self.ends.lock()).extend(self.age().map(|age| (part, age)));
    }

    /// Lists the ends in milliseconds since the pause began. Durations would mislead, because parts overlap.
    pub fn text(&self) -> String {
        let show = |(part, age): &(&str, Duration)| format!("{part}={:.1}", age.as_secs_f64() * 1000.0);
        ignore_poison(self.ends.lock()).iter().map(show).collect::<Vec<_>>().join(" ")
    }
}
