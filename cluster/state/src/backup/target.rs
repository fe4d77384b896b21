//! The targets for backups, and the key that opens them.

use std::sync::Arc;

use blixard_api::ProjectStr;
use blixard_api::backup::TargetPlace;
use blixard_api::watch::Kind;
use serde::{Deserialize, Serialize};

use super::{BackupCommand, BackupRefusal};
use crate::changes::Item;
use crate::secret::Sealed;
use crate::table::Record;
use crate::{Command, State};

/// Maximum number of targets.
const TARGETS_MAX: usize = 100;

/// A folder or a bucket with a repository for each project, and one for the cluster's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetRecord {
    /// Name.
    pub name: String,
    /// Where it stores backups.
    pub place: TargetPlace,
    /// The password of its repositories and the secret of its access key, encrypted with the recovery key.
    pub sealed: Sealed,
    /// It is used when a request names no target.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub default: bool,
    /// Nothing is written to it. It is never the default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// When it was added, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When the leader last checked and pruned it, in milliseconds of Unix time; 0 if a user asks for that.
    pub tended_at_ms: u64,
    /// What went wrong then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl Record for TargetRecord {
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Item::named(Kind::BackupTarget, ProjectStr::NONE, &self.name)
    }
}

/// Names the recovery key. Nodes store and fetch it like a key of secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryKeyRecord {
    /// Name of its file.
    pub name: String,
    /// An operator has it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fetched: bool,
}

impl Record for RecoveryKeyRecord {
    type Key = ();

    fn key(&self) {}

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// Credentials, region and authorities may change, but they must lead to the same backups.
fn is_same(one: &TargetPlace, other: &TargetPlace) -> bool {
    one.to_string() == other.to_string()
}

impl State {
    /// The name of the recovery key, once the cluster has one.
    pub fn recovery_key(&self) -> Option<&str> {
        self.recovery_key.one().map(|record| record.name.as_str())
    }

    /// The command that records that an operator has the recovery key, unless that is known or cannot be
    /// recorded yet.
    pub fn key_fetch_news(&self) -> Option<Command> {
        let key = self.recovery_key.one().filter(|key| !key.fetched)?;
        let command = BackupCommand::KeyFetched { name: key.name.clone() }.into();
        crate::upgrade::check(self, &command).is_ok().then_some(command)
    }

    /// Whether the cluster writes backups that nobody could open after the loss of its hosts.
    pub fn is_key_unfetched(&self) -> bool {
        self.backup_targets().any(|target| !target.read_only) && self.key_fetch_news().is_some()
    }

    /// The targets in order of name.
    pub fn backup_targets(&self) -> impl Iterator<Item = &Arc<TargetRecord>> {
        self.backup_targets.values()
    }

    /// The target with this name, or else the default one.
    ///
    /// # Errors
    /// There is none.
    pub fn backup_target(&self, name: Option<&str>) -> Result<&Arc<TargetRecord>, BackupRefusal> {
        match name {
            Some(name) => self.backup_targets.get(name).ok_or_else(|| BackupRefusal::NoTarget(name.into())),
            None => self.backup_targets().find(|target| target.default).ok_or(BackupRefusal::NoDefault),
        }
    }

    /// Whether there is a target with this name to which nothing is written.
    pub fn is_read_only(&self, target: &str) -> bool {
        self.backup_targets.get(target).is_some_and(|target| target.read_only)
    }

    /// Like [`Self::backup_target`], for new backups.
    pub(crate) fn writable_target(&self, name: Option<&str>) -> Result<&Arc<TargetRecord>, BackupRefusal> {
        let target = self.backup_target(name)?;
        if target.read_only { Err(BackupRefusal::ReadOnly(target.name.clone())) } else { Ok(target) }
    }

    /// Describes something that has yet to write to a target.
    fn writer_of_target(&self, target: &TargetRecord) -> Option<String> {
        let backup = self.busy_backups().find(|it| it.target == target.name && !it.has_data());
        let backup = backup.map(|it| format!("the backup {} of the project {:?}", it.id, it.project));
        backup.or_else(|| self.schedule_with_target(target))
    }

