//! Gives the staged VMs and volumes of a restore their names, and sets the originals aside. The caller
//! discards the state after a refusal.

use std::sync::Arc;

use blixard_api::application::{APP_LABEL, KeepRevision};
use blixard_api::backup_restore::RestorePhase;
use blixard_api::{ProjectStr, VmId, VolumeId};

use super::apply::{add_texts, new_volume};
use super::{
    BackupRestoreRecord, BackupRestoreRefusal, RestoreItem, RestoredJob, RestoredVm, RestoredVolume, Swap,
};
use crate::application::Applied;
use crate::network::address::{HostRange, nic};
use crate::scheduler::{Explanation, Reason};
use crate::vm::expiry::Deadline;
use crate::{
    JobCommand, KeptRecord, NewVolume, NicRecord, NodeStatus, Refusal, Resource, State, VmRecord,
    VolumeCommand, VolumeRecord, scheduling,
};

fn disturbed(item: &RestoreItem) -> Refusal {
    BackupRestoreRefusal::Disturbed(item.staged_name()).into()
}

impl State {
    pub(super) fn swap(
        &mut self,
        mut record: BackupRestoreRecord,
        swap: &Swap,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let (project, items) = (record.project.clone(), Arc::clone(&record.items));
        if let Some(item) = items.iter().find(|item| self.is_filled(&project, item) != Some(true)) {
            return Err(disturbed(item));
        }
        let labelled = swap.vms.values().filter_map(|vm| vm.spec.labels.get(APP_LABEL));
        for name in labelled.chain(swap.applied.iter().map(|applied| &applied.application)) {
            if self.rollout(&project, name).is_some_and(|rollout| rollout.ended_at_ms.is_none()) {
                return Err(BackupRestoreRefusal::Rollout(name.clone()).into());
            }
        }
        // From here on the items are not staged, so VMs can have the volumes.
        record.phase = RestorePhase::Finishing;
        self.backup_restores.put(record.clone());
        let (vms, volumes): (Vec<_>, Vec<_>) = items.iter().partition(|item| item.is_vm());
        vms.iter().try_for_each(|item| self.set_vm_aside(&project, item))?;
        for item in volumes {
            let volume = swap.volumes.get(&item.id).ok_or_else(|| disturbed(item))?;
            self.put_restored_volume(&project, item, volume, now_ms)?;
        }
        let restored = |item: &RestoreItem| swap.vms.get(&item.id).ok_or_else(|| disturbed(item));
        let mut vms: Vec<_> =
            vms.into_iter().map(|it| Ok((it, restored(it)?))).collect::<Result<_, Refusal>>()?;
        // A VM that draws a new address must not take the former one of another VM.
        vms.sort_by_cached_key(|(_, vm)| {
            self.former_nics(&project, vm).len() < vm.attachments.nics(&vm.spec).len()
        });
        add_texts(&mut record.notes, &swap.notes);
        for (item, vm) in vms {
            add_texts(&mut record.notes, &self.put_restored_vm(&project, item, vm, now_ms)?);
        }
        swap.jobs.iter().try_for_each(|job| self.put_restored_job(job, now_ms))?;
        swap.applied.iter().try_for_each(|applied| self.put_restored_revision(&project, applied))?;
        swap.baselines.iter().for_each(|baseline| self.restore_baseline(&project, baseline, now_ms));
        record.restored = items.iter().map(RestoreItem::restored_as).collect();
        record.services.clone_from(&swap.services);
        self.backup_restores.put(record);
        Ok(())
    }

    /// Forgets the VM whose place an item takes. It is not in the list of removed VMs, so its node keeps its
    /// disk. A disk on a storage becomes a snapshot. Its snapshots belong to the new VM from now on.
    fn set_vm_aside(&mut self, project: &ProjectStr, item: &RestoreItem) -> Result<(), Refusal> {
        let Some(old) = self.vm_named(project, &item.name).cloned() else { return Ok(()) };
        if item.replaces != Some(old.id) {
            return Err(BackupRestoreRefusal::Exists(item.restored_as()).into());
        }
        self.check_replaceable(&old)?;
        if let Some(own) = self.own_disk(&old).cloned() {
            self.check_not_moving(&own)?;
            self.check_not_copied(&own)?;
            self.set_aside(&own, own.id);
        }
        self.remove_vm(Arc::clone(&old));
        let generation = self.touch_plan(old.node);
        self.give_away(old.node, generation);
        if old.has_volume && old.root_volume().is_none() {
            self.expect_kept(KeptRecord::of_vm(&old));
        }
        self.pass_snapshots_on(project, old.id, item.id);
        Ok(())
    }

