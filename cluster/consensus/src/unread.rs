//! The records that have changed since a task last read them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};

use blixard_util::locks::ignore_poison;

use crate::state::RecordKey;

/// Most records that are remembered for a task that does not ask for them.
const RECORDS_MAX: usize = 20_000;

/// The keys of these records, for one task.
#[derive(Debug)]
pub struct Unread {
    concerns: fn(&RecordKey) -> bool,
    keys: Mutex<Option<BTreeSet<RecordKey>>>,
}

impl Unread {
    /// Returns the keys, and forgets them. `None` stands for all, and is the result of the first call. Call
    /// it only while the state is locked, so both agree.
    pub fn take(&self) -> Option<BTreeSet<RecordKey>> {
        ignore_poison(self.keys.lock()).replace(BTreeSet::new())
    }

    fn note(&self, changed: Option<&BTreeSet<RecordKey>>) {
        let mut known = ignore_poison(self.keys.lock());
        match known.as_mut().filter(|keys| keys.len() < RECORDS_MAX).zip(changed) {
            Some((keys, changed)) => keys.extend(changed.iter().filter(|key| (self.concerns)(key)).cloned()),
            None => *known = None,
        }
    }
}

/// The tasks that follow changes.
#[derive(Debug, Default)]
pub(super) struct Readers(Mutex<Vec<Weak<Unread>>>);

impl Readers {
    pub(super) fn add(&self, concerns: fn(&RecordKey) -> bool) -> Arc<Unread> {
        let unread = Arc::new(Unread { concerns, keys: Mutex::default() });
        ignore_poison(self.0.lock()).push(Arc::downgrade(&unread));
        unread
    }

    /// Tells each task of changed records. `None` stands for all.
    pub(super) fn note(&self, changed: Option<&BTreeSet<RecordKey>>) {
        let tell = |reader: &Weak<Unread>| reader.upgrade().map(|it| it.note(changed)).is_some();
        ignore_poison(self.0.lock()).retain(tell);
    }
}
