//! The restores of backups.
//!
//! A restore fills *staged* VMs and volumes, which have temporary names and which nothing can use. When all
//! of them have their data, one command gives them their names and sets the originals aside. So a restore
//! that fails has changed no VM or volume of a user.

mod apply;
mod command;
mod swap;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::backup::{BackupSubject, BytesDone, SubjectKind};
use blixard_api::backup_restore::{RestoreBackup, RestorePhase};
use blixard_api::service::CreateService;
use blixard_api::watch::Kind;
use blixard_api::{BackupId, ProjectName, ProjectStr, VmId, VolumeId};
use serde::{Deserialize, Serialize};

pub use self::command::{
    BackupRestoreCommand, BackupRestoreRefusal, RestoreChange, RestoredJob, RestoredVm, RestoredVolume,
    Stage, StagedVm, Swap,
};
use crate::application::rollout::Author;
use crate::changes::Item;
use crate::content::disk_image::DiskImage;
use crate::table::{Record, owns};
use crate::{NodeId, State, VmRecord, VolumeRecord};

owns!(BackupRestoreRecord);

/// Maximum number of VMs and volumes in one restore.
pub const ITEMS_MAX: usize = 4000;

/// A restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRestoreRecord {
    /// Its project.
    pub project: ProjectName,
    /// What was asked for, with the id of the restore.
    pub request: RestoreBackup,
    /// In whose name the cluster carries it out.
    pub author: Author,
    /// The backup.
    pub backup: BackupId,
    /// What that contains.
    pub subject: BackupSubject,
    /// When that was requested, in milliseconds of Unix time.
    pub backup_at_ms: u64,
    /// The revision at which it began.
    pub revision: u64,
    /// How far it has come.
    pub phase: RestorePhase,
    /// When it began, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// When it ended.
    pub ended_at_ms: Option<u64>,
    /// Its VMs and volumes. Empty once it has ended.
    pub items: Arc<Vec<RestoreItem>>,
    /// The bytes that each node has downloaded.
    pub progress: BTreeMap<NodeId, BytesDone>,
    /// The items that have lost data.
    pub damaged: BTreeSet<VmId>,
    /// The services that it creates after the swap.
    pub services: Vec<CreateService>,
    /// The new names of its items, from the swap on.
    pub restored: Vec<BackupSubject>,
    /// Why it has failed, or what it could not restore.
    pub problems: Vec<String>,
    /// What differs from the time of the backup.
    pub notes: Vec<String>,
}

impl Record for BackupRestoreRecord {
    type Key = (ProjectName, String);

    fn key(&self) -> Self::Key {
        (self.project.clone(), self.request.id.to_string())
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Item::named(Kind::BackupRestore, &self.project, &self.request.id)
    }
}

impl BackupRestoreRecord {
    /// Whether it has not ended.
    pub fn is_active(&self) -> bool {
        self.ended_at_ms.is_none()
    }
}

/// A VM or a volume that a restore creates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreItem {
    /// Its kind and its name in the backup.
    pub subject: BackupSubject,
    /// The name that it gets.
    pub name: String,
    /// Its new id.
    pub id: VmId,
    /// The node that downloads it.
    pub node: NodeId,
    /// Its disk. Absent: it had no data.
    pub disk: Option<StoredDisk>,
    /// Its storage. Absent: it is local.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// For a VM whose own disk is on a storage: the new id of that volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_volume: Option<VolumeId>,
    /// The VM or volume whose place it takes.
    pub replaces: Option<VmId>,
    /// It is a VM that is started at the end.
    pub starts: bool,
}

impl RestoreItem {
    /// Whether it is a VM.
    pub fn is_vm(&self) -> bool {
        self.subject.kind == SubjectKind::Vm
    }

    /// The volume that gets its data. `None`: that is the local disk of a VM.
    pub fn volume(&self) -> Option<VolumeId> {
        if self.is_vm() { self.own_volume } else { Some(VolumeId::from_untyped(self.id)) }
    }

    /// Its kind and its new name.
    pub fn restored_as(&self) -> BackupSubject {
        BackupSubject { kind: self.subject.kind, name: self.name.clone() }
    }