    fn check_replaceable(&self, vm: &VmRecord) -> Result<(), Refusal> {
        let offer = self.node(vm.node).map(|node| &node.offer).filter(|it| it.status == NodeStatus::Down);
        if offer.is_some_and(|offer| offer.vouched) || self.is_lost_with_node(vm) {
            return Ok(());
        }
        if vm.holds_volumes() {
            return Err(match offer {
                Some(_) => {
                    BackupRestoreRefusal::MayRun { vm: vm.name.clone(), node: self.node_name(vm.node) }
                }
                None => BackupRestoreRefusal::NotStopped(vm.name.clone()),
            }
            .into());
        }
        if self.is_attempt(vm.id) {
            return Err(Refusal::NameTaken { name: vm.name.clone(), id: vm.id });
        }
        self.check_copied(vm)
    }

    fn pass_snapshots_on(&mut self, project: &ProjectStr, old: VmId, new: VmId) {
        let is_of = |it: &&Arc<VolumeRecord>| it.exists && it.copy_of.as_ref().is_some_and(|of| of.id == old);
        let copies: Vec<_> =
            self.volumes_of(project, None).filter(is_of).map(|it| VolumeRecord::clone(it)).collect();
        for mut copy in copies {
            copy.copy_of.iter_mut().for_each(|of| of.id = new);
            self.put_volume(copy);
        }
    }

    fn put_restored_volume(
        &mut self,
        project: &ProjectStr,
        item: &RestoreItem,
        restored: &RestoredVolume,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let id = VolumeId::from_untyped(item.id);
        let old = self.volume_named(project, &item.name).cloned();
        if item.disk.is_none() {
            // A volume without data never replaces another one.
            if old.is_some() {
                return Ok(());
            }
            let new = NewVolume { shared: restored.shared, ..new_volume(project, item, restored.size_mib) };
            self.run_volume(&VolumeCommand::Create(Box::new(new)), now_ms)?;
        }
        let standby = old.as_ref().and_then(|old| old.standby).filter(|_| item.storage.is_none());
        if let Some(old) = old {
            if item.replaces != Some(old.id.untyped()) {
                return Err(BackupRestoreRefusal::Exists(item.restored_as()).into());
            }
            self.replaceable(&old)?;
            let is_far =
                |vm: &&Arc<VmRecord>| item.storage.is_none() && (vm.node != item.node || vm.is_released());
            if let Some(user) = self.users_of(project, &item.name).find(is_far) {
                let (volume, vm) = (item.name.clone(), user.name.clone());
                return Err(BackupRestoreRefusal::Elsewhere { volume, vm }.into());
            }
            self.set_aside(&old, id);
        }
        let volume = self.volume(id).ok_or_else(|| disturbed(item))?.as_ref().clone();
        if let Some(node) = volume.node {
            self.touch_plan(node);
        }
        self.put_volume(VolumeRecord {
            name: item.name.clone(),
            generation: volume.generation.saturating_add(1),
            labels: restored.labels.clone(),
            grows: restored.grows,
            root_image: restored.root_image.clone(),
            standby,
            ..volume
        });
        self.follow_volume(project, &item.name);
        Ok(())
    }

    /// The nics with the former addresses of a VM, as far as these are free.
    fn former_nics(&self, project: &ProjectStr, vm: &RestoredVm) -> Vec<NicRecord> {
        let free = vm.addresses.iter().filter_map(|(name, address)| {
            let network = self.network(&self.network_name(project, name))?;
            let host = HostRange::of(network)?.number(*address)?;
            let is_taken = self.hosts_in(&network.name).is_some_and(|hosts| hosts.contains_key(&host))
                || self.reserved.get(&network.name).is_some_and(|hosts| hosts.contains(&host));
            nic(network, host).filter(|_| !is_taken)
        });
        free.collect()
    }

