//! This node's copy of the replicated state as the rest of the process sees it: readable at any time, with a
//! notification of each change and a bounded history of changes.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

use blixard_api::VmId;
use blixard_util::locks::ignore_poison;

use super::change_file::{ChangeFile, Span};
use super::event_file::{self, EventFile};
use super::history::Events;
use super::unread::{Readers, Unread};
use super::vault::Vault;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::state::changes::Tracker;
pub use crate::state::changes::{Change, Changed};
use crate::state::{RecordKey, State};
use crate::watch;

/// Most changes that are remembered for watchers that reconnect.
pub const HISTORY_MAX: usize = 8192;

#[derive(Debug, Default)]
struct History {
    changes: VecDeque<Change>,
    /// Newest revision whose change is no longer remembered.
    forgotten: u64,
}

impl History {
    fn add(&mut self, changes: Vec<Change>) {
        self.changes.extend(changes);
        while self.changes.len() > HISTORY_MAX {
            if let Some(oldest) = self.changes.pop_front() {
                self.forgotten = oldest.revision;
            }
        }
    }

    /// How many changes there are up to a revision.
    fn up_to(&self, revision: u64) -> usize {
        self.changes.partition_point(|change| change.revision <= revision)
    }
}

/// A watcher asks for changes that are no longer remembered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("changes up to revision {forgotten} are no longer remembered")]
pub struct Compacted {
    /// Newest forgotten revision.
    pub forgotten: u64,
}

/// The state as it was last applied.
#[derive(Debug)]
pub struct Replica {
    state: RwLock<State>,
    clock: Clock,
    revision: watch::Sender<u64>,
    /// Newest revision that a restart does not undo.
    stored: AtomicU64,
    history: Mutex<History>,
    tracker: Mutex<Tracker>,
    readers: Readers,
    file: Option<Mutex<ChangeFile>>,
    events: Events,
    event_file: Option<Mutex<EventFile>>,
    has_failed_to_store_events: AtomicBool,
    audit: AuditLog,
    /// When the newest start of each VM was applied here: number of the start, microseconds of
    /// CLOCK_MONOTONIC.
    applied: Mutex<HashMap<VmId, (u64, u64)>>,
}

impl Replica {
    /// A replica that holds this state.
    pub fn new(state: State, clock: Clock) -> Self {
        let forgotten = state.revision();
        Self {
            events: Events::new(&state),
            tracker: Mutex::new(Tracker::of(&state)),
            readers: Readers::default(),
            file: None,
            event_file: None,
            has_failed_to_store_events: AtomicBool::new(false),
            audit: AuditLog::default(),
            revision: watch::Sender::new(forgotten),
            stored: AtomicU64::new(forgotten),
            state: RwLock::new(state),
            clock,
            history: Mutex::new(History { changes: VecDeque::new(), forgotten }),
            applied: Mutex::new(HashMap::new()),
        }
    }

    /// The same with an audit log in this folder.
    pub(super) fn with_audit(self, folder: Option<std::path::PathBuf>) -> std::io::Result<Self> {
        let head = self.state().audit_head().seq;
        Ok(Self { audit: AuditLog::open(folder, head)?, ..self })
    }

    /// The same with the changes that earlier processes have stored in this folder.
    pub(super) fn with_changes(self, folder: Option<std::path::PathBuf>, vault: &Arc<Vault>) -> Self {
        let Some(folder) = folder else { return self };
        let incarnation = self.state().incarnation();
        let (file, stored) =
            ChangeFile::open(folder, Arc::clone(vault), incarnation, self.stored(), HISTORY_MAX);
        if let Some(Span { after, changes, .. }) = stored {
            let mut history = self.history();
            history.forgotten = after;
            history.add(changes);
        }
        Self { file: Some(Mutex::new(file)), ..self }
    }