    /// Its name until the swap.
    pub fn staged_name(&self) -> String {
        let random: String = self.id.to_string().chars().skip(16).collect();
        format!("restore-{}", random.to_ascii_lowercase())
    }
}

/// Where the repository has a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredDisk {
    /// The id of the snapshot.
    pub snapshot: String,
    /// Its name there.
    pub name: String,
}

impl State {
    /// A restore.
    pub fn backup_restore(&self, project: &ProjectStr, id: VmId) -> Option<&Arc<BackupRestoreRecord>> {
        self.backup_restores.get(&(project.to_owned(), id.to_string()))
    }

    /// The restores of a project in order of id.
    pub fn backup_restores_of<'a>(
        &'a self,
        project: &'a ProjectStr,
    ) -> impl Iterator<Item = &'a Arc<BackupRestoreRecord>> {
        let from_first = self.backup_restores.range((project.to_owned(), String::new())..);
        from_first.map(|(_, record)| record).take_while(move |record| record.project == project)
    }

    /// The restores of all projects that have not ended.
    pub fn active_backup_restores(&self) -> impl Iterator<Item = &Arc<BackupRestoreRecord>> {
        self.backup_restores.values().filter(|record| record.is_active())
    }

    /// Whether a restore that has not ended reads this backup.
    pub fn is_being_restored(&self, backup: BackupId) -> bool {
        self.active_backup_restores().any(|record| record.backup == backup)
    }

    /// Whether a restore is filling this VM or volume.
    pub fn is_staged(&self, project: &ProjectStr, id: VmId) -> bool {
        let has_it = |record: &Arc<BackupRestoreRecord>| {
            let is_it =
                |item: &RestoreItem| item.id == id || item.own_volume.is_some_and(|it| it.untyped() == id);
            record.phase == RestorePhase::Downloading && record.items.iter().any(is_it)
        };
        !self.backup_restores.is_empty() && self.backup_restores_of(project).any(has_it)
    }

    /// Refuses the use of a staged VM or volume. The end of its restore may delete it.
    ///
    /// # Errors
    /// [`BackupRestoreRefusal::Staged`].
    pub fn check_not_staged(&self, project: &ProjectStr, id: VmId, name: &str) -> Result<(), crate::Refusal> {
        if self.is_staged(project, id) {
            return Err(BackupRestoreRefusal::Staged(name.to_owned()).into());
        }
        Ok(())
    }

    /// Whether a staged item has its data. `None` if a user has removed it.
    pub fn is_filled(&self, project: &ProjectStr, item: &RestoreItem) -> Option<bool> {
        match (item.is_vm(), &item.disk) {
            (true, Some(_)) if item.own_volume.is_some() => {
                let own = self.own_disk(self.staged_vm(project, item)?);
                own.filter(|volume| Some(volume.id) == item.own_volume).map(|volume| volume.exists)
            }
            (true, disk) => self.staged_vm(project, item).map(|vm| vm.has_volume || disk.is_none()),
            (false, Some(_)) => self.staged_volume(project, item).map(|volume| volume.exists),
            (false, None) => Some(true),
        }
    }

    fn staged_vm(&self, project: &ProjectStr, item: &RestoreItem) -> Option<&Arc<VmRecord>> {
        let vm = self.vm_named(project, &item.staged_name())?;
        (vm.id == item.id && vm.unlisted_since == 0).then_some(vm)
    }

    fn staged_volume(&self, project: &ProjectStr, item: &RestoreItem) -> Option<&Arc<VolumeRecord>> {
        self.volume_named(project, &item.staged_name()).filter(|it| it.id == VolumeId::from_untyped(item.id))
    }

    /// The image that a backup of this VM needs.
    pub fn image_to_back_up(&self, vm: &VmRecord) -> Option<DiskImage> {
        // A disk gets its first changes when its VM starts.
        let own = self.own_disk(vm).filter(|own| !vm.is_unstarted() || own.copy_of.is_some());
        own.and_then(|volume| volume.base_image().cloned()).or_else(|| Some(vm.image_below()))
    }

    /// The image that a backup of this volume needs, if a VM had it at `/`.
    pub fn image_to_back_up_with(&self, volume: &VolumeRecord) -> Option<DiskImage> {
        self.image_below_volume(volume)
    }
}

#[cfg(test)]
pub(crate) mod tests;
