//! Forks: VMs that continue from a snapshot of another VM instead of booting.
//!
//! The agent copies the parent's memory and disk in the first start of the fork. For a suspended fork it
//! copies them before: that fork then waits on disk until it is started, and any number of others can be
//! forked from it.
//!
//! Once its guest has run, a fork is a VM like any other: it has its own disk and boots from it. Until
//! then it can only begin where its snapshot is. Elsewhere it would be an empty VM with a familiar name, so
//! it moves only while it is suspended. A start that fails can be repeated, because the agent continues from
//! the same snapshot until a VMM has run.
//!
//! A suspended fork is also a snapshot with memory: its parent can be restored from it repeatedly.
//! `volume/saved.rs` has what that means for named volumes.

use std::collections::BTreeMap;

use blixard_api::application::OWNER_LABELS;
use blixard_api::attachments::Attachments;
use blixard_api::expiry::Expiry;
use blixard_api::nic::Nic;
use blixard_api::outbound::ForkOutbound;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::{Desired, Phase, VmSpec};
use blixard_api::{ProjectStr, VmId};
use serde::{Deserialize, Serialize};

use crate::scheduler::{Request, Size};
use crate::secret::SecretRefusal;
use crate::vm::apply::{Content, repeated};
use crate::{
    Fork, KeptRecord, NodeId, Outcome, Refusal, ShareRefusal, State, UpdateRefusal, VmRecord, scheduling,
};

/// The settings that a fork does not get from its parent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnSettings {
    /// Its expiry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry: Option<Expiry>,
    /// Its annotations. Absent: those of the parent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub annotations: Option<BTreeMap<String, String>>,
    /// Its outbound rules. Absent: those of the parent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound: Option<ForkOutbound>,
    /// It is isolated, even if its parent is not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    /// It waits if its node is lost, even if its parent does not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waits_for_node: bool,
    /// A suspended fork takes no memory while its host saves it. Nodes of the last release count that memory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_only_disk: bool,
}

impl OwnSettings {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A request to fork a VM.
pub(crate) struct Forked<'a> {
    pub(crate) of: VmId,
    /// The sibling fork whose snapshot it shares, or its own id for a new snapshot.
    pub(crate) with: VmId,
    pub(crate) suspended: bool,
    pub(crate) own: &'a OwnSettings,
    /// The nodes on which a suspended fork is to run as soon as it has been saved and moved.
    pub(crate) elsewhere: &'a [NodeId],
}

impl State {
    pub(crate) fn fork_vm(
        &mut self,
        id: VmId,
        project: &ProjectStr,
        name: &str,
        Forked { of, with, suspended, own, elsewhere }: Forked<'_>,
        now_ms: u64,
    ) -> Outcome {
        if let Some(vm) = self.vms.get(&id) {
            return repeated(vm, project, name, vm.fork.is_some_and(|fork| fork.of == of));
        }
        let of = self.vms.get(&of).filter(|vm| vm.project == project).ok_or(Refusal::NoVm)?;
        let snapshot = match of.fork {
            Some(fork) if of.is_suspended_fork() => fork.snapshot,
            _ if !of.can_be_forked() => return Err(Refusal::NotRunning(of.name.clone())),
            // The client cannot choose the id of a snapshot, because a snapshot contains the memory of a VM.
            _ if with == id => VmId::from_parts(now_ms, self.revision.into()),
            _ => {
                let first = self.vms.get(&with).and_then(|vm| vm.fork);
                let same = first.filter(|fork| fork.of == of.id && fork.start == of.start);
                same.ok_or_else(|| Refusal::Changed(format!("the fork {with}")))?.snapshot
            }
        };
        if self.needs_virtiofsd(project, of.config().attachments) {
            return Err(ShareRefusal::Memory(of.name.clone()).into());
        }
        of.check_no_devices()?;
        Self::check_no_storage(of)?;
        self.check_saved_volumes(of)?;
        let saved_volumes = self.volumes_to_save(of, suspended)?;
        if !of.config().attachments.secrets.is_empty() {
            return Err(SecretRefusal::Fork(of.name.clone()).into());
        }
        // The fork has the configuration with which its parent runs, even if the parent was changed since, or
        // the names of image and kernel refer to other content by now.
        let parent = of.config();
        let mut spec = parent.spec.clone();
        // The user has asked only for the removal of the parent.
        spec.auto_remove = None;
        spec.standby_ms = None;
        spec.expiry = own.expiry;
        if let Some(annotations) = &own.annotations {
            spec.annotations.clone_from(annotations);
        }
        if own.waits_for_node {
            spec.placement.on_node_loss = OnNodeLoss::Wait;
        }
        // What looks after the parent would otherwise change or remove its forks too.
        spec.labels.retain(|label, _| !label.starts_with(OWNER_LABELS));
        self.check_new(project, name, &spec)?;
        let content = Content {
            spec,
            pins: parent.pins.clone(),
            workload: parent.workload.cloned(),
            health: parent.health.cloned(),
        };
        let node = of.node;
        let fork = Fork { of: of.id, start: of.start, snapshot, begun: None, epoch: 1, with_volumes: false };
        let attachments = Attachments {
            limits: parent.attachments.limits,
            more_nics: parent.attachments.more_nics.iter().map(|nic| Nic::of(&nic.network)).collect(),
            links: parent.attachments.links.clone(),
            outbound: own.outbound.as_ref().map_or(&parent.attachments.outbound, |it| &it.rules).clone(),
            isolated: own.isolated || parent.attachments.isolated,
            idle_suspend_ms: parent.attachments.idle_suspend_ms,
            ..parent.attachments.own_mounts()
        };
        let mut vm = VmRecord {
            fork: Some(fork),
            attachments: attachments.into(),
            saved_volumes,
            ..content.vm(id, project, name, node, now_ms)
        };
        if suspended {
            (vm.start, vm.desired) = (0, Desired::Stopped);
            let leaves = !elsewhere.is_empty();
            vm.upkeep.needs_only_disk = own.needs_only_disk || leaves;
            // It may move to another node before its start, which checks the memory.
            let size = Size { disk_mib: vm.local_disk_mib(), ..Size::default() };
            if leaves && vm.spec.placement.anti_affinity.is_empty() {
                // It only passes through, which a cordon or a taint does not forbid.
                self.check_disk(node, size.disk_mib, 0)?;
                self.fits_plan(&vm, node)?;
            } else {
                self.has_room_for(&vm, node, &Request { size, ..scheduling::request(&vm) })?;
            }
            if leaves {
                let other = self.first_with_room(&vm, elsewhere)?;
                vm.resume_on(other, None);
            }
        } else {
            self.has_room(&vm, node)?;
        }
        self.has_room_to_save(&vm)?;
        let volumes = if suspended { vec![] } else { self.mount_saved_volumes(&mut vm)? };
        let created = self.add_vm(vm)?;
        for volume in volumes {
            self.put_volume(volume);
        }
        Ok(created)
    }
}

