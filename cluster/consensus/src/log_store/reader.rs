//! Reads committed entries on a thread that may block, for backups.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};

use super::{LogStore, SENT_BYTES_MAX, Shared, read};
use crate::types::{Entry, LogId};

/// A handle that does not keep the log open.
pub(crate) struct WeakLog(Weak<Shared>);

impl LogStore {
    pub(crate) fn reader(&self) -> WeakLog {
        WeakLog(Arc::downgrade(&self.shared))
    }
}

impl WeakLog {
    /// The first entries of this range, without a gap. There are none if the log has lost the first one.
    pub fn entries(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        let shared = self.0.upgrade().ok_or_else(|| io::Error::other("the log is closed"))?;
        let range = shared.sizes.beginning(range, SENT_BYTES_MAX);
        let known_from = {
            let memory = shared.memory();
            if range.is_empty() || memory.purged.is_some_and(|id| id.index >= range.start) {
                return Ok(Vec::new());
            }
            if memory.recent.contains_key(&range.start) {
                return Ok(memory.recent.range(range).map(|(_, entry)| entry.clone()).collect());
            }
            memory.recent.first_key_value().map_or(u64::MAX, |(index, _)| *index).max(range.start)
        };
        let stored = shared.db.with(|db| read(db, &shared.vault, range.start, range.end.min(known_from)))?;
        let in_order =
            stored.into_iter().zip(range).take_while(|(entry, index)| entry.log_id.index == *index);
        Ok(in_order.map(|(entry, _)| entry).collect())
    }

    /// The newest entry that the log has lost.
    pub fn purged(&self) -> Option<LogId> {
        self.0.upgrade()?.memory().purged
    }
}
