//! What storages change in the record of a VM.
//!
//! A VM's own disk on a storage is the volume `disk-ID`, which the VM mounts at `/`. So agents, snapshots and
//! backups need no second kind of disk. The volume counts for quota and node in place of the VM's disk.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_agent_api::plan::MOUNTS_MAX;
use blixard_api::ProjectStr;
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::placement::OnNodeLoss;
use blixard_api::removal::KeepDisk;
use blixard_api::storage::{LOCAL, named};
use blixard_api::vm::{Desired, VmSpec};
use serde::{Deserialize, Serialize};

use super::{StorageRefusal, own_volume_name};
use crate::upgrade::expiry::EXPIRY_MS;
use crate::{Refusal, State, VmRecord, VolumeRecord};

/// Where the volumes of a VM are. The scheduler sees only the VM's record, so each change derives this again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stored {
    /// The storages of its volumes, in order.
    pub storages: Vec<String>,
    /// It has volumes, and all are on storages.
    pub has_all: bool,
}

impl Stored {
    pub(crate) fn is_empty(&self) -> bool {
        self.storages.is_empty()
    }
}

impl VmRecord {
    /// The name of the volume that is its own disk.
    pub fn own_volume(&self) -> Option<String> {
        self.has_own_volume.then(|| own_volume_name(self.id))
    }

    /// Its attachments as its user has given them, without the mount of its own disk.
    pub fn shown_attachments(&self) -> Cow<'_, Attachments> {
        let Some(own) = self.own_volume() else { return Cow::Borrowed(&self.attachments) };
        let mut shown = Attachments::clone(&self.attachments);
        shown.mounts.retain(|mount| mount.volume != own || mount.path != "/");
        Cow::Owned(shown)
    }

    /// The room that it takes on its node beside its volumes, in MiB.
    pub(crate) fn local_disk_mib(&self) -> u64 {
        if self.has_own_volume { 0 } else { self.spec.disk_mib }
    }

    /// Whether it mounts a volume that is on the disk of its node.
    pub fn has_local_volumes(&self) -> bool {
        !self.attachments.mounts.is_empty() && !self.stored.has_all
    }

    /// Whether it has local volumes or shares.
    pub fn has_local_data(&self) -> bool {
        self.has_local_volumes() || !self.attachments.shares.is_empty()
    }

    /// Whether all its data is on storages, so that it loses nothing on another node.
    pub fn is_portable(&self) -> bool {
        self.root_volume().is_some() && !self.has_local_data()
    }
}

