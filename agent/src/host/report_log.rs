//! Which VMs have changed since a revision of the report.

use std::collections::BTreeMap;

use blixard_vmm_api::VmId;

/// The log keeps this many VMs that have left the host.
const GONE_MAX: usize = 1024;

/// The first revision that has the newest change of each VM.
#[derive(Debug, Default)]
pub(super) struct ReportLog {
    changes: BTreeMap<VmId, u64>,
    /// Changes before this revision are unknown.
    begin: u64,
}

impl ReportLog {
    /// Notes a change that the report with this `revision` lacks. The host has `vms` VMs.
    pub fn note(&mut self, vm: VmId, revision: u64, vms: usize) {
        if self.changes.len() > vms + GONE_MAX {
            self.forget(revision);
        }
        self.changes.insert(vm, revision + 1);
    }

    /// Forgets all changes, so that the report after this revision is whole.
    pub fn forget(&mut self, revision: u64) {
        *self = Self { changes: BTreeMap::new(), begin: revision + 1 };
    }

    /// The VMs that have changed since a revision, in ascending order; `None` if that is unknown.
    pub fn since(&self, revision: u64) -> Option<impl Iterator<Item = VmId>> {
        let changed = self.changes.iter().filter(move |(_, at)| **at > revision).map(|(vm, _)| *vm);
        (revision >= self.begin).then_some(changed)
    }
}
