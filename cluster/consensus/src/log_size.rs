//! Limits the size of the log in bytes. openraft takes snapshots and cuts the log by the number of entries
//! only, and one entry may be as large as the largest request.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;

#[derive(Debug, Default)]
struct Table {
    /// For each entry, the bytes of all entries up to its end since the log was opened.
    ends: BTreeMap<u64, u64>,
    /// The same for the newest entry that was removed as part of a snapshot.
    purged: u64,
}

impl Table {
    /// The bytes of all entries before this one.
    fn before(&self, index: u64) -> u64 {
        // The last entry needs no search, and is the usual answer.
        let last = self.ends.last_key_value().filter(|(last, _)| **last < index);
        last.or_else(|| self.ends.range(..index).next_back()).map_or(self.purged, |(_, end)| *end)
    }
}

/// The sizes of the entries in the log. Clones are the same ones.
#[derive(Debug, Clone, Default)]
pub(super) struct Sizes(Arc<Mutex<Table>>);

impl Sizes {
    fn table(&self) -> MutexGuard<'_, Table> {
        ignore_poison(self.0.lock())
    }

    /// Adds an entry.
    pub(super) fn add(&self, index: u64, bytes: usize) {
        let mut table = self.table();
        let end = table.before(index).saturating_add(u64::try_from(bytes).unwrap_or(u64::MAX));
        table.ends.insert(index, end);
    }

    /// Removes the entries from this one on.
    pub(super) fn truncate_from(&self, index: u64) {
        self.table().ends.split_off(&index);
    }

    /// Removes the entries before this one.
    pub(super) fn purge_before(&self, index: u64) {
        let mut table = self.table();
        table.purged = table.before(index);
        table.ends = table.ends.split_off(&index);
    }

    /// The bytes of these entries.
    pub(super) fn of(&self, entries: Range<u64>) -> u64 {
        let table = self.table();
        table.before(entries.end).saturating_sub(table.before(entries.start))
    }

    /// The longest beginning of this range with at most `bytes`. It has at least the first entry.
    pub(super) fn beginning(&self, entries: Range<u64>, bytes: u64) -> Range<u64> {
        let table = self.table();
        let most = table.before(entries.start).saturating_add(bytes);
        let beyond = table.ends.range(entries.start..).find(|(_, end)| **end > most);
        let end = beyond.map_or(entries.end, |(index, _)| (*index).max(entries.start.saturating_add(1)));
        entries.start..end.min(entries.end)
    }

    /// The last entry to remove so that at most `bytes` are left before the entry `end`.
    pub(super) fn excess(&self, end: u64, bytes: u64) -> Option<u64> {
        let table = self.table();
        let gone = table.before(end).saturating_sub(bytes);
        if gone <= table.purged {
            return None;
        }
        table.ends.iter().find(|(_, end)| **end >= gone).map(|(index, _)| *index)
    }

    /// The last missing entry that has later ones behind it. The log begins with the entry `next`.
    pub(super) fn missing(&self, mut next: u64) -> Option<u64> {
        let mut missing = None;
        for index in self.table().ends.keys() {
            missing = if *index == next { missing } else { index.checked_sub(1) };
            next = index.saturating_add(1);
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::{Duration, Instant};

    use openraft::storage::RaftLogReader;
    use redb::{Database, DatabaseError, StorageBackend};
    use tempfile::TempDir;

    use super::super::log_store::{LogStore, Writer};
    use super::super::storage::{Folder, Storage};
    use super::super::tests::{begin, proposal};
    use super::super::{Consensus, ELECTION_TIMEOUT_MS, Opening};
    use crate::clock::Clock;
    use crate::state::{Command, NodeId};

    /// A folder whose log is cut after 64 KiB.
    struct SmallLog(Folder);

    impl Storage for SmallLog {
        fn open(&self, name: &str, cache_bytes: usize) -> Result<Database, DatabaseError> {
            self.0.open(name, cache_bytes)
        }

        fn journal(&self) -> io::Result<(Box<dyn StorageBackend>, usize)> {
            self.0.journal()
        }

        fn log_bytes_max(&self) -> u64 {
            64 << 10
        }

        fn run(&self, writer: Writer) -> io::Result<()> {
            self.0.run(writer)
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_log_of_few_large_entries_is_cut_and_keeps_some_for_members_that_are_behind() {
        let folder = TempDir::new().unwrap();
        let storage = SmallLog(Folder::new(folder.path()));
        let opening = Opening {
            storage: &storage,
            node: NodeId(1),
            founder: true,
            others: None,
            snapshot_after: 10_000,
            election_timeout_ms: ELECTION_TIMEOUT_MS,
            connector: None,
            clock: Clock::default(),
        };
        let consensus = Consensus::open(opening).await.unwrap();
        consensus.replayed().await.unwrap();
        begin(&consensus).await;
        let until = Instant::now() + Duration::from_secs(120);
        let mut last = 0;
        // The log is cut in the background, after the replies.
        while last < 40 || consensus.numbers().purged + 20 < last {
            // After 10,000 entries the log would be cut because of their number.
            assert!(last < 5_000 && Instant::now() < until, "{:?}", consensus.numbers());
            let large = Command::DeleteImage { name: "x".repeat(10 << 10) };
            last = consensus.propose(proposal(large)).await.unwrap().0;
        }
        consensus.shutdown().await;
        let (mut log, _) = LogStore::open(&storage).unwrap();
        let left = log.try_get_log_entries(..).await.unwrap().len();
        assert!((6..=20).contains(&left), "{left} entries are left");
    }
}
