//! Sampling: of the lines that one place in the code logs within a second, the first ones are written, and
//! then each hundredth.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

const PERIOD: Duration = Duration::from_secs(1);
const ONE_OF: u32 = 100;

/// The lines of one place since the beginning of its period.
struct Count {
    since: Instant,
    lines: u32,
}

impl Count {
    fn admits(&mut self, burst: u32, now: Instant) -> bool {
        if now.duration_since(self.since) >= PERIOD {
            *self = Self { since: now, lines: 0 };
        }
        self.lines = self.lines.saturating_add(1);
        self.lines.saturating_sub(burst).is_multiple_of(ONE_OF)
    }
}

pub struct Sampler {
    burst: AtomicU32,
    left_out: AtomicU64,
    places: Mutex<HashMap<Identifier, Count, BuildHasherDefault<DefaultHasher>>>,
}

impl Sampler {
    pub const fn new() -> Self {
        let places = Mutex::new(HashMap::with_hasher(BuildHasherDefault::new()));
        Self { burst: AtomicU32::new(0), left_out: AtomicU64::new(0), places }
    }

    pub fn set_burst(&self, lines: u32) {
        self.burst.store(lines, Ordering::Relaxed);
    }

    pub fn left_out(&self) -> u64 {
        self.left_out.load(Ordering::Relaxed)
    }
}

/// The layer that asks a sampler about each event.
pub struct Sampling(pub &'static Sampler);

impl<S: Subscriber> Layer<S> for Sampling {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let burst = self.0.burst.load(Ordering::Relaxed);
        let (level, target) = (*event.metadata().level(), event.metadata().target());
        // A warning may be the only record of what has happened to a VM.
        if burst == 0 || level == Level::ERROR || (level == Level::WARN && target != "request") {
            return true;
        }
        let (now, mut places) = (Instant::now(), ignore_poison(self.0.places.lock()));
        let count = places.entry(event.metadata().callsite()).or_insert(Count { since: now, lines: 0 });
        let is_admitted = count.admits(burst, now);
        self.0.left_out.fetch_add(u64::from(!is_admitted), Ordering::Relaxed);
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_burst_each_hundredth_line_is_written_until_the_next_second() {
        let now = Instant::now();
        let mut count = Count { since: now, lines: 0 };
        let written: Vec<u32> = (1..=300).filter(|_| count.admits(3, now)).collect();
        assert_eq!(written, [1, 2, 3, 103, 203]);
        assert!(count.admits(3, now + PERIOD));
    }
}
