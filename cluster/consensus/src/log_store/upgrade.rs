//! Seals the entries that were stored as plain text.

use std::io;
use std::path::Path;

use super::sealing::seal;
use super::{CACHE_BYTES, LOG, LogStore, META, Writer};
use crate::catching_up::Target;
use crate::db::io_error;
use crate::file_names;
use crate::log_queue::WeakQueue;
use crate::upgrade::rewrite;

impl LogStore {
    pub(crate) fn weak(&self) -> WeakQueue {
        self.jobs.weak()
    }
}

impl Writer {
    /// Removes all plain text from the journal and the database in this folder.
    pub(super) fn migrate(&mut self, folder: &Path) -> io::Result<()> {
        let shared = std::sync::Arc::clone(&self.shared);
        let emptied = shared.writes.count(|| self.store().and_then(|()| self.journal.erase()));
        self.failed |= emptied.is_err();
        emptied?;
        rewrite::rewrite(&shared.db, (folder, file_names::LOG), CACHE_BYTES, &shared.writes, |copying| {
            copying.table(LOG, |mut entry| seal(&shared.vault, &mut entry).map(|()| entry))?;
            copying.table(META, Ok)?;
            Target::copy(&copying.from, &copying.to).map_err(io_error)
        })
    }
}
