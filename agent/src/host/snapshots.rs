//! The list of snapshots. `snapshot/` takes and removes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::{ForkPlan, VmPlan};
use blixard_vmm_api::VmId;

use super::age::{AgeClock, is_old};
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
    /// The clock for their ages.
    pub clock: AgeClock,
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

/// What a check of the host has found for a snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Check {
    /// Whether a fork still needs it; `None` if no planned VM names it.
    pub is_needed: Option<bool>,
    /// The time of the check.
    pub now: Instant,
    /// The Unix time in milliseconds with which to compute ages.
    pub now_ms: u64,
    /// Room is short.
    pub is_crowded: bool,
}

impl Complete {
    /// A snapshot that no VM owns.
    pub fn new(flushed: bool) -> Self {
        Self { used: Instant::now(), flushed, suspended: BTreeMap::new(), given_up: false }
    }

    /// Returns `None` while the snapshot stays, and then its owners that have no disk of their own. `has_run`
    /// says whether a VM on this host has run.
    pub fn check(&mut self, check: Check, has_run: impl Fn(VmId) -> Option<bool>) -> Option<Vec<VmId>> {
        // The id of an owner that has left may belong to another VM now.
        let ran = |(vm, since_ms): (&VmId, &u64)| (*vm, has_run(*vm).filter(|_| *since_ms == 0));
        let all: Vec<(VmId, Option<bool>)> = self.suspended.iter().map(ran).collect();
        let owners: Vec<VmId> = all.iter().filter(|(_, ran)| *ran != Some(true)).map(|(vm, _)| *vm).collect();
        // Until an owner has left, it is not known whether a user removed it.
        let is_undecided = all.iter().any(|(_, ran)| *ran == Some(false));
        let may_return = !owners.is_empty()
            && !check.is_crowded
            && self.suspended.values().any(|since_ms| !is_old(*since_ms, check.now_ms));
        match check.is_needed {
            _ if self.given_up => Some(owners),
            Some(true) => {
                self.used = check.now;
                None
            }
            Some(false) if check.now.saturating_duration_since(self.used) <= KEPT => None,
            _ if is_undecided || may_return => None,
            _ => {
                self.given_up = !owners.is_empty();
                Some(owners)
            }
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

    /// Whether there is a snapshot that none of these VMs names, and that no suspended VM owns.
    pub fn has_others(&self, planned: &BTreeMap<VmId, Arc<VmPlan>>) -> bool {
        if self.complete.is_empty() {
            return false;
        }
        let named: BTreeSet<VmId> = planned.values().filter_map(|vm| Some(vm.fork?.snapshot)).collect();
        self.complete.iter().any(|(id, complete)| !named.contains(id) && complete.suspended.is_empty())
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
        let soon = Check { is_needed: Some(false), now, now_ms: LEFT_MS, is_crowded: false };
        assert_eq!(ownerless.check(soon, |_| None), Some(vec![]));
        assert_eq!(owned.check(soon, |_| None), None);
        for late in [Check { is_crowded: true, ..soon }, Check { now_ms: 2 * LEFT_MS, ..soon }] {
            assert_eq!(owned.clone().check(late, |_| None), Some(vec![forgotten]), "its disks are kept");
        }
    }
}
