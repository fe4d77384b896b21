//! Keeps a long list for a moment, so that its further pages do not each read all VMs again.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_api::VmId;
use blixard_util::locks::ignore_poison;
use serde_json::Value;

/// For how long further pages may show what the first one has seen.
const AGE_MAX: Duration = Duration::from_secs(10);
/// Most lists that are kept. The page of a list that was dropped is read anew.
const LISTS_MAX: usize = 8;

/// The position of a VM in a list.
pub type Position = (u64, VmId);
pub type Entries = Arc<[(Position, Value)]>;

/// The newest lists by their keys. A key names the caller and all filters.
pub struct Listings<K>(Mutex<VecDeque<(K, Instant, Entries)>>);

impl<K> Default for Listings<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: PartialEq> Listings<K> {
    /// Removes a list and returns it with its time, unless it is too old.
    pub fn take(&self, key: &K) -> Option<(Instant, Entries)> {
        let mut all = ignore_poison(self.0.lock());
        all.retain(|(_, read_at, _)| read_at.elapsed() < AGE_MAX);
        let at = all.iter().position(|(known, ..)| known == key)?;
        all.remove(at).map(|(_, read_at, entries)| (read_at, entries))
    }

    pub fn keep(&self, key: K, read_at: Instant, entries: Entries) {
        let mut all = ignore_poison(self.0.lock());
        all.push_front((key, read_at, entries));
        all.truncate(LISTS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_serves_only_its_own_key_and_only_while_it_is_new() {
        let (all, now) = (Listings::default(), Instant::now());
        all.keep("old", now - AGE_MAX, Entries::default());
        all.keep("new", now + AGE_MAX * 100, Entries::default());
        assert_eq!(
            ["other", "old", "new", "new"].map(|key| all.take(&key).is_some()),
            [false, false, true, false]
        );
    }
}
