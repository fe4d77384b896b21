//! Begins and ends the import of another cluster's backup.
//!
//! The record names only the backup. Each leader reads it from the target again, and adds what is missing.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::cluster::DownLimit;
use blixard_api::restore::Difference;
use blixard_api::sizes::Sizes;
use blixard_api::state_backup::{RestoreCounts, StateRestorePhase};
use serde::{Deserialize, Serialize};

use super::{Imported, StateBackupCommand, StateBackupRefusal, shortened};
use crate::backup::{BackupCommand, TargetRecord};
use crate::{Command, DEFAULT_NETWORK, Refusal, Resource, State};

/// Where the imported state is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSource {
    /// Name of the target.
    pub target: String,
    /// The id of the cluster that has stored it.
    pub cluster: String,
    /// The id of its snapshot.
    pub snapshot: String,
    /// The base and log in that snapshot. A later snapshot with more of the log may replace it.
    pub series: String,
    /// The revision of the state.
    pub revision: u64,
    /// The time of its last change, in milliseconds of Unix time.
    pub state_at_ms: u64,
    /// The time that the operator has chosen.
    pub at_ms: Option<u64>,
}

/// An import to begin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewImport {
    /// Where the state is.
    pub source: ImportSource,
    /// The target, with the credentials that the operator has given.
    pub target: TargetRecord,
    /// The default sizes of the imported cluster.
    pub defaults: Sizes,
    /// Whether it had automatic sizes.
    pub automatic_sizes: bool,
    /// Its limit for nodes that are declared down.
    pub down_limit: Option<DownLimit>,
    /// What the operator has chosen.
    #[serde(default)]
    pub choices: ImportChoices,
}

/// The options of an import. A repetition may change them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportChoices {
    /// Shared volumes return as ordinary ones.
    pub unshare: bool,
    /// The storage of all restored disks, or `local`. Absent: the one that each had.
    pub storage: Option<String>,
    /// The volumes that are still on storages are taken over.
    pub adopts: bool,
    /// VMs and pool addresses wait for the finish.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub holds: bool,
}

/// The import of another cluster's backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Where the state is.
    pub source: ImportSource,
    /// The revision at which an operator last asked for it.
    pub attempt: u64,
    /// The records that VMs need were added. They are not added again, because users may have removed some.
    pub has_records: bool,
    /// What the operator has chosen.
    #[serde(default)]
    pub choices: ImportChoices,
    /// How many VMs and volumes are back.
    pub progress: RestoreCounts,
    /// The VMs that the finish starts.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub waiting: BTreeSet<VmId>,
    /// Set at its end: what differs, or why it has failed.
    pub outcome: Option<Result<Vec<Difference>, String>>,
}

impl Import {
    /// How far it has come.
    pub fn phase(&self) -> StateRestorePhase {
        match &self.outcome {
            None if self.has_records => StateRestorePhase::Data,
            None => StateRestorePhase::Records,
            Some(Ok(_)) => StateRestorePhase::Ended,
            Some(Err(_)) => StateRestorePhase::Failed,
        }
    }
}

/// A step of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImportChange {
    /// Adds those of these records that the cluster lacks.
    Add(Vec<Imported>),
    /// Reports that the records that VMs need are there, and how many VMs and volumes are back.
    Advance(RestoreCounts),
    /// Lets the finish start these VMs.
    Wait(Vec<VmId>),
    /// Ends it, with what differs or why it has failed.
    End(Result<Vec<Difference>, String>),
}

impl ImportChange {
    /// The command that makes this step of an attempt.
    pub fn of(self, attempt: u64) -> Command {
        StateBackupCommand::Import(attempt, self).into()
    }
}

impl State {
    /// The import of another cluster's backup, until the operator finishes the restore.
    pub fn import(&self) -> Option<&Arc<Import>> {
        self.state_backup()?.import.as_ref()
    }

    /// That import, while the leader works on it.
    pub fn running_import(&self) -> Option<&Arc<Import>> {
        self.import().filter(|import| import.outcome.is_none())
    }

