//! Changes VMs in place, restarts them, and starts them without their workload. A VM keeps its disk, its
//! addresses and its node. What a running VM does not take over is explained in `running.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::attachments::Attachments;
use blixard_api::vm::{Desired, VmSpec};
use serde::{Deserialize, Serialize};

use crate::scheduler::{Explanation, Reason, Size};
use crate::secret::lost;
use crate::vm::plan_size::vm_plan_bytes;
use crate::vm::running::SpecialStart;
use crate::vm::workload;
use crate::volume::apply::disk_usage;
use crate::{Outcome, Pins, Refusal, State, VmRecord, project, scheduling};

/// The wanted configuration of a VM that exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmUpdate {
    /// The name.
    pub name: String,
    /// The specification, checked by the proposer.
    pub spec: VmSpec,
    /// Ports, names and volumes, checked by the proposer.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// Use what the name of the image refers to now. Otherwise the VM keeps its image as long as the name
    /// stays the same.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renew_image: bool,
    /// The same for the kernel.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub renew_kernel: bool,
    /// Restart the VM if it runs and needs that for the change. The value is the time that the guest has to
    /// shut down, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart_grace_ms: Option<u64>,
    /// The schedules that name the VM get its new name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_schedules: bool,
}

/// Why a VM cannot be changed, rescued or restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum UpdateRefusal {
    /// Disks only grow.
    #[error("the disk of the VM {name:?} has {has} MiB: it can grow, but not shrink")]
    Shrinks {
        /// The VM.
        name: String,
        /// Its size in MiB.
        has: u64,
    },
    /// The VM would have to be stopped.
    #[error("the {what} of a VM can change only while it is stopped, and {name:?} is not")]
    NotStopped {
        /// The VM.
        name: String,
        /// What was to change.
        what: String,
    },
    /// The image has no record any more, so its settings are unknown.
    #[error("the name {image:?} refers to a newer image than the one of {name:?}, whose settings are gone")]
    ImageReplaced {
        /// The VM.
        name: String,
        /// Name of the image.
        image: String,
    },
    /// It is unknown which of two disks the VM has.
    #[error("the VM {name:?} may have a disk of the image {image}: a restore or attach has not finished")]
    Exchanging {
        /// The VM.
        name: String,
        /// Name or digest of the image below the other disk.
        image: String,
    },
    /// The VM has no disk.
    #[error("the VM {0:?} has never run on its node, so there is nothing to rescue")]
    NothingToRescue(String),
    /// The other VM is no suspended fork of this one.
    #[error("{snapshot:?} is not a snapshot of the VM {name:?} with memory")]
    NoSnapshot {
        /// The VM.
        name: String,
        /// What was named as its snapshot.
        snapshot: String,
    },
    /// The memory of the snapshot is on another node.
    #[error("the snapshot {snapshot:?} is on node {node}, and the VM {name:?} is not")]
    SnapshotElsewhere {
        /// The VM.
        name: String,
        /// The snapshot.
        snapshot: String,
        /// Name of the node of the snapshot.
        node: String,
    },
    /// The memory would not fit the devices of the VM.
    #[error("the VM {name:?} had other {what} when the snapshot {snapshot:?} was made")]
    OtherDevices {
        /// The VM.
        name: String,
        /// The snapshot.
        snapshot: String,
        /// What has changed since.
        what: String,
    },
}

impl From<UpdateRefusal> for Refusal {
    fn from(refusal: UpdateRefusal) -> Self {
        Self::Update(refusal)
    }
}

