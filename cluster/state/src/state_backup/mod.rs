//! The backups of the cluster's state in a target, and the import of such a backup into an empty cluster.
//!
//! * `import`: begins and ends an import
//! * `records`: which records an import copies, and how they are added
//! * `plan`: from which backup each VM and volume returns
//! * `adopt`: the volumes that have survived on storages
//! * `report`: what an import has not brought back
//! * `waiting`: what an import holds back until it is finished

mod adopt;
mod import;
mod plan;
mod records;
mod report;
mod waiting;

use std::sync::Arc;

use blixard_api::state_backup::Period;
use serde::{Deserialize, Serialize};

pub use self::import::{Import, ImportChange, ImportChoices, ImportSource, NewImport};
pub use self::plan::{Plan, Wanted};
pub use self::records::Imported;
use crate::access::AccessCommand;
use crate::backup::{BackupChange, BackupCommand, shortened};
use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{Answer, Command, Outcome, Refusal, State};

owns!(StateBackupRecord);

/// What the cluster knows about the backups of its state in targets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StateBackupRecord {
    /// Tells its snapshots from those of other clusters in the same target.
    pub cluster: Option<String>,
    /// The last upload.
    pub stored: Option<Stored>,
    /// Why the last attempt has failed.
    pub problem: Option<String>,
    /// The revision at which a backup of data last ended.
    pub data_revision: u64,
    /// First and last revision of the newest run of entries that only note requests or report uploads.
    quiet: (u64, u64),
    /// The import of another cluster's backup, until the operator finishes the restore.
    pub import: Option<Arc<Import>>,
}

impl Record for StateBackupRecord {
    type Key = ();

    fn key(&self) {}

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// An upload of the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// Name of the target.
    pub target: String,
    /// When that target was added. A later one with its name may have another place.
    pub target_created_at_ms: u64,
    /// When it ended, in milliseconds of Unix time.
    pub at_ms: u64,
    /// The newest revision in it.
    pub revision: u64,
    /// The times that the target had then.
    pub periods: Vec<Period>,
}

/// A change. Each can be repeated without a further effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StateBackupCommand {
    /// Sets the id by which targets know the cluster, unless it has one.
    Name(String),
    /// Records an upload.
    Stored(Stored),
    /// Records why an upload has failed.
    NotStored(String),
    /// Begins an import, or continues the present one. Legal if the cluster is empty.
    BeginImport(Box<NewImport>),
    /// Advances an import. Legal while it runs with this [`Import::attempt`].
    Import(u64, ImportChange),
}

impl From<StateBackupCommand> for Command {
    fn from(command: StateBackupCommand) -> Self {
        Self::StateBackup(Box::new(command))
    }
}

impl StateBackupCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Name(_) | Self::Stored(_) | Self::NotStored(_) => "report_state_backup",
            Self::BeginImport(_) => "restore_state",
            Self::Import(..) => "advance_state_restore",
        }
    }

    /// See [`Command::may_be_repeated`].
    pub fn may_be_repeated(&self) -> bool {
        true
    }
}

/// Why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StateBackupRefusal {
    /// The cluster has something that an import could replace.
    #[error("a backup of the state is restored only into an empty cluster, and this one has {0}")]
    NotEmpty(String),
    /// An unfinished import is from another backup.
    #[error("this cluster has begun to restore another backup or another time")]
    OtherImport,
    /// The import has ended, or was begun again.
    #[error("the restore has ended, or was begun again")]
    Outdated,
    /// A record does not fit into the cluster.
    #[error("{what} cannot be restored: {reason}")]
    Conflict {
        /// The record.
        what: String,
        /// Why not.
        reason: String,
    },
}

impl From<StateBackupRefusal> for Refusal {
    fn from(refusal: StateBackupRefusal) -> Self {
        Self::StateBackup(refusal)
    }
}

impl State {
    /// What the cluster knows about the backups of its state in targets.
    pub fn state_backup(&self) -> Option<&Arc<StateBackupRecord>> {
        self.state_backup.one()
    }

    /// The id by which targets know this cluster, once it has stored something.
    pub fn id_in_targets(&self) -> Option<&str> {
        self.state_backup()?.cluster.as_deref()
    }

    /// The last upload of the state, if it went to the present default target.
    pub fn stored_state(&self) -> Option<&Stored> {
        let target = self.backup_target(None).ok()?;
        let stored = self.state_backup()?.stored.as_ref();
        stored.filter(|stored| {
            stored.target == target.name && stored.target_created_at_ms == target.created_at_ms
        })
    }

    pub(crate) fn run_state_backup(&mut self, command: &StateBackupCommand, now_ms: u64) -> Outcome {
        match command {
            StateBackupCommand::Name(id) => self.edit_state_backup(|record| {
                record.cluster.get_or_insert_with(|| id.clone());
            }),
            StateBackupCommand::Stored(stored) => {
                self.edit_state_backup(|record| {
                    (record.stored, record.problem) = (Some(stored.clone()), None)
                });
            }
            StateBackupCommand::NotStored(reason) => {
                self.edit_state_backup(|record| record.problem = Some(shortened(reason)));
            }
            StateBackupCommand::BeginImport(new) => self.begin_import(new, now_ms)?,
            StateBackupCommand::Import(attempt, change) => self.advance_import(*attempt, change, now_ms)?,
        }
        Ok(Answer::Done)
    }

    /// Whether the last upload has the present state, apart from entries that a restore does not need.
    pub fn is_stored(&self) -> bool {
        let Some((record, stored)) = self.state_backup().zip(self.stored_state()) else { return false };
        let (first, last) = record.quiet;
        stored.revision >= self.revision
            || (last == self.revision && first <= stored.revision.saturating_add(1))
    }

    /// Notes what a command means for the next upload.
    pub(crate) fn follow_for_uploads(&mut self, command: &Command) {
        let (is_quiet, ends_backup) = match command {
            Command::Access(AccessCommand::Note { .. }) => (true, false),
            Command::StateBackup(it) => {
                (matches!(**it, StateBackupCommand::Stored(_) | StateBackupCommand::NotStored(_)), false)
            }
            Command::Backup(it) => {
                (false, matches!(**it, BackupCommand::Change { change: BackupChange::End { .. }, .. }))
            }
            _ => return,
        };
        let is_noted = |record: &StateBackupRecord| record.cluster.is_some() && (is_quiet || ends_backup);
        let Some(record) = self.state_backup.edit_if(&(), is_noted) else { return };
        if ends_backup {
            record.data_revision = self.revision;
        } else if record.quiet.1.saturating_add(1) == self.revision {
            record.quiet.1 = self.revision;
        } else {
            record.quiet = (self.revision, self.revision);
        }
    }

    fn edit_state_backup(&mut self, edit: impl FnOnce(&mut StateBackupRecord)) {
        let mut record = self.state_backup().map(|record| record.as_ref().clone()).unwrap_or_default();
        edit(&mut record);
        self.state_backup.put(record);
    }
}

#[cfg(test)]
pub(crate) mod tests;
