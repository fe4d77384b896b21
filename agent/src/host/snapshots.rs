//! The list of snapshots. `snapshot/` takes and removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::{ForkPlan, KeptDisk, VmPlan};
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::Baseline;
use serde::{Deserialize, Serialize};

use crate::steps::SnapshotState;

/// How long a snapshot is kept that planned forks name but no longer need.
const KEPT: Duration = Duration::from_secs(60);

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
    /// Its disks that are listed as kept disks, although they are still part of it.
    pub listed: Vec<ListedDisk>,
    /// The processor features of its guest, if its VMM has told them.
    pub cpu: Option<Baseline>,
}

/// A disk of a snapshot whose VM no plan lists.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListedDisk {
    /// The mount of which it is a copy; `None` for the VM's own disk.
    pub mount: Option<usize>,
    /// The kept disk that it becomes.
    pub volume: KeptDisk,
}

/// What becomes of a snapshot. The VMs are its owners that have no disk of their own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    /// A planned VM has yet to start from it.
    Needed,
    /// It stays as it is.
    Undecided,
    /// It stays, and its disks are listed.
    Forgotten(Vec<VmId>),
    /// It is removed.
    Ends(Vec<VmId>),
}

impl Complete {
    /// A snapshot that no VM owns.
    pub fn new(flushed: bool) -> Self {
        Self {
            used: Instant::now(),
            flushed,
            suspended: BTreeMap::new(),
            given_up: false,
            listed: Vec::new(),
            cpu: None,
        }
    }

    /// `is_needed` says whether a fork still needs it; `None` if no planned VM names it. `has_run` says
    /// whether a VM on this host has run.
    pub fn check(
        &mut self,
        is_needed: Option<bool>,
        now: Instant,
        has_run: impl Fn(VmId) -> Option<bool>,
    ) -> Fate {
        // The id of an owner that has left may belong to another VM now.
        let ran = |(vm, since_ms): (&VmId, &u64)| (*vm, has_run(*vm).filter(|_| *since_ms == 0));
        let all: Vec<(VmId, Option<bool>)> = self.suspended.iter().map(ran).collect();
        let owners: Vec<VmId> = all.iter().filter(|(_, ran)| *ran != Some(true)).map(|(vm, _)| *vm).collect();
        // Until an owner has left, it is not known whether a user removed it.
        let is_undecided = all.iter().any(|(_, ran)| *ran == Some(false));
        match is_needed {
            _ if self.given_up => Fate::Ends(owners),
            Some(true) => {
                self.used = now;
                Fate::Needed
            }
            _ if is_undecided => Fate::Undecided,
            _ if !owners.is_empty() => Fate::Forgotten(owners),
            Some(false) if now.saturating_duration_since(self.used) <= KEPT => Fate::Undecided,
            _ => Fate::Ends(owners),
        }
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

    /// Whether there is a snapshot that none of these VMs names, and that no suspended VM owns, or a named
    /// one whose disks are listed.
    pub fn has_others(&self, planned: &BTreeMap<VmId, Arc<VmPlan>>) -> bool {
        if self.complete.is_empty() {
            return false;
        }
        let named: BTreeSet<VmId> = planned.values().filter_map(|vm| Some(vm.fork?.snapshot)).collect();
        self.complete.iter().any(|(id, complete)| {
            if named.contains(id) { !complete.listed.is_empty() } else { complete.suspended.is_empty() }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_fork_that_names_the_snapshot_of_a_forgotten_vm_does_not_end_it() {
        const LEFT_MS: u64 = 1_795_000_000_000;
        let forgotten = VmId::from_u128(1);
        let mut owned = Complete { suspended: [(forgotten, LEFT_MS)].into(), ..Complete::new(true) };
        let mut ownerless = Complete::new(true);
        let now = Instant::now() + 2 * KEPT;
        assert_eq!(ownerless.check(Some(false), now, |_| None), Fate::Ends(vec![]));
        assert_eq!(owned.check(Some(false), now, |_| None), Fate::Forgotten(vec![forgotten]));
    }
}