    /// Loads the events that are stored in this folder, and stores new ones there.
    pub(super) fn with_events(self, folder: Option<std::path::PathBuf>) -> Self {
        let Some(folder) = folder else { return self };
        let opened = EventFile::open(&folder.join(event_file::FILE), self.events.begin());
        if let Err(error) = &opened {
            tracing::warn!(%error, "cannot open the file of events: they are lost when this node restarts");
        }
        let (file, older) = opened.ok().unzip();
        // The node applies `retention.events` later, and that setting may be higher than the default.
        self.events.keep(usize::MAX);
        self.events.restore(older.unwrap_or_default(), self.clock.now_ms());
        Self { event_file: file.map(Mutex::new), ..self }
    }

    /// Writes the events that the file lacks. After a failure, the next call writes them.
    pub(super) fn store_events(&self) {
        let Some(file) = &self.event_file else { return };
        let written = ignore_poison(file.lock()).update(&self.events);
        let failed_before = self.has_failed_to_store_events.swap(written.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (written, failed_before) {
            tracing::warn!(%error, "cannot write events");
        }
    }

    /// Whether the last call of [`Self::store_events`] failed.
    pub(super) fn has_failed_to_store_events(&self) -> bool {
        self.has_failed_to_store_events.load(Ordering::Relaxed)
    }

    /// Writes the changes that the file lacks. A failure only makes watchers list again after a restart.
    pub(super) fn store_changes(&self) {
        let Some(file) = &self.file else { return };
        let mut file = ignore_poison(file.lock());
        let incarnation = self.state().incarnation();
        let until = *self.revision.borrow();
        let span = {
            let history = self.history();
            let after = file.until().max(history.forgotten);
            if after >= until {
                return;
            }
            let changes =
                history.changes.range(history.up_to(after)..history.up_to(until)).cloned().collect();
            Span { incarnation, after, until, changes }
        };
        if let Err(error) = file.append(&span) {
            tracing::warn!(%error, "cannot store the newest changes for watchers");
        }
    }

    /// Replaces the files of changes by new ones.
    pub(super) fn rewrite_changes(&self) -> std::io::Result<()> {
        self.file.iter().try_for_each(|file| ignore_poison(file.lock()).clear())?;
        self.store_changes();
        Ok(())
    }

    /// Finds the changes of each entry. Lock it after the state.
    pub(super) fn tracker(&self) -> MutexGuard<'_, Tracker> {
        ignore_poison(self.tracker.lock())
    }

    /// Collects the changes of some records for one task, until it drops the result.
    pub fn follow(&self, concerns: fn(&RecordKey) -> bool) -> Arc<Unread> {
        self.readers.add(concerns)
    }

    /// The tasks that follow changes. Tell them while the state is locked.
    pub(super) fn readers(&self) -> &Readers {
        &self.readers
    }

    /// Who did what.
    pub fn audit(&self) -> &AuditLog {
        &self.audit
    }