impl State {
    pub(crate) fn update_vm(
        &mut self,
        id: VmId,
        update: &VmUpdate,
        if_generation: Option<u64>,
        now_ms: u64,
    ) -> Outcome {
        let mut vm = self.updated(id, update, if_generation)?;
        let before = self.changeable(id, if_generation)?;
        let restarts = vm.needs_start() && vm.desired == Desired::Running && !vm.never_forked();
        let restart = update.restart_grace_ms.filter(|_| restarts);
        if vm == before && restart.is_none() {
            return Self::unchanged(vm);
        }
        if restart.is_some() && vm.stays_suspended() {
            self.has_room_again(&vm)?;
        }
        let has_other_volumes = vm.attachments.mounts != before.attachments.mounts;
        let needs = if has_other_volumes { Some(self.check_other_mounts(&before, &vm)?) } else { None };
        if vm.wants_other_nics(&before) {
            self.attach(&mut vm)?;
        }
        vm.generation = vm.generation.saturating_add(1);
        if vm.name != before.name {
            self.give_up_replica(&before);
            self.rename_addresses(&vm.project, &before.name, &vm.name);
            if update.takes_schedules {
                self.rename_in_schedules(&before, &vm.name);
            }
        }
        self.unindex(&before);
        self.index(&vm);
        if let Some(needs) = needs {
            self.give_volumes(&vm, needs, now_ms);
        }
        if vm.holds_volumes() && !before.holds_volumes() {
            self.take_volumes(&vm);
        }
        self.fit_own_disk(&vm);
        self.touch_plan(vm.node);
        match restart {
            Some(grace_ms) => self.begin_restart(vm, grace_ms),
            None => self.changed_vm(vm),
        }
    }

    /// The record of a VM after an update, without a new nic and with the same generation.
    ///
    /// # Errors
    /// Why the VM cannot be changed like this.
    pub fn updated(
        &self,
        id: VmId,
        update: &VmUpdate,
        if_generation: Option<u64>,
    ) -> Result<VmRecord, Refusal> {
        let before = self.changeable(id, if_generation)?;
        if before.desired == Desired::Gone {
            return Err(Refusal::Leaving(before.name));
        }
        self.check_not_staged(&before.project, id, &before.name)?;
        if let Some(other) = self.vm_named(&before.project, &update.name).filter(|other| other.id != id) {
            return Err(Refusal::NameTaken { name: update.name.clone(), id: other.id });
        }
        self.check_disk_not_moving(&before)?;
        let storage = update.spec.storage.clone().or_else(|| before.spec.storage.clone());
        let mut vm = VmRecord {
            name: update.name.clone(),
            spec: VmSpec { storage, ..update.spec.clone() }.into(),
            attachments: update.attachments.clone().into(),
            ..before.clone()
        };
        vm.deadline = vm.deadline.filter(|_| vm.spec.expiry == before.spec.expiry);
        self.configure_vm(&mut vm);
        self.check_named_storages(Some(&before), &vm)?;
        if vm.spec.disk_mib < before.spec.disk_mib {
            return Err(UpdateRefusal::Shrinks { name: before.name, has: before.spec.disk_mib }.into());
        }
        self.renew_content(&before, &mut vm, update)?;
        if !update.renew_image && vm.spec.image == before.spec.image {
            // Another restart policy could start it.
            self.check_no_exchange(&before)?;
        }
        if before.awaited_image().is_some() {
            (vm.exchange, vm.ran_with) = (None, None);
        } else if before.has_volume && vm.pins.image != before.pins.image {
            vm.ran_with = Some(Box::new((before.start, before.image_below())));
        }
        if vm.attachments.shares != before.attachments.shares {
            self.nodes_to_serve(&vm.project, &vm.attachments, Some(vm.node))?;
        }
        self.check_beside_services(&vm)?;
        self.check_secrets(Some(&before), &vm)?;
        self.check_init(Some(&before), &vm)?;
        let image = self.image_in(&before.project, &vm.pins.image.digest.to_string()).cloned();
        self.give_ports(&mut vm, image.as_ref().map_or(&[], |image| &image.config.exposed_ports))?;
        vm.keep_running(&before);
        let ended = before.has_ended() && before.unlisted_since == 0 && !before.never_forked();
        let has_other_volumes = vm.attachments.mounts != before.attachments.mounts;
        for (is_refused, what) in [
            (vm.wants_other_nics(&before) && !ended, "network"),
            (vm.spec.placement.devices != before.spec.placement.devices && !ended, "devices"),
            (has_other_volumes && (!ended || before.holds_volumes()), "volumes"),
        ] {
            if is_refused {
                let (name, what) = (before.name, what.to_owned());
                return Err(UpdateRefusal::NotStopped { name, what }.into());
            }
        }
        self.has_room_to_change(&before, &vm)?;
        let copied = |vm: &VmRecord| (vm.standby_ms(), vm.spec.disk_mib, vm.attachments.shares.len());
        if has_other_volumes || copied(&vm) != copied(&before) {
            self.check_standby(&vm, project::usage(&vm.largest()).minus(project::usage(&before.largest())))?;
        }
        // With another restart policy it may start by itself.
        if vm.holds_volumes() && !before.holds_volumes() {
            if has_other_volumes {
                self.check_free(vm.id, &vm.project, &vm.attachments.mounts)?;
            } else {
                self.check_volumes_on(&vm, vm.node)?;
            }
        }
        Ok(vm)
    }