impl State {
    /// The storage of the volume that a VM with this specification gets for a mount.
    pub fn storage_of_mount<'a>(
        &'a self,
        project: &ProjectStr,
        spec: &'a VmSpec,
        mount: &'a Mount,
    ) -> Option<&'a str> {
        match self.volume_named(project, &mount.volume) {
            Some(volume) => volume.storage.as_deref(),
            None => named(mount.storage.as_deref().or(spec.storage.as_deref())),
        }
    }

    fn stored(&self, project: &ProjectStr, spec: &VmSpec, attachments: &Attachments) -> Stored {
        if self.storages.is_empty() {
            return Stored::default();
        }
        let disks = attachments.disks();
        let all: BTreeSet<_> = disks.iter().map(|disk| self.storage_of_mount(project, spec, disk)).collect();
        let has_all = !all.is_empty() && !all.contains(&None);
        Stored { storages: all.into_iter().flatten().map(str::to_owned).collect(), has_all }
    }

    /// Whether the data of a VM allows no other `on_node_loss` than `wait`.
    pub fn must_wait(&self, project: &ProjectStr, spec: &VmSpec, attachments: &Attachments) -> bool {
        // Only its copy may take it to another node.
        if spec.standby_ms.is_some_and(|ms| ms > 0) {
            return true;
        }
        if self.stored(project, spec, attachments).has_all {
            return !attachments.shares.is_empty();
        }
        // Only a VM that gives up its own disk gives up its anonymous volumes.
        attachments.must_wait_for_node() || (attachments.has_local_data() && spec.storage.is_some())
    }

    /// Completes a record whose specification or attachments come from a user.
    pub(crate) fn configure_vm(&self, vm: &mut VmRecord) {
        blixard_api::upgrade::spelling::store(Arc::make_mut(&mut vm.spec));
        if vm.spec.storage.as_deref() == Some(LOCAL) {
            Arc::make_mut(&mut vm.spec).storage = None;
        }
        if vm.has_own_volume || vm.spec.storage.is_some() {
            let volume = own_volume_name(vm.id);
            vm.has_own_volume |= vm.root_volume().is_none_or(|root| root == volume);
            if vm.root_volume().is_none() {
                let mount = Mount { volume, path: "/".to_owned(), ..Mount::default() };
                Arc::make_mut(&mut vm.attachments).mounts.insert(0, mount);
            }
        }
        self.note_storages(vm);
        if self.must_wait(&vm.project, &vm.spec, &vm.attachments) {
            Arc::make_mut(&mut vm.spec).placement.on_node_loss = OnNodeLoss::Wait;
        }
    }

    pub(crate) fn note_storages(&self, vm: &mut VmRecord) {
        vm.stored = self.stored(&vm.project, &vm.spec, &vm.attachments);
    }

    /// Checks that the storages which a user names are those of the data. The user relies on them.
    pub(crate) fn check_named_storages(
        &self,
        before: Option<&VmRecord>,
        vm: &VmRecord,
    ) -> Result<(), Refusal> {
        self.check_storage(vm.spec.storage.as_deref())?;
        let elsewhere = |subject, is: Option<&str>, wanted: Option<&str>| {
            let (is, wanted) = (is.unwrap_or(LOCAL).to_owned(), wanted.unwrap_or(LOCAL).to_owned());
            Err(StorageRefusal::Elsewhere { subject, is, wanted }.into())
        };
        if let Some(before) = before.filter(|before| before.spec.storage != vm.spec.storage) {
            let subject = format!("vm:{}", before.name);
            return elsewhere(subject, before.spec.storage.as_deref(), vm.spec.storage.as_deref());
        }
        // Its removal would delete a volume that it has not created.
        if !before.is_some_and(|before| before.has_own_volume) && self.own_disk(vm).is_some() {
            return Err(Refusal::IdTaken(vm.id));
        }
        if vm.has_own_volume && vm.attachments.disks().len() > MOUNTS_MAX {
            return Err(StorageRefusal::TooManyMounts(MOUNTS_MAX - 1).into());
        }
        let is_new = |mount: &&Mount| before.is_none_or(|before| !before.attachments.mounts.contains(mount));
        for mount in vm.attachments.mounts.iter().filter(|mount| mount.storage.is_some()).filter(is_new) {
            let is = self.storage_of_mount(&vm.project, &vm.spec, mount);
            if is != named(mount.storage.as_deref()) {
                return elsewhere(mount.volume.clone(), is, mount.storage.as_deref());
            }
        }
        Ok(())
    }

    /// Updates the VMs that mount a name which now belongs to another volume.
    pub(crate) fn follow_volume(&mut self, project: &ProjectStr, name: &str) {
        for before in self.users_of(project, name).cloned().collect::<Vec<_>>() {
            let mut vm = VmRecord::clone(&before);
            let storage = self.volume_named(project, name).and_then(|volume| volume.storage.clone());
            for mount in &mut Arc::make_mut(&mut vm.attachments).mounts {
                mount
                    .storage
                    .take_if(|it| mount.volume == name && named(Some(it.as_str())) != storage.as_deref());
            }
            if vm.own_volume().is_some_and(|own| own == name) {
                Arc::make_mut(&mut vm.spec).storage = storage;
            }
            self.note_storages(&mut vm);
            if self.must_wait(project, &vm.spec, &vm.attachments) {
                Arc::make_mut(&mut vm.spec).placement.on_node_loss = OnNodeLoss::Wait;
            }
            if vm != *before {
                vm.generation = vm.generation.saturating_add(1);
                self.touch_plan(vm.node);
                self.replace_vm(vm);
            }
        }
    }

    /// The volume that is the own disk of a VM.
    pub fn own_disk(&self, vm: &VmRecord) -> Option<&Arc<VolumeRecord>> {
        self.volume_named(&vm.project, &vm.own_volume()?)
    }

    /// The VM whose own disk this volume is. It is an ordinary volume once the removal of the VM has begun.
    pub fn owner_of_disk(&self, volume: &VolumeRecord) -> Option<&Arc<VmRecord>> {
        let vm = self.vm(volume.name.strip_prefix("disk-")?.parse().ok()?)?;
        let is_own = self.own_disk(vm).is_some_and(|own| own.id == volume.id);
        (is_own && vm.desired != Desired::Gone).then_some(vm)
    }

    /// Checks that a volume is not the disk of another VM than this one.
    pub(crate) fn check_not_owned(
        &self,
        volume: &VolumeRecord,
        by: Option<blixard_api::VmId>,
    ) -> Result<(), StorageRefusal> {
        match self.owner_of_disk(volume).filter(|owner| Some(owner.id) != by) {
            Some(owner) => {
                Err(StorageRefusal::OwnDisk { volume: volume.name.clone(), vm: owner.name.clone() })
            }
            None => Ok(()),
        }
    }

    /// How many MiB the own volume of a VM lacks of the size of its disk.
    pub(crate) fn own_disk_lacks(&self, vm: &VmRecord) -> u64 {
        self.own_disk(vm).map_or(0, |volume| vm.spec.disk_mib.saturating_sub(volume.size_mib))
    }

    /// Gives the own volume of a VM the size of its disk.
    pub(crate) fn fit_own_disk(&mut self, vm: &VmRecord) {
        let Some(old) = self.own_disk(vm).cloned() else { return };
        let (size_mib, grows) = (old.size_mib.max(vm.spec.disk_mib), vm.spec.disk_grows());
        if (size_mib, grows) != (old.size_mib, old.grows) {
            self.touch_plan_of(&old);
            self.put_volume(VolumeRecord { size_mib, grows, ..VolumeRecord::clone(&old) });
        }
    }

    /// Deletes or keeps the own volume of a VM whose removal has just begun.
    pub(crate) fn release_own_disk(&mut self, vm: &VmRecord) {
        let Some(volume) = self.own_disk(vm).cloned() else { return };
        let expires_at_ms = match vm.keep_disk {
            None if self.delete_volume(volume.id, false, None).is_ok() => return,
            // A failing copy needs it.
            None => self.now_ms.max(1),
            Some(KeepDisk::Fallback) => self.now_ms.saturating_add(EXPIRY_MS),
            Some(_) => return,
        };
        self.put_volume(VolumeRecord { expires_at_ms, ..VolumeRecord::clone(&volume) });
    }

    /// Checks that a snapshot with memory could have all disks of a VM.
    pub(crate) fn check_no_storage(vm: &VmRecord) -> Result<(), StorageRefusal> {
        let has_storage = !vm.stored.is_empty() || vm.spec.storage.is_some() || vm.has_own_volume;
        if has_storage { Err(StorageRefusal::Memory(vm.name.clone())) } else { Ok(()) }
    }
}
