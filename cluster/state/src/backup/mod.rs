//! Backups and their targets. A target has the data, and these records list it.
//!
//! A backup consists of parts, each of which is one snapshot of restic. The node of a part saves it. The
//! leader then saves the manifest, a snapshot that names the parts. Only a backup with a manifest is found
//! again in its target.

mod apply;
mod command;
mod index;
mod parts;
mod stored;
mod target;

use std::sync::Arc;

use blixard_agent_api::{Digest, Mark};
use blixard_api::backup::{BackupCheck, BackupPhase, BackupSubject, BytesDone};
use blixard_api::watch::Kind;
use blixard_api::{BackupId, ProjectName, ProjectStr, VmId};
use serde::{Deserialize, Serialize};

pub(crate) use self::apply::shortened;
pub use self::command::{BackupChange, BackupCommand, BackupRefusal, NewBackup, PartOutcome};
pub(crate) use self::index::BackupIndex;
pub use self::parts::Members;
pub use self::target::{RecoveryKeyRecord, TargetRecord};
use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{NodeId, State};

owns!(RecoveryKeyRecord, TargetRecord, BackupRecord);

/// Maximum number of parts in the backups of all projects.
pub const PARTS_MAX: usize = 200_000;
/// Maximum number of parts in the backups of one project.
pub const PROJECT_PARTS_MAX: usize = 50_000;
/// Maximum number of backups of one project that run at once.
pub const RUNNING_MAX: usize = 1_000;

/// A backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// Identity.
    pub id: BackupId,
    /// Its project.
    pub project: ProjectName,
    /// Name of its target.
    pub target: String,
    /// What it contains.
    pub subject: BackupSubject,
    /// The schedule that has created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<OfSchedule>,
    /// The id of the cluster that has made it, or `unknown`. Absent: this cluster has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// How far it has come.
    pub phase: BackupPhase,
    /// When it was requested, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it ended, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_at_ms: Option<u64>,
    /// Its parts, which never change their order.
    pub parts: Vec<Part>,
    /// The id of the snapshot with its manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<String>,
    /// Why it has failed or is incomplete, or why it cannot be removed yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// What a check has found to be lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// The newest check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<BackupCheck>,
    /// Its deletion ends with a prune of the repository.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub purges: bool,
}

impl Record for BackupRecord {
    type Key = BackupId;

    fn key(&self) -> BackupId {
        self.id
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Item::named(Kind::Backup, &self.project, &self.id)
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.backup_index.add(self);
    }
}

impl BackupRecord {
    /// Whether something of it can be restored.
    pub fn has_data(&self) -> bool {
        matches!(self.phase, BackupPhase::Complete | BackupPhase::Incomplete)
    }

    /// Whether this cluster has made it.
    pub fn is_own(&self) -> bool {
        self.cluster.is_none()
    }

    /// Whether it is complete, and no damage is known.
    pub fn is_sound(&self) -> bool {
        self.phase == BackupPhase::Complete && self.damage.is_none()
    }

    /// Whether a check of its data is under way.
    pub fn is_being_checked(&self) -> bool {
        self.has_data() && self.check.as_ref().is_some_and(|check| check.ended_at_ms.is_none())
    }

    /// The path of its repository in its target.
    pub fn repository(&self) -> String {
        repository(&self.project)
    }
}

/// The path of a project's repository in a target.
pub fn repository(project: &ProjectStr) -> String {
    format!("projects/{project}")
}

/// The schedule that has created a backup. A later schedule with the same name has another id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfSchedule {
    /// Its id.
    pub id: VmId,
    /// Its name.
    pub name: String,
}

/// A VM with the volumes to which it writes, or a single volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The VM or the volume, with the name that it had when the backup began.
    pub subject: BackupSubject,
    /// Its id.
    pub id: VmId,
    /// The node that saves it.
    pub node: NodeId,
    /// Its disks. A VM that has never run has no disk of its own.
    pub disks: Vec<PartDisk>,
    /// The bytes that its node has read, and has to read.
    #[serde(default)]
    pub progress: BytesDone,
    /// Set once the target has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved: Option<SavedPart>,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// It was removed before it was saved. That does not make the backup incomplete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub removed: bool,
}

impl Part {
    /// Whether it is neither saved nor failed.
    pub fn is_open(&self) -> bool {
        self.saved.is_none() && self.problem.is_none()
    }
}

/// A disk of a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartDisk {
    /// The volume, or the VM with the local disk.
    pub id: VmId,
    /// Name of the volume. Absent: it is the disk of the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
}

impl PartDisk {
    /// Its name in the snapshot.
    pub fn name(&self) -> String {
        self.volume.as_ref().map_or_else(|| "vm".to_owned(), |name| format!("volume-{name}"))
    }
}

/// What the target has of a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPart {
    /// The id of its snapshot.
    pub snapshot: String,
    /// The instant of its disks, in milliseconds of Unix time.
    pub at_ms: u64,
    /// For each disk, the position in its changes from which the next backup can continue.
    pub marks: Vec<Option<Mark>>,
    /// For each disk, its claim at that instant. A host does not see what other hosts write, so a mark is
    /// valid only while its disk has the same claim.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub claims: Vec<u64>,
    /// The images and kernels that it contains.
    pub blobs: Vec<Digest>,
    /// The bytes that were read.
    pub read_bytes: u64,
    /// The bytes that it has added to the target.
    pub added_bytes: u64,
}

impl State {
    /// A backup.
    pub fn backup(&self, id: BackupId) -> Option<&Arc<BackupRecord>> {
        self.backups.get(&id)
    }

    /// Whether a backup began before the cluster was restored. Its target may have its end.
    pub fn is_from_before_recovery(&self, backup: &BackupRecord) -> bool {
        self.recovered_at_ms().is_some_and(|at_ms| backup.created_at_ms < at_ms)
    }

    /// The backups of all projects in order of id.
    pub fn backups(&self) -> impl Iterator<Item = &Arc<BackupRecord>> {
        self.backups.values()
    }
}

#[cfg(test)]
pub(crate) mod tests;