    /// Checks the VM like a new one. Returns notes about addresses that it has not got back.
    fn put_restored_vm(
        &mut self,
        project: &ProjectStr,
        item: &RestoreItem,
        restored: &RestoredVm,
        now_ms: u64,
    ) -> Result<Vec<String>, Refusal> {
        let staged = self.staged_vm(project, item).cloned().ok_or_else(|| disturbed(item))?;
        if staged.generation != 1 || !staged.is_unstarted() {
            return Err(disturbed(item));
        }
        self.take_vm(&staged);
        let mut vm = VmRecord {
            name: item.name.clone(),
            spec: restored.spec.clone().into(),
            attachments: restored.attachments.clone().into(),
            workload: restored.workload.clone(),
            health: restored.health.clone(),
            generation: staged.generation.saturating_add(1),
            deadline: restored.awaits_start.then_some(Deadline {
                renewed: self.revision,
                at_ms: None,
                awaits_start: true,
            }),
            ..staged.as_ref().clone()
        };
        for mount in &mut Arc::make_mut(&mut vm.attachments).mounts {
            let volume = self.volume_named(project, &mount.volume);
            mount.storage.take_if(|it| volume.is_none_or(|volume| volume.storage_name() != it.as_str()));
        }
        self.configure_vm(&mut vm);
        self.check_new(project, &vm.name, &vm.largest())?;
        // A kernel without a record is the one with which the original has passed these checks.
        let has_record = self.kernels().any(|kernel| kernel.initramfs == vm.pins.initramfs);
        let checked = (!has_record).then_some(&vm);
        self.check_secrets(checked, &vm)?;
        self.check_init(checked, &vm)?;
        self.give_ports(&mut vm, &[])?;
        let needs = self.check_mounts(&vm, vm.node, false)?;
        self.may_stay(&vm)?;
        vm.set_nics(self.former_nics(project, restored));
        self.add_vm(vm)?;
        let vm = self.vm(item.id).cloned().ok_or(Refusal::NoVm)?;
        self.give_volumes(&vm, needs, now_ms);
        self.fit_own_disk(&vm);
        let changed = self.nics_of(&vm).into_iter().filter_map(|(nic, _, wanted)| {
            let former = restored.addresses.get(&wanted.network).filter(|former| **former != nic.v4)?;
            Some(format!("the VM {} has the address {}, because {former} is not available", vm.name, nic.v4))
        });
        Ok(changed.collect())
    }

    /// A stopped VM needs no memory, and a cordon does not concern it. Its start checks the room.
    pub(crate) fn may_stay(&self, vm: &VmRecord) -> Result<(), Refusal> {
        let node = self.view.node(vm.node).ok_or(Refusal::NoNode(vm.node))?;
        if self.view.neighbours(&scheduling::request(vm)).forbid(node.domains) {
            let why = Explanation::words(Reason::AntiAffinity, &vm.spec.placement);
            return Err(Refusal::NoRoom { node: self.node_name(vm.node), why });
        }
        self.fits_plan(vm, vm.node)
    }

    fn put_restored_job(&mut self, restored: &RestoredJob, now_ms: u64) -> Result<(), Refusal> {
        let RestoredJob { job, paused } = restored;
        if self.job_named(&job.project, &job.name).is_some() {
            return Ok(());
        }
        self.put_new_job(job, false, now_ms)?;
        self.run_job_command(&JobCommand::Pause { id: job.id, paused: *paused, next_ms: None }, now_ms)?;
        self.note_version(Resource::Job(job.project.clone(), job.name.clone()));
        Ok(())
    }

    fn put_restored_revision(&mut self, project: &ProjectStr, applied: &Applied) -> Result<(), Refusal> {
        let Applied { application, revision } = applied;
        let keep = KeepRevision { complete: revision.complete, content: revision.content.clone() };
        self.keep_revision(project, application, Some(&keep), revision.at_ms)?;
        // The leader would otherwise replace lost replicas with those of the newer revision.
        self.yield_to_client(project, application);
        self.note_version(Resource::Application(project.to_owned(), application.clone()));
        Ok(())
    }
}
