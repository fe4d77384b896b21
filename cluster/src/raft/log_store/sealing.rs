//! Passes the entries of the log through the vault.

use std::borrow::Cow;
use std::io;
use std::path::Path;

use openraft::EntryPayload;

use super::{CACHE_BYTES, LOG, LogStore, META, Writer, io_error};
use crate::raft::catching_up::Target;
use crate::raft::codec::{self, Reader};
use crate::raft::log_queue::WeakQueue;
use crate::raft::storage;
use crate::raft::types::{Command, Entry};
use crate::raft::vault::{Vault, upgrade};

/// Turns an encoded entry into its stored form.
pub(super) fn seal(vault: &Vault, entry: &mut Vec<u8>) -> io::Result<()> {
    let Some(json) = codec::command_of(entry) else { return Ok(()) };
    vault.note_command(json);
    let Cow::Owned(sealed) = vault.seal(json)? else { return Ok(()) };
    codec::replace_command(entry, &sealed)
}

/// Reads a stored entry.
pub(super) fn decode(vault: &Vault, stored: &[u8]) -> io::Result<Entry> {
    let mut entry = Reader(stored).entry()?;
    if let Some(Cow::Owned(json)) = codec::command_of(stored).map(|it| vault.unseal(it)).transpose()? {
        entry.payload = EntryPayload::Normal(Command::from_bytes(&json));
    }
    Ok(entry)
}

impl LogStore {
    pub(in crate::raft) fn weak(&self) -> WeakQueue {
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
        upgrade::rewrite(&shared.db, (folder, storage::LOG), CACHE_BYTES, &shared.writes, |copying| {
            copying.table(LOG, |mut entry| seal(&shared.vault, &mut entry).map(|()| entry))?;
            copying.table(META, Ok)?;
            Target::copy(&copying.from, &copying.to).map_err(io_error)
        })
    }
}
