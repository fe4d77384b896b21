//! Counts the work of a check and keeps its first fault. All waits are for work, so they fit any speed.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use blixard_util::locks::ignore_poison;
use blixard_witness::{Check, Outcomes};

/// How many things were right, or what was wrong.
pub type Checked = Result<u64, String>;

/// Only a thread that hangs needs this long for its rounds.
pub const PATIENCE: Duration = Duration::from_secs(300);
/// Shortest and longest pause between two rounds.
pub const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));
/// Rounds that an answer waits for. The first one may have begun before the question.
const ROUNDS: u64 = 4;

/// What one thread has checked since the last answer.
pub struct Tally {
    check: Check,
    /// Who does the work.
    subject: String,
    rounds: AtomicU64,
    work: AtomicU64,
    fault: Mutex<Option<String>>,
}

impl Tally {
    pub fn new(check: Check, subject: &str) -> Self {
        Self { check, subject: subject.into(), rounds: 0.into(), work: 0.into(), fault: Mutex::default() }
    }

    /// Adds a round.
    pub fn count(&self, checked: Checked) {
        match checked {
            Ok(work) => drop(self.work.fetch_add(work, SeqCst)),
            Err(fault) => {
                ignore_poison(self.fault.lock()).get_or_insert_with(|| format!("{}: {fault}", self.subject));
            }
        }
        self.rounds.fetch_add(1, SeqCst);
    }

    fn has_fault(&self) -> bool {
        ignore_poison(self.fault.lock()).is_some()
    }
}

/// Waits until each thread has done new rounds or has found a fault.
pub fn await_rounds(tallies: &[&Tally]) {
    let goals: Vec<u64> = tallies.iter().map(|tally| tally.rounds.load(SeqCst) + ROUNDS).collect();
    let begin = Instant::now();
    for (tally, goal) in tallies.iter().zip(goals) {
        while tally.rounds.load(SeqCst) < goal && !tally.has_fault() {
            // After its counter has gone back, Linux ends no sleep until the counter has caught up.
            if tallies.iter().any(|tally| tally.check == Check::Clock && tally.has_fault()) {
                return;
            }
            if begin.elapsed() > PATIENCE {
                tally.count(Err(format!("no progress for {} s", PATIENCE.as_secs())));
            }
            std::thread::sleep(PAUSE.0 * 4);
        }
    }
}

/// The results by check. The tallies begin again.
pub fn take(tallies: &[&Tally]) -> Outcomes {
    let mut outcomes = Outcomes::new();
    for tally in tallies {
        let outcome = outcomes.entry(tally.check).or_default();
        outcome.work += tally.work.swap(0, SeqCst);
        outcome.fault = outcome.fault.take().or(ignore_poison(tally.fault.lock()).take());
    }
    outcomes
}

/// Sleeps after a round that began at `begin`. So a slow guest does less, and leaves time to its host.
pub fn rest(begin: Instant) {
    std::thread::sleep(begin.elapsed().saturating_mul(3).clamp(PAUSE.0, PAUSE.1));
}

/// Starts a thread that nobody waits for.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    std::thread::Builder::new().name(name.into()).spawn(work).map(drop)
}

pub fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
