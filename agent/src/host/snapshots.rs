//! The list of snapshots. `snapshot/` takes and removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use blixard_agent_api::{ForkPlan, VmPlan};
use blixard_vmm_api::VmId;

use crate::steps::SnapshotState;

/// The snapshots of this host.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// Those that are complete.
    pub complete: BTreeMap<VmId, Complete>,
    /// Snapshots that a worker is taking, flushing or removing, and the VMs that are being copied.
    pub busy: BTreeSet<VmId>,
    /// Copies in a thin pool that the state folder does not know, and that have yet to be kept.
    pub unknown: BTreeSet<VmId>,
}

/// A complete snapshot.
#[derive(Debug, Clone)]
pub struct Complete {
    /// When a fork last needed it.
    pub used: Instant,
    /// It survives a reboot of the host.
    pub flushed: bool,
    /// The suspended VMs that continue from it, each with the Unix time in milliseconds since when it has not
    /// been planned; 0 while it is planned.
    pub suspended: BTreeMap<VmId, u64>,
    /// Its memory is deleted or about to be, and its disks have yet to be kept.
    pub given_up: bool,
}

impl Complete {
    /// A snapshot that no VM owns.
    pub fn new(flushed: bool) -> Self {
        Self { used: Instant::now(), flushed, suspended: BTreeMap::new(), given_up: false }
    }
}

impl Snapshots {
    /// The state of a fork's snapshot.
    pub fn state_of(&self, fork: &ForkPlan) -> SnapshotState {
        if self.busy.contains(&fork.snapshot) {
            SnapshotState::Busy
        } else if let Some(complete) = self.complete.get(&fork.snapshot) {
            if complete.flushed { SnapshotState::Flushed } else { SnapshotState::Complete }
        } else if self.busy.contains(&fork.of) {
            SnapshotState::Busy
        } else {
            SnapshotState::Absent
        }
    }

    /// Whether this snapshot exists or a worker is busy with it.
    pub fn has(&self, id: VmId) -> bool {
        self.complete.contains_key(&id) || self.busy.contains(&id)
    }

    /// Whether there is a snapshot that none of these VMs names, and that no suspended VM owns.
    pub fn has_others(&self, planned: &BTreeMap<VmId, Arc<VmPlan>>) -> bool {
        if self.complete.is_empty() {
            return false;
        }
        let named: BTreeSet<VmId> = planned.values().filter_map(|vm| Some(vm.fork?.snapshot)).collect();
        self.complete.iter().any(|(id, complete)| !named.contains(id) && complete.suspended.is_empty())
    }
}
