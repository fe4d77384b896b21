//! Builds the report from the shared state.

use std::collections::BTreeSet;
use std::time::Instant;

use blixard_agent_api::report::Capacity;
use blixard_agent_api::{HostReport, ReportChange, ReportVersion};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::{Core, Host};
use crate::disk::Space;

impl Host {
    /// Returns the report as soon as it is newer than the one of this `instance` and `revision`, or at
    /// `deadline`.
    pub fn report_after(&self, instance: u64, revision: u64, deadline: Instant) -> HostReport {
        self.wait_for_report(ReportVersion { agent_instance: instance, revision }, deadline, false).report
    }

    /// Like [`Self::report_after`], with only the VMs that have changed, if these are known.
    pub fn changes_after(&self, seen: ReportVersion, deadline: Instant) -> ReportChange {
        self.wait_for_report(seen, deadline, true)
    }

    fn wait_for_report(&self, seen: ReportVersion, deadline: Instant, only_changes: bool) -> ReportChange {
        let ReportVersion { agent_instance: instance, revision } = seen;
        let mut core = self.core();
        while core.instance == instance && core.revision <= revision {
            let until = core.progress_due().map_or(deadline, |due| due.min(deadline));
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            core = ignore_poison(self.report_changed.wait_timeout(core, left)).0;
        }
        // The report contains the progress, and the node orders reports by their revisions.
        if core.progress_due().is_some() {
            core.revision += 1;
            self.report_changed.notify_all();
        }
        // The cluster would take the report of a displaced VM for that of the new VM with its id.
        // And the phase of a VM follows from its plan, which may be lost.
        let is_reported = |vm: VmId| !core.is_displaced(vm) && !core.is_ahead_of_plan(vm);
        let of_vm = |vm: VmId| core.vms.get(&vm).filter(|_| is_reported(vm))?.report().cloned();
        let changed = core.report_log.since(revision).filter(|_| only_changes && core.instance == instance);
        let (since, mut vms, mut gone) = (changed.as_ref().map(|_| revision), vec![], BTreeSet::new());
        for vm in changed.map_or_else(|| core.vms.keys().copied().collect(), Vec::from_iter) {
            match of_vm(vm) {
                Some(report) => vms.push(report),
                None => gone.extend(since.map(|_| vm)),
            }
        }
        let mut report = HostReport { vms, ..self.report(&core) };
        let spare_bytes: Vec<u64> = report.vms.iter().map(|vm| core.spare_bytes(vm.vm)).collect();
        drop(core);
        for vm in &mut report.vms {
            let stored = |(disk, _): &(VmId, u32)| Some((*disk, self.disks.used_bytes(*disk)? >> 20));
            vm.stored_mib = vm.filling.iter().filter_map(stored).collect();
        }
        if let Ok(Some(cgroups)) = &self.cgroups {
            for (vm, more) in report.vms.iter_mut().zip(spare_bytes).filter(|(vm, _)| vm.vmm_pid.is_some()) {
                vm.memory_bytes = cgroups.memory_bytes(vm.vm).map(|bytes| bytes.saturating_add(more));
            }
        }
        ReportChange { since, report, gone }
    }

    /// The report without its VMs.
    fn report(&self, core: &Core) -> HostReport {
        let devices = ignore_poison(self.devices.lock()).clone();
        HostReport {
            revision: core.revision,
            agent_instance: core.instance,
            generation: core.plan.as_ref().map(|plan| plan.generation).unwrap_or_default(),
            vms: vec![],
            missing: core.content.iter().copied().filter(|blob| !self.store.has(blob)).collect(),
            blobs: self.store.list(),
            capacity: self.capacity(),
            problems: core.problems.values().cloned().chain(self.kept.problem()).collect(),
            netd_unreachable: core.problems.get(crate::host::NETD_UNREACHABLE).cloned(),
            has_full_disk: core.problems.contains_key(super::FULL_DISK),
            leased: self.freezer.lease().is_some(),
            has_free_copies: self.disks.has_free_copies(),
            volumes: core.named.report(),
            kept: self.kept.list(),
            sharing: ignore_poison(self.sharing.lock()).clone(),
            devices: devices.usable,
            unusable_devices: devices.unusable,
            storages: core.storages.report(),
            cpu: self.cpu.get().cloned(),
            wanted_keys: core.wanted_keys(),
            copies: core.report_copies(),
            arriving: core
                .arriving_vms()
                .chain(core.moves.arriving())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect(),
        }
    }

    fn capacity(&self) -> Capacity {
        let Space { bytes, free_bytes } = self.disks.space();
        Capacity {
            cpus: self.cpus(),
            memory_mib: self.memory_mib,
            disk_bytes: bytes,
            disk_free_bytes: free_bytes,
        }
    }
}