    /// Finds image and kernel, and merges their settings with the specification, as far as that has changed.
    fn renew_content(&self, before: &VmRecord, vm: &mut VmRecord, update: &VmUpdate) -> Result<(), Refusal> {
        let (old, new) = (&before.spec, &vm.spec);
        let has_other_image = update.renew_image || new.image != old.image;
        if update.renew_kernel || new.kernel != old.kernel {
            let name = self.kernel_for(&before.project, &new.image, new.kernel.as_deref());
            let kernel = self.kernel(name).ok_or_else(|| Refusal::NoKernel(name.to_owned()))?;
            let Pins { image, image_fs, .. } = before.pins.as_ref().clone();
            let pins = match self.image_in(&before.project, &image.digest.to_string()) {
                Some(image) => Pins::new(image, kernel),
                None if kernel.lacks_erofs && image_fs == "erofs" && !has_other_image => {
                    let (name, image) = (before.name.clone(), new.image.clone());
                    return Err(UpdateRefusal::ImageReplaced { name, image }.into());
                }
                None => Pins::with_kernel(image, image_fs, kernel),
            };
            vm.pins = pins.into();
        }
        let image = if has_other_image {
            let image = self
                .image_in(&before.project, &new.image)
                .ok_or_else(|| Refusal::NoImage(new.image.clone()))?;
            let pins = Arc::make_mut(&mut vm.pins);
            (pins.image, pins.image_fs) = image.for_guest(pins.lacks_erofs);
            image
        } else {
            if workload::is_same(old, new) {
                return Ok(());
            }
            let known = self.image_in(&before.project, &before.pins.image.digest.to_string());
            known.ok_or_else(|| UpdateRefusal::ImageReplaced {
                name: before.name.clone(),
                image: new.image.clone(),
            })?
        };
        let config = image.config.clone();
        vm.workload = workload::effective(&config, &vm.spec);
        vm.health = workload::health(&config, &vm.spec);
        Ok(())
    }

