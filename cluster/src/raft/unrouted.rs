//! The records that have changed since this node last derived the routing of its host.

use std::collections::BTreeSet;
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;

use crate::state::{RecordKey, routing};

/// Most records that are remembered while netd hangs.
const RECORDS_MAX: usize = 100_000;

/// The keys of these records. `None` stands for all. Use it only while the state is locked, so both agree.
#[derive(Debug, Default)]
pub struct Unrouted(Mutex<Option<BTreeSet<RecordKey>>>);

impl Unrouted {
    pub(super) fn note(&self, changed: &BTreeSet<RecordKey>) {
        let mut known = ignore_poison(self.0.lock());
        match known.as_mut().filter(|keys| keys.len() < RECORDS_MAX) {
            Some(keys) => keys.extend(changed.iter().filter(|key| routing::concerns(key)).cloned()),
            None => *known = None,
        }
    }

    pub(super) fn note_all(&self) {
        *ignore_poison(self.0.lock()) = None;
    }

    /// Returns the keys, and forgets them. There can be only one caller.
    pub fn take(&self) -> Option<BTreeSet<RecordKey>> {
        ignore_poison(self.0.lock()).replace(BTreeSet::new())
    }
}