impl State {
    /// Has a VM continue from a suspended fork of it. This is a new placement on the same node, so that the
    /// agent keeps the present disk of the VM.
    pub(crate) fn restore_vm(
        &mut self,
        id: VmId,
        snapshot: VmId,
        if_generation: Option<u64>,
        now_ms: u64,
    ) -> Outcome {
        let before = self.changeable(id, if_generation)?;
        if before.desired == Desired::Gone {
            return Err(Refusal::Leaving(before.name));
        }
        let found = self.vms.get(&snapshot).filter(|vm| vm.project == before.project).cloned();
        let fork =
            found.as_ref().and_then(|vm| vm.fork.filter(|fork| fork.of == id && vm.is_suspended_fork()));
        let (Some(from), Some(fork)) = (&found, fork) else {
            let snapshot = found.as_ref().map_or_else(|| snapshot.to_string(), |vm| vm.name.clone());
            return Err(UpdateRefusal::NoSnapshot { name: before.name, snapshot }.into());
        };
        if !before.has_ended() || before.restarts_by_itself() {
            return Err(Refusal::Runs(before.name));
        }
        let (name, snapshot) = (before.name.clone(), from.name.clone());
        if before.node != from.node || before.unlisted_since > 0 {
            let node = self.node_name(from.node);
            return Err(UpdateRefusal::SnapshotElsewhere { name, snapshot, node }.into());
        }
        if self.needs_virtiofsd(&before.project, &before.attachments) {
            return Err(ShareRefusal::Memory(name).into());
        }
        before.check_no_devices()?;
        Self::check_no_storage(&before)?;
        self.check_disk_not_moving(&before)?;
        let with_volumes = !from.saved_volumes.is_empty();
        for (has_changed, what) in [
            (!with_volumes && !before.attachments.mounts.is_empty(), "volumes"),
            (!before.attachments.secrets.is_empty(), "secrets"),
            (before.nics().count() != from.nics().count(), "networks"),
        ] {
            if has_changed {
                return Err(UpdateRefusal::OtherDevices { name, snapshot, what: what.into() }.into());
            }
        }
        let mut vm = VmRecord {
            epoch: before.epoch.saturating_add(1),
            has_volume: false,
            special: None,
            running: None,
            ..before.clone()
        };
        vm.fork = Some(Fork { begun: None, epoch: vm.epoch, with_volumes, ..fork });
        self.begin_by_user(&mut vm);
        self.return_to_image_of(from, &mut vm);
        // The guest continues with the configuration that it had. What else was changed since stays wanted
        // for the next start.
        let then = from.config();
        vm.keep_running(&VmRecord {
            spec: VmSpec { placement: before.spec.placement.clone(), ..then.spec.clone() }.into(),
            pins: then.pins.clone().into(),
            workload: then.workload.cloned(),
            health: then.health.cloned(),
            ..vm.clone()
        });
        self.has_room_to_change(&before, &vm)?;
        self.check_replacement(&vm.project, 0)?;
        if with_volumes {
            self.restore_volumes(&before, &vm, from, fork.snapshot, now_ms)?;
        }
        self.unindex(&before);
        self.index(&vm);
        self.touch_plan(vm.node);
        self.expect_kept(KeptRecord::of_vm(&before));
        self.changed_vm(vm)
    }
}

impl VmRecord {
    /// Whether its guest is ready or suspended, and it is neither to stop nor to leave its node.
    pub fn can_be_forked(&self) -> bool {
        let stays =
            self.desired == Desired::Running && self.unlisted_since == 0 && self.upkeep.leaving.is_none();
        let is_ready = self.observed.phase == Phase::Running && self.observed.guest_ready;
        stays && if self.inactive.is_some() { self.is_suspended() } else { is_ready }
    }

    /// Whether it is a suspended fork that waits on disk for its first start.
    pub fn is_suspended_fork(&self) -> bool {
        let here = self.unlisted_since == 0 && self.desired == Desired::Stopped;
        here && self.start == 0 && self.observed.phase == Phase::Suspended
    }

    /// Whether it is a fork whose guest has not continued from the snapshot yet.
    pub fn never_forked(&self) -> bool {
        self.fork.is_some_and(|fork| fork.begun.is_none())
    }
}

#[cfg(test)]
#[path = "fork_test.rs"]
mod tests;
