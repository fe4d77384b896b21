//! What moves, pauses and suspensions of VMs mean for the other users of their guests and disks.

use std::collections::BTreeMap;

use blixard_agent_api::{Inactive, MovesPlan, Run};
use blixard_vmm_api::{MoveId, VmId, VolumeId};

use super::{Core, Host};
use crate::ledger::{LedgerError, Position};
use crate::record::{Recorded, SavedMemory};
use crate::steps::Role;

/// Most VMs whose memory is saved at a time. Each takes one of at least four workers, and the others must
/// stay free to wake VMs and to take them over.
const SAVES_MAX: usize = 2;

/// The role of each VM that takes part in a move.
pub(super) fn of_plan(moves: &MovesPlan) -> impl Iterator<Item = (VmId, Role)> {
    let departed = moves.departed.iter().flat_map(|it| it.vms.iter().map(|vm| (*vm, Role::Departed)));
    let outgoing = moves.outgoing.iter().flat_map(|it| {
        it.vms.iter().map(|vm| (*vm, Role::Outgoing { id: it.id, live: it.live == Some(*vm) }))
    });
    let incoming = moves.incoming.iter().flat_map(|it| {
        it.vms.iter().map(|vm| (*vm, Role::Incoming { id: it.id, live: it.live == Some(*vm) }))
    });
    departed.chain(outgoing).chain(incoming)
}

impl Core {
    /// The part that a VM has in a move.
    pub fn role(&self, vm: VmId) -> Role {
        match self.roles.get(&vm) {
            Some(Role::Departed) if self.planned.contains_key(&vm) => Role::Resident,
            role => role.copied().unwrap_or_default(),
        }
    }

    /// The saved memory of a VM that is suspended or asleep.
    pub fn saved(&self, vm: VmId) -> Option<&SavedMemory> {
        self.recorded(vm)?.saved.as_deref()
    }

    /// The planned claims of those of these disks that are on a storage.
    pub fn claims(&self, disks: &[(VmId, bool)]) -> BTreeMap<VmId, u64> {
        let claim = |&(id, _): &(VmId, bool)| {
            Some((id, self.plan.as_ref()?.storage.volumes.get(&VolumeId::from_untyped(id))?.number))
        };
        disks.iter().filter_map(claim).collect()
    }

    /// The suspended or sleeping VM whose memory depends on this disk.
    pub fn holder_of(&self, volume: VmId) -> Option<VmId> {
        self.holders_of(volume).next().map(|(vm, _)| vm)
    }

    /// All such VMs, each with whether it only reads the disk.
    pub fn holders_of(&self, volume: VmId) -> impl Iterator<Item = (VmId, bool)> {
        self.vms.iter().filter_map(move |(vm, entry)| {
            // The disks of a VM that is still incoming are being written.
            let recorded = entry.recorded.as_ref().filter(|recorded| recorded.arrival.is_none())?;
            let (_, read_only) = recorded.saved.as_ref()?.disks.iter().find(|(id, _)| *id == volume)?;
            Some((*vm, *read_only))
        })
    }

    /// Whether a guest must stay paused after a copy of it.
    pub fn stays_paused(&self, vm: VmId) -> bool {
        let recorded = self.recorded(vm);
        let is_held = recorded.is_some_and(|it| it.saved.is_some() || it.arrival.is_some());
        let is_paused = self.planned.get(&vm).is_some_and(|plan| {
            plan.inactive == Some(Inactive::Paused) && plan.run == Run::Running && self.closes_at.is_none()
        });
        is_held || is_paused || self.role(vm) == Role::Departed
    }

    /// The moves of which a VM is marked as incoming, or could be again after a power loss.
    pub(super) fn arriving_vms(&self) -> impl Iterator<Item = MoveId> {
        self.marked.iter().filter_map(|vm| self.mark_of(*vm))
    }

    fn mark_of(&self, vm: VmId) -> Option<MoveId> {
        let entry = self.vms.get(&vm)?;
        entry.recorded.as_ref().and_then(|it| Some(it.arrival?.id)).or(entry.receiving.unflushed)
    }

    /// Updates [`Self::arriving_vms`] after a change of a VM.
    pub(super) fn note_mark(&mut self, vm: VmId) {
        if self.mark_of(vm).is_some() {
            self.marked.insert(vm);
        } else {
            self.marked.remove(&vm);
        }
    }

    /// Whether the memory of another VM may be saved now.
    pub(super) fn may_save(&self) -> bool {
        self.vms.values().filter(|entry| entry.is_saving).count() < SAVES_MAX
    }

    /// Notes that a worker saves the memory of a VM. Returns false if too many others do that.
    pub fn begin_saving(&mut self, vm: VmId) -> bool {
        let is_allowed = self.may_save();
        self.vms.entry(vm).and_modify(|entry| entry.is_saving = is_allowed);
        is_allowed
    }

    /// Notes that the marks that this VM or all VMs have lost cannot return.
    pub fn marks_flushed(&mut self, vm: Option<VmId>) {
        for (_, entry) in self.vms.iter_mut().filter(|(id, _)| vm.is_none_or(|vm| vm == **id)) {
            let is_marked = entry.recorded.as_ref().is_some_and(|recorded| recorded.arrival.is_some());
            if entry.receiving.unflushed.take_if(|_| !is_marked).is_some() {
                self.revision += 1;
            }
        }
    }
}

impl Host {
    /// Changes those parts of the recorded state that [`Recorded::admission`] has.
    ///
    /// # Errors
    /// The ledger cannot be written.
    pub fn amend(&self, vm: VmId, change: impl FnOnce(&mut Recorded)) -> Result<Position, LedgerError> {
        let mut core = self.core();
        let Some(mut recorded) = core.recorded(vm).cloned() else { return Ok(Position::default()) };
        change(&mut recorded);
        self.record_with(&mut core, recorded.admission(vm))
    }

    /// Closes all descriptors that the agent has of the TAPs of a VM.
    pub fn close_taps(&self, vm: VmId) {
        let taken = self.change_known(vm, |entry| {
            entry.sleep.has_lost_tap = false;
            let was_listening = std::mem::take(&mut entry.sleep.is_listening);
            (was_listening, std::mem::take(&mut entry.taps), std::mem::take(&mut entry.sleep.taps))
        });
        if taken.is_some_and(|(was_listening, ..)| was_listening) {
            self.watch.drop_taps_of(vm);
        }
    }
}
