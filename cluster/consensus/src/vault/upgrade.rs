//! Removes the plain text of a lower feature level from the files, while the member runs.
//!
//! Free pages of a database keep their content, so each database is copied to a new file that replaces it.
//! The keyring records the end. After a crash all steps are repeated.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Vault, set_complete};
use crate::Consensus;
use crate::log_queue::WeakQueue;
use crate::log_store::LogStore;
use crate::state::upgrade::SHARED_LEVEL;
use crate::state::{Command, Proposal};
use crate::state_store::{StateStore, WeakStore};

/// The stores of a member. This does not keep their files open.
pub(crate) struct Migration {
    log: WeakQueue,
    state: WeakStore,
    running: tokio::sync::Mutex<()>,
}

impl Migration {
    pub fn new(log: &LogStore, state: &StateStore) -> Arc<Self> {
        Arc::new(Self { log: log.weak(), state: state.weak(), running: tokio::sync::Mutex::default() })
    }
}

impl Vault {
    /// Takes the level of the stored state. It is lower than the keyring's after a backup was unpacked over
    /// newer files.
    pub(crate) fn start_at(&self, level: u32) -> io::Result<()> {
        if let Some(mut keyring) = self.keyring().filter(|_| (1..SHARED_LEVEL).contains(&level)) {
            self.is_on.store(false, Ordering::Relaxed);
            set_complete(&mut keyring, false)?;
        }
        self.note_level(level);
        Ok(())
    }

    /// Begins to encrypt if a cluster of this level does.
    pub(crate) fn note_level(&self, level: u32) {
        if level < SHARED_LEVEL || self.is_on() {
            return;
        }
        let Some(mut keyring) = self.keyring() else { return };
        self.is_on.store(true, Ordering::Relaxed);
        if !self.has_plain_text.load(Ordering::Relaxed) {
            // A failure only causes a needless migration.
            set_complete(&mut keyring, true).ok();
        }
    }

    /// Takes the level from the first command of a cluster. A new member stores many entries before it
    /// applies that one.
    pub(crate) fn note_command(&self, json: &[u8]) {
        if self.keyring.is_some()
            && !self.is_on()
            && memchr::memmem::find(json, br#""init_cluster":"#).is_some()
            && let Ok(proposal) = serde_json::from_slice::<Proposal>(json)
            && let Command::InitCluster { feature_level, .. } = proposal.command
        {
            self.note_level(feature_level);
        }
    }
}

impl Consensus {
    /// The encryption of this member's files.
    pub fn vault(&self) -> &Arc<Vault> {
        &self.vault
    }

    /// Encrypts the values that were stored at a lower feature level, unless that is done. After an error the
    /// member continues with its old files.
    pub async fn encrypt_old_values(&self) -> io::Result<()> {
        let _alone = self.migration.running.lock().await;
        let Some(folder) = self.vault.unmigrated() else { return Ok(()) };
        self.migration.state.migrate(folder.clone()).await?;
        self.migration.log.migrate(folder).await?;
        self.vault.keyring().map_or(Ok(()), |mut keyring| set_complete(&mut keyring, true))?;
        tracing::info!("all environment values in this node's log and state are encrypted now");
        Ok(())
    }
}
