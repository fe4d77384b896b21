//! The events of a run, in order. They are hashed, so that two runs can be compared, and printed on request.
//! The first error ends the run.

use std::fmt::Display;
use std::hash::Hasher;
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use tokio::time::Instant;

#[derive(Debug)]
struct Events {
    begin: Instant,
    count: u64,
    /// FNV-1a of all events with their times.
    hash: u64,
    print: bool,
    wrong: Option<String>,
}

/// The events of one run. Clones belong to the same run.
#[derive(Debug, Clone)]
pub struct Trace(Arc<Mutex<Events>>);

impl Trace {
    /// A trace without events.
    pub fn new(print: bool) -> Self {
        let begin = Instant::now();
        Self(Arc::new(Mutex::new(Events {
            begin,
            count: 0,
            hash: fnv::FnvHasher::default().finish(),
            print,
            wrong: None,
        })))
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        ignore_poison(self.0.lock())
    }

    /// Records an event.
    #[expect(clippy::print_stderr, reason = "a trace is asked for by a user at a terminal")]
    pub fn note(&self, what: impl Display) {
        let mut events = self.events();
        let at_us = events.begin.elapsed().as_micros();
        let line = format!("{:>8}.{:03} {what}", at_us / 1000, at_us % 1000);
        let mut hasher = fnv::FnvHasher::with_key(events.hash);
        hasher.write(line.as_bytes());
        events.hash = hasher.finish();
        events.count += 1;
        if events.print {
            eprintln!("{line}");
        }
    }

    /// Records an error. Only the first one is kept.
    pub fn wrong(&self, what: impl Display) {
        self.note(format_args!("WRONG {what}"));
        let mut events = self.events();
        if events.wrong.is_none() {
            events.wrong = Some(what.to_string());
        }
    }

    /// The first error.
    pub fn found(&self) -> Option<String> {
        self.events().wrong.clone()
    }

    /// The number of events, and the hash of all of them.
    pub fn sum(&self) -> (u64, u64) {
        let events = self.events();
        (events.count, events.hash)
    }
}