    /// Checks whether a target with this name can have this place.
    ///
    /// # Errors
    /// What the command would be refused with.
    pub fn check_target(&self, name: &str, place: &TargetPlace) -> Result<(), BackupRefusal> {
        match self.backup_targets.get(name) {
            Some(known) if is_same(&known.place, place) => Ok(()),
            Some(known) => Err(BackupRefusal::Moved { name: name.into(), place: known.place.to_string() }),
            None if self.backup_targets.len() >= TARGETS_MAX => {
                Err(BackupRefusal::TooMany { limit: TARGETS_MAX, what: "targets".into() })
            }
            None => match self.backup_targets().find(|other| is_same(&other.place, place)) {
                Some(other) => Err(BackupRefusal::PlaceTaken(other.name.clone())),
                None => Ok(()),
            },
        }
    }

    pub(super) fn put_target(
        &mut self,
        name: &str,
        (place, sealed): (&TargetPlace, &Sealed),
        (default, read_only): (bool, bool),
        now_ms: u64,
    ) -> Result<(), BackupRefusal> {
        self.check_target(name, place)?;
        let known = self.backup_targets.get(name);
        let closing = known.filter(|known| read_only && !known.read_only);
        if let Some(writer) = closing.and_then(|known| self.writer_of_target(known)) {
            return Err(BackupRefusal::TargetInUse(writer));
        }
        let is_first = self.backup_targets().all(|other| other.read_only);
        let target = TargetRecord {
            name: name.to_owned(),
            place: place.clone(),
            sealed: sealed.clone(),
            default: !read_only && (default || is_first || known.is_some_and(|known| known.default)),
            read_only,
            created_at_ms: known.map_or(now_ms, |known| known.created_at_ms),
            tended_at_ms: known.map_or(now_ms, |known| known.tended_at_ms),
            problem: known.and_then(|known| known.problem.clone()),
        };
        if target.default {
            self.backup_targets.edit_where(|other| other.default).for_each(|other| other.default = false);
        }
        self.backup_targets.put(target);
        Ok(())
    }

    pub(super) fn delete_target(&mut self, name: &str) -> Result<(), BackupRefusal> {
        let target = self.backup_target(Some(name))?;
        let backups: Vec<_> = self.backups().filter(|backup| backup.target == name).cloned().collect();
        // A deletion does not count, because a target that is gone for good could then never be removed.
        let is_used = |backup: &&Arc<super::BackupRecord>| {
            backup.phase == blixard_api::backup::BackupPhase::Running || self.is_being_restored(backup.id)
        };
        let backup = backups.iter().find(is_used);
        let backup = backup.map(|it| format!("the backup {} of the project {:?}", it.id, it.project));
        if let Some(user) = backup.or_else(|| self.schedule_with_target(target)) {
            return Err(BackupRefusal::TargetInUse(user));
        }
        for backup in backups {
            self.forget_backup(backup.id);
        }
        self.backup_targets.remove(name);
        Ok(())
    }

    /// Adds a target of another cluster, unless it would be refused.
    pub(crate) fn import_target(&mut self, target: &TargetRecord, now_ms: u64) {
        if self.check_target(&target.name, &target.place).is_ok() {
            let default = target.default && self.backup_target(None).is_err();
            let times = TargetRecord { created_at_ms: now_ms, tended_at_ms: now_ms, ..target.clone() };
            self.backup_targets.put(TargetRecord { default, problem: None, ..times });
        }
    }

    /// Stores the target from which a backup of the state is imported, and takes over its recovery key.
    pub(crate) fn import_first_target(&mut self, target: &TargetRecord, now_ms: u64) {
        // The upkeep of a target locks its repositories, so it waits for a day.
        let target = TargetRecord { created_at_ms: now_ms, tended_at_ms: now_ms, ..target.clone() };
        self.recovery_key.put(RecoveryKeyRecord { name: target.sealed.key.clone(), fetched: false });
        self.backup_targets.put(target);
    }
}
