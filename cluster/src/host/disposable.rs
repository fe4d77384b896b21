//! Deletes the disks that disposable VMs leave on this host when they start elsewhere. The agent keeps each
//! disk, because it only sees that a VM has left its plan.
//!
//! A VM must be disposable when its disk appears, so that no declaration deletes a disk that is listed as
//! kept. Only this process remembers that, so a restart in between leaves a kept disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_agent_api::{Epoch, KeptDisk};
use blixard_api::VmId;

use super::Agent;
use crate::errors::chain;
use crate::state::{NodeId, State, VmRecord, upgrade};

/// The kept disks that are deleted once their VMs have another node.
#[derive(Debug, Default)]
pub(super) struct Disposable(BTreeSet<VmId>);

impl Disposable {
    /// Takes in the kept disks of a report before the state records them. Returns those to delete.
    pub(super) fn update(&mut self, state: &State, here: NodeId, kept: &[KeptDisk]) -> Vec<VmId> {
        let mut unneeded = Vec::new();
        let known = std::mem::take(&mut self.0);
        for disk in kept {
            let Some(vm) = former_owner(state, disk) else { continue };
            if known.contains(&disk.id) || !state.has_kept_disk(here, disk.id) {
                self.0.insert(disk.id);
                // For a VM on this node it may be the present disk, if the agent's ledger is from a backup.
                unneeded.extend((vm.node != here).then_some(disk.id));
            }
        }
        unneeded
    }
}

/// The disposable VM that has left this disk with its placement, or is about to.
fn former_owner<'a>(state: &'a State, disk: &KeptDisk) -> Option<&'a Arc<VmRecord>> {
    // Named volumes have epoch 0. A VM with the id of one, or of another project, is not the disk's owner.
    let is_own = disk.epoch != Epoch(0) && !disk.vm_removed && !disk.went_back && !disk.diverged;
    let vm = state.vm(disk.vm).filter(|vm| is_own && vm.project == disk.project)?;
    let has_left = vm.epoch > disk.epoch.0 || (vm.epoch == disk.epoch.0 && vm.unlisted_since > 0);
    // A move takes the disk along, and its source may have the only copy.
    let gives_up = has_left && vm.moved().is_none() && !state.awaits_operator();
    // A read-only VM has `restart` without a declaration, but may have been given a disk with data.
    let is_disposable = vm.spec.storage.is_none() && state.is_disposable(vm);
    // Until the upgrade is finished, `restart` may be a default instead of a declaration.
    (gives_up && is_disposable && upgrade::is_finished(state)).then_some(vm)
}

/// Deletes these kept disks. Returns false if that must be tried again.
pub(super) async fn delete(agent: &Arc<dyn Agent>, ids: Vec<VmId>) -> bool {
    for id in ids {
        let agent = Arc::clone(agent);
        let dropped = tokio::task::spawn_blocking(move || agent.drop_volume(id)).await;
        if let Ok(Err(error)) = dropped {
            tracing::warn!(%id, "cannot delete the disk of a disposable VM: {}", chain(&error));
            return false;
        }
    }
    true
}