    /// Checks whether quota, plan and node have room for what a changed VM uses in addition.
    pub(crate) fn has_room_to_change(&self, before: &VmRecord, vm: &VmRecord) -> Result<(), Refusal> {
        let usage = |vm: &VmRecord| project::usage(&vm.largest());
        let own_mib = self.own_disk_lacks(vm);
        self.check_usage(&vm.project, usage(vm).minus(usage(before)).plus(disk_usage(own_mib)))?;
        if self.own_disk(vm).is_some_and(|own| own.storage.is_none()) {
            self.check_disk(vm.node, own_mib, 0)?;
        }
        self.check_plan_room(vm.node, vm_plan_bytes(vm).saturating_sub(vm_plan_bytes(before)))?;
        // A VM that leaves its node gets its new room elsewhere. One that is still planned may stay.
        if vm.upkeep.leaving.is_some() && vm.unlisted_since > 0 {
            return Ok(());
        }
        let (Some(node), Some(old), Some(new)) =
            (self.view.node(vm.node), scheduling::placed(before), scheduling::placed(vm))
        else {
            return Ok(());
        };
        // An operator may have reduced the room, so only what grows is checked.
        let short = node.short_of(new.size.minus(old.size), Size::default()).map(Reason::Room);
        let devices: BTreeMap<String, u32> = new
            .accelerators
            .iter()
            .map(|(kind, count)| {
                (kind.clone(), count.saturating_sub(old.accelerators.get(kind).copied().unwrap_or(0)))
            })
            .filter(|(_, more)| *more > 0)
            .collect();
        let devices = (!node.has_accelerators(&devices)).then_some(Reason::Accelerators);
        let near = || {
            let mut others = self.view.clone();
            others.take(vm.node, vm.id);
            others.neighbours(&scheduling::request(vm)).forbid(node.domains).then_some(Reason::AntiAffinity)
        };
        let has_same_groups = vm.spec.placement.anti_affinity == before.spec.placement.anti_affinity;
        let apart = if has_same_groups { None } else { near() };
        match short.or(devices).or(apart) {
            Some(reason) => {
                let why = Explanation::words(reason, &vm.spec.placement);
                Err(Refusal::NoRoom { node: node.info.name.clone(), why })
            }
            None => Ok(()),
        }
    }

    /// Stops a VM cleanly and starts it again. A VM that does not run is only started.
    pub(crate) fn restart_by_user(&mut self, id: VmId, grace_ms: u64, if_generation: Option<u64>) -> Outcome {
        let vm = self.changeable(id, if_generation)?;
        if vm.desired != Desired::Running || vm.has_ended() {
            return self.start_vm(id, if_generation);
        }
        lost::check(&vm.spec)?;
        if vm.stays_suspended() {
            self.has_room_again(&vm)?;
        }
        self.begin_restart(VmRecord { generation: vm.generation.saturating_add(1), ..vm }, grace_ms)
    }

    /// The agent ends the VMM of the old start before it begins the new one.
    fn begin_restart(&mut self, mut vm: VmRecord, grace_ms: u64) -> Outcome {
        // A VM without a node, or on its way to another one, starts there anyway.
        if vm.unlisted_since > 0 || vm.upkeep.leaving.is_some() {
            return self.changed_vm(vm);
        }
        vm.upkeep.restarts = 0;
        vm.upkeep.unfinished = 0;
        vm.upkeep.unhealthy_starts = 0;
        self.withdraw(&mut vm, grace_ms);
        self.begin_next_start(&mut vm);
        vm.special = Some(SpecialStart { start: vm.start, rescue: false, grace_ms: Some(grace_ms) });
        self.changed_vm(vm)
    }

    /// Starts a VM without its workload and its health check.
    pub(crate) fn rescue_vm(&mut self, id: VmId, if_generation: Option<u64>) -> Outcome {
        let vm = self.changeable(id, if_generation)?;
        if vm.is_rescue() && vm.desired == Desired::Running && !vm.has_ended() {
            return Self::unchanged(vm);
        }
        let has_disk = vm.has_volume || vm.has_own_volume;
        let is_here = vm.unlisted_since == 0 && (has_disk || vm.is_unstarted()) && !vm.never_forked();
        if vm.desired != Desired::Gone && !is_here {
            return Err(UpdateRefusal::NothingToRescue(vm.name).into());
        }
        if vm.desired != Desired::Gone && !vm.has_ended() {
            return Err(Refusal::Runs(vm.name));
        }
        self.check_no_exchange(&vm)?;
        self.start_here(vm)?;
        let mut vm = self.changeable(id, None)?;
        vm.special = Some(SpecialStart { start: vm.start, rescue: true, grace_ms: None });
        self.changed_vm(vm)
    }
}

#[cfg(test)]
#[path = "update_test.rs"]
mod tests;
