//! Holds vCPU threads or lets them run, and reads the state of held ones.
//!
//! ```text
//!   vCPU thread:  loop { clear the kick; held? ─ yes ─► park ──► again
//!                                              └ no ──► run until kicked }
//!   I/O thread:   hold; kick each thread; wait until all are parked
//! ```
//!
//! A kick that comes before the thread runs the guest must end that run as well. So the thread clears the
//! kick before it checks `held?`, never after. `loom_test.rs` tries all interleavings.

use blixard_util::locks::ignore_poison;

use crate::sync::{Arc, AtomicBool, Condvar, Mutex, MutexGuard, Ordering};

/// The state of the gate and its threads. `Q` is what a thread needs to read its state `S`.
struct Parked<Q, S> {
    hold: bool,
    waiting: usize,
    /// Threads that have ended.
    ended: usize,
    /// Number of requests for states so far.
    number: u64,
    question: Option<Arc<Q>>,
    answers: Vec<(u8, S)>,
}

/// Holds all vCPU threads or lets them run. They are held at first. Held threads read their state on request.
pub struct Gate<Q, S> {
    /// Copy of `Parked::hold` that can be read without the lock.
    hold: AtomicBool,
    parked: Mutex<Parked<Q, S>>,
    changed: Condvar,
}

impl<Q, S> Gate<Q, S> {
    /// A closed gate.
    pub fn new() -> Self {
        let parked = Parked { hold: true, waiting: 0, ended: 0, number: 0, question: None, answers: vec![] };
        Self { hold: AtomicBool::new(true), parked: Mutex::new(parked), changed: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Parked<Q, S>> {
        ignore_poison(self.parked.lock())
    }

    fn wait<'a>(&self, parked: MutexGuard<'a, Parked<Q, S>>) -> MutexGuard<'a, Parked<Q, S>> {
        ignore_poison(self.changed.wait(parked))
    }

    /// Closes or opens the gate. Running threads notice only when they look, so the caller must kick them
    /// after closing it.
    pub fn set(&self, hold: bool) {
        let mut parked = self.lock();
        parked.hold = hold;
        self.hold.store(hold, Ordering::SeqCst);
        drop(parked);
        self.changed.notify_all();
    }

    /// Whether it is closed.
    pub fn is_held(&self) -> bool {
        self.hold.load(Ordering::SeqCst)
    }

    /// Holds thread `index` while the gate is closed. `save` reads the thread's state.
    pub fn park(&self, index: u8, save: &dyn Fn(&Q) -> S) {
        let mut parked = self.lock();
        let mut answered = parked.number;
        parked.waiting += 1;
        self.changed.notify_all();
        while parked.hold {
            match &parked.question {
                Some(question) if parked.number != answered => {
                    answered = parked.number;
                    let question = question.clone();
                    drop(parked);
                    let state = save(&question);
                    parked = self.lock();
                    parked.answers.push((index, state));
                    self.changed.notify_all();
                }
                _ => parked = self.wait(parked),
            }
        }
        parked.waiting -= 1;
    }

    /// Waits until `count` threads are parked or have ended.
    pub fn wait_for(&self, count: usize) {
        let mut parked = self.lock();
        while parked.waiting < count {
            parked = self.wait(parked);
        }
    }

    /// The states of `count` parked threads, by index; `None` if one has ended.
    pub fn save(&self, count: usize, question: Q) -> Option<Vec<S>> {
        let mut parked = self.lock();
        parked.answers.clear();
        parked.number += 1;
        parked.question = Some(Arc::new(question));
        self.changed.notify_all();
        while parked.answers.len() + parked.ended < count {
            parked = self.wait(parked);
        }
        if parked.ended > 0 {
            return None;
        }
        let mut answers = std::mem::take(&mut parked.answers);
        drop(parked);
        answers.sort_by_key(|(index, _)| *index);
        Some(answers.into_iter().map(|(_, state)| state).collect())
    }

    /// Marks the calling thread as ended. It counts as parked from now on.
    pub fn end(&self) {
        let mut parked = self.lock();
        parked.waiting += 1;
        parked.ended += 1;
        self.changed.notify_all();
    }
}

impl<Q, S> Default for Gate<Q, S> {
    fn default() -> Self {
        Self::new()
    }
}