    /// Checks that an import can replace nothing of value. Images, kernels and tokens stay as they are.
    ///
    /// # Errors
    /// [`StateBackupRefusal::NotEmpty`].
    pub fn check_empty(&self, place: &blixard_api::backup::TargetPlace) -> Result<(), StateBackupRefusal> {
        let is_other = |target: &Arc<TargetRecord>| target.place.to_string() != place.to_string();
        let kinds = [
            (!self.vms.is_empty(), "VMs"),
            (!self.volumes.is_empty(), "volumes"),
            (!self.kept.is_empty(), "kept disks"),
            (!self.jobs.is_empty(), "jobs"),
            (!self.services.is_empty(), "services"),
            (!self.secrets.is_empty(), "secrets"),
            (!self.policies.is_empty(), "policies"),
            (!self.projects.is_empty(), "quotas, rules or applications"),
            (!self.address_pools.is_empty(), "address pools"),
            (!self.schedules.is_empty(), "schedules"),
            (self.networks.keys().any(|name| name != DEFAULT_NETWORK), "networks"),
            (self.backup_targets().any(is_other), "backup targets at other places"),
            (self.awaits_operator(), "an unfinished restore"),
        ];
        let found = kinds.into_iter().find(|(has, _)| *has);
        found.map_or(Ok(()), |(_, kind)| Err(StateBackupRefusal::NotEmpty(kind.into())))
    }

    pub(super) fn begin_import(&mut self, new: &NewImport, now_ms: u64) -> Result<(), Refusal> {
        let import = match self.import() {
            Some(known) if known.source != new.source => return Err(StateBackupRefusal::OtherImport.into()),
            Some(known) => Import {
                attempt: self.revision,
                outcome: None,
                choices: new.choices.clone(),
                ..Import::clone(known)
            },
            None => self.make_room_for_import(new, now_ms)?,
        };
        self.import_first_target(&new.target, now_ms);
        self.edit_state_backup(|record| record.import = Some(Arc::new(import)));
        Ok(())
    }

    fn make_room_for_import(&mut self, new: &NewImport, now_ms: u64) -> Result<Import, Refusal> {
        self.check_empty(&new.target.place)?;
        // There is at most one, because two targets cannot have the same place.
        if let Some(name) = self.backup_targets.keys().next().cloned() {
            self.run_backup(&BackupCommand::DeleteTarget { name }, now_ms)?;
        }
        self.import_settings(new.defaults, new.automatic_sizes, new.down_limit);
        self.note_version(Resource::Cluster);
        self.begin_recovery_on_empty_hosts();
        Ok(Import {
            source: new.source.clone(),
            attempt: self.revision,
            has_records: false,
            choices: new.choices.clone(),
            progress: RestoreCounts::default(),
            waiting: BTreeSet::new(),
            outcome: None,
        })
    }

    pub(super) fn advance_import(
        &mut self,
        attempt: u64,
        change: &ImportChange,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let known = self.running_import().filter(|import| import.attempt == attempt);
        let mut import = Import::clone(known.ok_or(StateBackupRefusal::Outdated)?);
        match change {
            ImportChange::Add(records) => return Ok(self.add_imported(records, now_ms)?),
            ImportChange::Advance(progress) => {
                (import.has_records, import.progress) = (true, progress.clone())
            }
            ImportChange::Wait(vms) => import.waiting.extend(vms),
            ImportChange::End(outcome) => {
                import.outcome = Some(outcome.clone().map_err(|reason| shortened(&reason)));
                import.progress.running = None;
            }
        }
        self.edit_state_backup(|record| record.import = Some(Arc::new(import)));
        Ok(())
    }

    /// Whether a command could take a name, an address or a port of a record that is yet to be imported.
    pub(crate) fn disturbs_import(&self, command: &Command) -> bool {
        self.import().is_some_and(|import| !import.has_records)
            && matches!(
                command,
                Command::CreateVm { .. }
                    | Command::CreateStoppedVm { .. }
                    | Command::Volume(crate::VolumeCommand::Create(_))
                    | Command::Network(_)
                    | Command::Service(_)
                    | Command::Address(_)
                    | Command::Rollout(_)
                    | Command::BackupRestore(_)
            )
    }

    /// Forgets the import, because its restore was finished or another one begins.
    pub(crate) fn forget_import(&mut self) {
        if let Some(record) = self.state_backup.edit_if(&(), |record| record.import.is_some()) {
            record.import = None;
        }
    }
}
