//! The newest events of the cluster, as this node derived them from the entries that it applied.
//!
//! They are kept in memory, where requests read them. They are written to a file together with the state, so
//! a slow disk delays neither the log nor requests.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_api::ProjectName;
use blixard_api::event::{Event, Subject};
use blixard_util::locks::ignore_poison;

use super::silences::Silences;
use crate::state::events::Chronicle;
use crate::state::{Proposal, RecordKey, State};

/// Most events that a node keeps, until [`Events::keep`] is called.
pub const EVENTS_MAX: usize = 16_384;

/// The newest events.
#[derive(Debug)]
pub struct Events {
    /// See [`Events::begin`].
    begin: u64,
    kept: Mutex<Kept>,
}

#[derive(Debug)]
struct Kept {
    chronicle: Chronicle,
    /// Oldest first.
    events: VecDeque<Arc<Event>>,
    most: usize,
    silences: Silences,
}

impl Events {
    /// Continues from this state.
    pub fn new(state: &State) -> Self {
        let (chronicle, silences) = (Chronicle::of(state), Silences::default());
        let kept = Kept { chronicle, events: VecDeque::new(), most: EVENTS_MAX, silences };
        Self { begin: state.revision(), kept: Mutex::new(kept) }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        ignore_poison(self.kept.lock())
    }

    /// Keeps so many events from now on.
    pub fn keep(&self, most: usize) {
        let mut kept = self.kept();
        kept.most = most;
        kept.cut();
    }

    /// How many events are kept at most.
    pub fn most(&self) -> usize {
        self.kept().most
    }

    /// Adds the events of a command that has just been applied and has changed these records.
    pub(super) fn note(&self, state: &State, proposal: &Proposal, changed: &BTreeSet<RecordKey>) {
        let mut kept = self.kept();
        let new = kept.chronicle.note(state, proposal, changed);
        new.iter().for_each(|event| kept.silences.note(event));
        kept.events.extend(new.into_iter().map(Arc::new));
        kept.cut();
    }

    /// The whole state was replaced by a copy from another node.
    pub(super) fn replaced(&self, state: &State, now_ms: u64) {
        let mut kept = self.kept();
        (kept.chronicle, kept.silences) = (Chronicle::of(state), Silences::default());
        kept.events.push_back(Arc::new(gap(state.revision(), now_ms)));
        kept.cut();
    }

    /// Revision of the state with which this process began. Later events are derived by this process, so
    /// only earlier ones are missing.
    pub fn begin(&self) -> u64 {
        self.begin
    }

    /// Adds the events up to [`Self::begin`], oldest first. If there are none although there was a state, an
    /// event says so.
    pub fn restore(&self, older: Vec<Event>, now_ms: u64) {
        let missing = (older.is_empty() && self.begin > 0).then(|| gap(self.begin, now_ms));
        let mut kept = self.kept();
        for event in older.into_iter().chain(missing).rev() {
            kept.events.push_front(Arc::new(event));
        }
        let mut silences = Silences::default();
        kept.events.iter().for_each(|event| silences.note(event));
        kept.silences = silences;
        kept.cut();
    }

    /// Since when a node or its agent has not worked, in milliseconds of Unix time, if the events tell.
    pub fn silent_since_ms(&self, node: &str) -> Option<u64> {
        self.kept().silences.since_ms(node)
    }

    /// The events after a revision, oldest first.
    pub fn after(&self, revision: u64) -> Vec<Arc<Event>> {
        let kept = self.kept();
        let begin = kept.events.partition_point(|event| event.revision <= revision);
        kept.events.range(begin..).cloned().collect()
    }
}

impl Kept {
    fn cut(&mut self) {
        let excess = self.events.len().saturating_sub(self.most);
        self.events.drain(..excess);
    }
}

/// Says that events up to this revision may be missing.
fn gap(revision: u64, now_ms: u64) -> Event {
    Event {
        revision,
        at_ms: now_ms,
        subject: Subject::History,
        action: "gap".into(),
        name: "events".into(),
        project: ProjectName::default(),
        id: None,
        node: String::new(),
        image: String::new(),
        reason: "earlier events may be missing: this node got the state without its history".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use crate::state::testing::{Cluster, create, id};

    fn actions(events: &Events, after: u64) -> Vec<String> {
        events.after(after).iter().map(|event| format!("{} {}", event.name, event.action)).collect()
    }

    #[test]
    fn events_of_earlier_processes_come_first_and_a_copied_state_shows_a_gap() {
        let mut cluster = Cluster::new(16);
        cluster.state.take_changed();
        let events = Events::new(&cluster.state);
        assert_eq!(events.begin(), cluster.state.revision());
        let mut run = |command: Command| {
            let proposal = Proposal { now_ms: 1, key: None, by: None, command };
            let revision = cluster.state.revision() + 1;
            cluster.state.apply(revision, &proposal).unwrap();
            let changed = cluster.state.take_changed();
            events.note(&cluster.state, &proposal, &changed);
            revision
        };
        let made = run(create(1, "a"));
        let mut older = events.after(0).first().unwrap().as_ref().clone();
        (older.name, older.revision) = ("old".into(), 1);
        events.restore(vec![older], 1);
        assert_eq!(actions(&events, 0), ["old created", "a created", "a placed"]);
        assert_eq!(actions(&events, made), [""; 0]);
        run(Command::DeleteVm { id: id(1), force: true, if_generation: None });
        assert_eq!(actions(&events, made), ["a removing"]);
        events.replaced(&cluster.state, 1);
        assert_eq!(actions(&events, made), ["a removing", "events gap"]);
    }

    #[test]
    fn a_state_without_history_reports_a_gap_and_a_new_cluster_does_not() {
        let new = Events::new(&State::default());
        new.restore(vec![], 1);
        assert!(new.after(0).is_empty());
        let upgraded = Events::new(&Cluster::new(16).state);
        upgraded.restore(vec![], 1);
        assert_eq!(actions(&upgraded, 0), ["events gap"]);
    }

    #[test]
    fn the_oldest_events_are_dropped_first() {
        let events = Events::new(&State::default());
        let event = |revision| Event { revision, ..gap(0, 0) };
        events.restore((1..=EVENTS_MAX as u64 + 5).map(event).collect(), 1);
        let left = events.after(0);
        assert_eq!((left.len(), left[0].revision), (EVENTS_MAX, 6));
    }
}
