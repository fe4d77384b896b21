//! Plans and reports as differences, so that the cost of a change does not depend on the number of VMs.

use std::collections::{BTreeMap, BTreeSet};

use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use crate::plan::{Generation, HostPlan};
use crate::report::HostReport;

/// The difference between two plans. The node sends one if both have the same
/// [settings](HostPlan::has_settings_of).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanChange {
    /// Generation of the older plan.
    pub base: Generation,
    /// The newer plan, without the VMs that are the same in both.
    pub plan: HostPlan,
    /// The VMs that only the older plan has.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub dropped: BTreeSet<VmId>,
}

impl PlanChange {
    /// The difference between any two plans.
    pub fn between(old: &HostPlan, new: &HostPlan) -> Self {
        let mut others: BTreeMap<_, _> = old.vms.iter().map(|vm| (vm.vm, vm)).collect();
        let mut plan = new.clone();
        plan.vms.retain(|vm| others.remove(&vm.vm) != Some(vm));
        Self { base: old.generation, plan, dropped: others.into_keys().collect() }
    }

    /// Makes the newer plan of the older one. New VMs come last.
    pub fn apply_to(self, plan: &mut HostPlan) {
        let mut vms = std::mem::take(&mut plan.vms);
        *plan = self.plan;
        let mut changed: BTreeMap<_, _> = plan.vms.drain(..).map(|vm| (vm.vm, vm)).collect();
        vms.retain_mut(|vm| {
            if let Some(newer) = changed.remove(&vm.vm) {
                *vm = newer;
            }
            !self.dropped.contains(&vm.vm)
        });
        vms.extend(changed.into_values());
        plan.vms = vms;
    }
}

impl HostPlan {
    /// Whether both plans agree in all that affects VMs whose own plans are equal. Plans with moves never do.
    pub fn has_settings_of(&self, other: &Self) -> bool {
        // A new field must be listed here.
        let Self {
            networks,
            cluster,
            leased,
            restored_at_ms,
            keeps_all,
            name_options,
            outbound,
            storage,
            moves,
            cpu,
            kernels: _,
            generation: _,
            vms: _,
            blobs: _,
            removed: _,
            removed_projects: _,
            keep: _,
            disk_images: _,
            volumes: _,
            copy_by: _,
            memo: _,
            standby: _,
        } = self;
        (networks, name_options, outbound) == (&other.networks, &other.name_options, &other.outbound)
            && (cluster, leased, keeps_all) == (&other.cluster, &other.leased, &other.keeps_all)
            && (restored_at_ms, storage, cpu) == (&other.restored_at_ms, &other.storage, &other.cpu)
            && moves.is_empty()
            && other.moves.is_empty()
    }
}

/// Which report a node has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReportVersion {
    /// See [`HostReport::agent_instance`].
    pub agent_instance: u64,
    /// See [`HostReport::revision`].
    pub revision: u64,
}

/// What has changed since an earlier report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportChange {
    /// Revision of the earlier report. Absent: `report` has all VMs.
    pub since: Option<u64>,
    /// The newest report, with only the VMs that may have changed. The others keep their `memory_bytes`.
    pub report: HostReport,
    /// VMs that the newest report lacks, and that the earlier one may have.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub gone: BTreeSet<VmId>,
}

impl From<HostReport> for ReportChange {
    fn from(report: HostReport) -> Self {
        Self { since: None, report, gone: BTreeSet::new() }
    }
}

impl HostReport {
    /// The version of this report.
    pub fn version(&self) -> ReportVersion {
        ReportVersion { agent_instance: self.agent_instance, revision: self.revision }
    }
}