    /// The state, locked for reading. Hold it only for a short time, because entries cannot be
    /// applied meanwhile.
    pub fn state(&self) -> RwLockReadGuard<'_, State> {
        ignore_poison(self.state.read())
    }

    pub(super) fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        ignore_poison(self.state.write())
    }

    fn history(&self) -> MutexGuard<'_, History> {
        ignore_poison(self.history.lock())
    }

    /// What happened in the cluster, for people.
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// Index of the newest applied entry. Receivers are notified of each change.
    pub fn revisions(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    /// Newest revision that is on disk: after a restart this node has applied at least this much. The state
    /// is written up to a second after it was applied.
    pub fn stored(&self) -> u64 {
        self.stored.load(Ordering::Acquire)
    }

    pub(super) fn set_stored(&self, revision: u64) {
        self.stored.store(revision, Ordering::Release);
    }

    /// When this start of a VM was applied here, in microseconds of CLOCK_MONOTONIC, if it was.
    pub fn applied_us(&self, vm: VmId, start: u64) -> Option<u64> {
        let applied = ignore_poison(self.applied.lock());
        applied.get(&vm).filter(|(s, _)| *s == start).map(|(_, us)| *us)
    }

    /// The changes after `revision`, oldest first: whole revisions, up to the one that reaches `limit`. The
    /// caller can continue after the last of them.
    ///
    /// # Errors
    /// [`Compacted`] when some of them are forgotten.
    pub fn changes_after(&self, revision: u64, limit: usize) -> Result<Vec<Change>, Compacted> {
        let history = self.history();
        if revision < history.forgotten {
            return Err(Compacted { forgotten: history.forgotten });
        }
        let begin = history.up_to(revision);
        let last = limit.checked_sub(1).and_then(|more| history.changes.get(begin.saturating_add(more)));
        let end = last.map_or(history.changes.len(), |last| history.up_to(last.revision));
        Ok(history.changes.range(begin..end).cloned().collect())
    }

    /// Records the time of new starts. Call it while the state is locked, so that no plan can precede it.
    pub(super) fn note_starts(&self, changes: &[Change]) {
        let (now, mut applied) = (self.clock.monotonic_us(), ignore_poison(self.applied.lock()));
        for change in changes {
            match &change.what {
                Changed::Vm(vm) if applied.get(&vm.id).is_none_or(|(start, _)| *start != vm.start) => {
                    applied.insert(vm.id, (vm.start, now));
                }
                Changed::Vm(_) | Changed::Item(_) | Changed::ItemGone(_) => {}
                Changed::VmGone(vm) => {
                    applied.remove(&vm.id);
                }
            }
        }
    }

    /// Notifies all watchers of changes that are in the state now.
    pub(super) fn publish(&self, revision: u64, changes: Vec<Change>) {
        if !changes.is_empty() {
            self.history().add(changes);
        }
        self.revision.send_replace(revision);
    }

    /// Stores an event that reports the gap between this state and `next`. Call it before `next` is stored.
    pub(super) fn store_gap_before(&self, next: &State) {
        self.events.replaced(next, self.clock.now_ms());
        self.store_events();
    }

    /// Replaces the whole state, after [`Self::store_gap_before`].
    pub(super) fn replace(&self, state: State) {
        let revision = state.revision();
        *self.tracker() = Tracker::of(&state);
        {
            let mut present = self.state_mut();
            *present = state;
            self.readers.note(None);
        }
        *self.history() = History { changes: VecDeque::new(), forgotten: revision };
        self.revision.send_replace(revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watcher_that_was_disconnected_for_too_long_gets_an_error() {
        let replica = Replica::new(State::default(), Clock::default());
        let vm = Arc::new(crate::state::testing::vm());
        for revision in 1..=(HISTORY_MAX as u64 + 2) {
            let change = Change { revision, what: Changed::Vm(Arc::clone(&vm)) };
            replica.publish(revision, vec![change]);
        }
        assert_eq!(replica.changes_after(0, 10).unwrap_err(), Compacted { forgotten: 2 });
        let changes = replica.changes_after(2, 3).unwrap();
        assert_eq!(changes.iter().map(|c| c.revision).collect::<Vec<_>>(), [3, 4, 5]);
    }

    #[test]
    fn a_revision_that_changes_more_vms_than_the_history_holds_is_returned_whole() {
        let replica = Replica::new(State::default(), Clock::default());
        let vm = Arc::new(crate::state::testing::vm());
        for (revision, count) in [(1, 1), (2, 5), (3, 1)] {
            let change = Change { revision, what: Changed::Vm(Arc::clone(&vm)) };
            replica.publish(revision, vec![change; count]);
        }
        let revisions = |after, limit| {
            let changes = replica.changes_after(after, limit).unwrap();
            changes.iter().map(|change| change.revision).collect::<Vec<_>>()
        };
        assert_eq!(revisions(0, 1), [1]);
        assert_eq!(revisions(0, 2), [1, 2, 2, 2, 2, 2]);
        assert_eq!(revisions(2, 2), [3]);
        assert!(revisions(3, 2).is_empty());
    }
}
