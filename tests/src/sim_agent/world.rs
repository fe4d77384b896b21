//! The VMs, volumes and content of a simulated agent, and how they follow its plan.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

use blixard_agent_api::report::Capacity;
use blixard_agent_api::storage::{Space, StorageState};
use blixard_agent_api::usage::{HostUsage, Scope, VmUsage};
use blixard_agent_api::{
    BlobRef, Digest, HostPlan, HostReport, Inactive, KeptDisk, NamedVolumePlan, Phase, Run, VmPlan, VmReport,
    VolumeReport,
};
use blixard_vmm_api::health::{Health, HealthState};
use blixard_vmm_api::{ExitReason, VmId};

use super::{Manner, Moves};

pub(super) struct World {
    pub(super) manner: Manner,
    pub(super) instance: u64,
    pub(super) revision: u64,
    pub(super) plan: HostPlan,
    pub(super) vms: BTreeMap<VmId, VmReport>,
    pub(super) blobs: BTreeSet<BlobRef>,
    pub(super) contents: BTreeMap<Digest, File>,
    /// Report missing content. Otherwise all content counts as present.
    pub(super) wants_blobs: bool,
    pub(super) capacity: Capacity,
    pub(super) problems: Vec<String>,
    pub(super) devices: std::collections::BTreeMap<String, u32>,
    pub(super) unusable_devices: std::collections::BTreeMap<String, String>,
    pub(super) sharing: blixard_vmm_api::share::Sharing,
    pub(super) logs: BTreeMap<VmId, File>,
    pub(super) outputs: BTreeMap<VmId, File>,
    pub(super) plans: usize,
    /// How many times the usage of VMs was read.
    pub(super) usages: u64,
    /// VMs whose metrics are not answered.
    pub(super) hanging: BTreeSet<VmId>,
    pub(super) lease: Option<u64>,
    pub(super) kept: Vec<KeptDisk>,
    /// Kept disks that were attached to VMs: volume and VM.
    pub(super) attached: Vec<(VmId, VmId)>,
    /// Content of the named volumes that exist.
    pub(super) volumes: BTreeMap<VmId, Vec<u8>>,
    /// Snapshots that became the disks of VMs: volume and VM.
    pub(super) restored: Vec<(VmId, VmId)>,
    /// See [`super::SimAgent::set_other_protocol`].
    pub(super) has_other_protocol: bool,
    /// See [`super::SimAgent::refuse_usage`].
    pub(super) refuses_usage: bool,
    /// The states of pools by their names. All others are ready.
    pub(super) pools: BTreeMap<String, StorageState>,
    /// Why no copy of a volume is made.
    pub(super) copy_problem: Option<String>,
    /// See [`super::SimAgent::offer_moves`].
    pub(super) moves: Option<Moves>,
    /// Why no VM is suspended.
    pub(super) suspension_problem: Option<String>,
    /// See [`super::SimAgent::miss_imports`].
    pub(super) missed_imports: u32,
    pub(super) standbys: super::standby::Standbys,
}

impl World {
    /// What a disk holds. That of a VM is empty until it is imported.
    pub(super) fn content(&self, id: VmId) -> Option<&[u8]> {
        let is_vm = || self.plan.vms.iter().any(|vm| vm.vm == id);
        self.volumes.get(&id).map(Vec::as_slice).or_else(|| is_vm().then_some(&[]))
    }

    fn missing(&self) -> Vec<BlobRef> {
        if !self.wants_blobs {
            return Vec::new();
        }
        let of_vms = self.plan.vms.iter().flat_map(VmPlan::blobs);
        let wanted: BTreeSet<BlobRef> = of_vms.chain(self.plan.blobs.iter().copied()).collect();
        wanted.difference(&self.blobs).copied().collect()
    }

    pub(super) fn report(&self) -> HostReport {
        HostReport {
            revision: self.revision,
            agent_instance: self.instance,
            generation: self.plan.generation,
            vms: self.vms.values().cloned().collect(),
            missing: self.missing(),
            blobs: self.blobs.iter().copied().collect(),
            capacity: self.capacity,
            problems: self.problems.clone(),
            netd_unreachable: self.problems.iter().find(|text| text.starts_with("netd")).cloned(),
            leased: self.lease.is_some(),
            has_full_disk: false,
            has_free_copies: false,
            volumes: self.plan.volumes.iter().map(|planned| self.volume_report(planned)).collect(),
            kept: self.kept.clone(),
            sharing: self.sharing.clone(),
            devices: self.devices.clone(),
            unusable_devices: self.unusable_devices.clone(),
            storages: self.storages(),
            cpu: None,
            arriving: Vec::new(),
            wanted_keys: Default::default(),
            copies: super::standby::report(&self.plan),
        }
    }

    fn storages(&self) -> BTreeMap<String, StorageState> {
        let ready = StorageState::Ready(Space { used_bytes: 1 << 30, free_bytes: 1 << 40 });
        let pools = self.plan.storage.pools.iter();
        pools
            .map(|(name, pool)| (name.clone(), self.pools.get(&pool.name).unwrap_or(&ready).clone()))
            .collect()
    }

    fn volume_report(&self, planned: &NamedVolumePlan) -> VolumeReport {
        let is_here = self.volumes.contains_key(&planned.id.untyped());
        VolumeReport {
            id: planned.id,
            copied_at_ms: None,
            size_bytes: if is_here { planned.size_bytes } else { 0 },
            problem: self.copy_problem.clone().filter(|_| !is_here && planned.copy_of.is_some()),
            lost: false,
        }
    }

    /// Keeps the disks of the VMs that the next plan removes, if it asks for that, or says that they
    /// have diverged.
    pub(super) fn keep_disks(&mut self, next: &HostPlan) {
        for vm in &self.plan.vms {
            let diverged = next.standby.diverged.contains(&vm.vm);
            let keep = next.keep.get(&vm.vm).map(|keep| &keep.project);
            let Some(project) = keep.or(diverged.then_some(&vm.project)) else { continue };
            self.kept.push(KeptDisk {
                id: VmId::from_u128(vm.vm.to_u128() ^ (1 << 64)),
                vm: vm.vm,
                name: vm.name.clone(),
                project: project.clone(),
                epoch: vm.epoch,
                size_bytes: vm.volume.size_bytes,
                since_ms: next.generation.0,
                went_back: false,
                image: None,
                vm_removed: !diverged,
                diverged,
                shared: false,
            });
        }
    }

    /// Creates and removes named volumes as planned. Those of an import come with their content.
    fn settle_volumes(&mut self) {
        for planned in self.plan.volumes.iter().filter(|planned| !planned.import) {
            let is_stuck = self.copy_problem.is_some() && planned.copy_of.is_some();
            if !self.volumes.contains_key(&planned.id.untyped()) && !is_stuck {
                let original = planned.copy_of.and_then(|of| self.volumes.get(&of));
                let content = original.cloned().unwrap_or_default();
                self.volumes.insert(planned.id.untyped(), content);
            }
        }
        let planned: BTreeSet<VmId> = self.plan.volumes.iter().map(|planned| planned.id.untyped()).collect();
        self.volumes.retain(|id, _| planned.contains(id));
    }

    /// Each VM that runs has used another millisecond of processor time since the usage was last read.
    pub(super) fn usage(&self, scope: Scope) -> HostUsage {
        let running = self.vms.values().filter(|vm| vm.phase == Phase::Running);
        let cpu = |vm| VmUsage { after_us: 7, cpu_us: Some(self.usages * 1000), ..VmUsage::unknown(vm) };
        let usage = |vm: &VmReport| match scope {
            Scope::Cpu => cpu(vm.vm),
            Scope::All => VmUsage {
                memory_bytes: vm.memory_bytes,
                used_bytes: vm.memory_bytes.map(|bytes| bytes / 2),
                read_bytes: Some(self.usages * 4096),
                written_bytes: Some(self.usages * 8192),
                disk_bytes: Some(1 << 20),
                ..cpu(vm.vm)
            },
        };
        HostUsage { at_us: self.usages * 100_000, vms: running.map(usage).collect() }
    }

    /// Moves VMs toward the plan, as far as the manner allows.
    pub(super) fn settle(&mut self) {
        self.settle_volumes();
        let missing = self.missing();
        for plan in &self.plan.vms {
            let vm = self.vms.entry(plan.vm).or_insert_with(|| VmReport::pending(plan.vm, plan.epoch));
            vm.epoch = plan.epoch;
            if self.manner == Manner::Manual || self.plan.moves.incoming_of(plan.vm).is_some() {
                continue;
            }
            let waits = plan.blobs().any(|blob| missing.contains(&blob));
            match plan.run {
                Run::Running if vm.start >= plan.start => {}
                Run::Running if waits => {
                    vm.phase = Phase::Preparing;
                    vm.reason = Some("waits for content".into());
                }
                Run::Running => *vm = running(plan),
                Run::Stopped { .. } => {
                    if vm.phase == Phase::Running {
                        vm.exit = Some(ExitReason::PowerOff);
                        vm.ended_at_ms = vm.started_at_ms;
                    }
                    vm.phase = Phase::Stopped;
                    vm.guest_ready = false;
                }
            }
            if self.moves.is_some() {
                hold(plan, vm, self.suspension_problem.as_deref());
            }
        }
        if self.manner == Manner::Prompt {
            let planned: BTreeSet<VmId> = self.plan.vms.iter().map(|vm| vm.vm).collect();
            self.vms.retain(|id, _| planned.contains(id));
        }
    }
}

/// Pauses, suspends or resumes a VM as planned.
fn hold(plan: &VmPlan, vm: &mut VmReport, problem: Option<&str>) {
    if plan.run != Run::Running {
        if plan.fork.is_some() && plan.start.0 == 0 {
            vm.phase = Phase::Suspended;
        }
        return;
    }
    if !matches!(vm.phase, Phase::Running | Phase::Paused | Phase::Suspended) {
        return;
    }
    (vm.phase, vm.reason) = match (plan.inactive, problem) {
        (None, _) => (Phase::Running, None),
        (Some(Inactive::Paused), _) => (Phase::Paused, None),
        (Some(Inactive::Suspended), None) => (Phase::Suspended, None),
        (Some(Inactive::Suspended), Some(why)) => {
            (Phase::Running, Some(format!("it cannot be suspended: {why}")))
        }
    };
    vm.cause = vm.reason.as_ref().map(|_| blixard_agent_api::report::ReasonKind::SuspensionFailed);
    vm.can_migrate = vm.phase != Phase::Suspended;
}

/// A VM whose health check ends in the name of a state has that state.
fn running(plan: &VmPlan) -> VmReport {
    let state = match plan.health.as_ref().and_then(|check| check.command.args.last()).map(String::as_str) {
        Some("starting") => Some(HealthState::Starting),
        Some("healthy") => Some(HealthState::Healthy),
        Some("unhealthy") => Some(HealthState::Unhealthy),
        _ => None,
    };
    VmReport {
        health: state.map(|state| Health { state, output: String::new() }),
        start: plan.start,
        phase: Phase::Running,
        guest_ready: true,
        vmm_pid: Some(1),
        started_at_ms: Some(1_795_000_000_000),
        memory_bytes: Some(64 << 20),
        ..VmReport::pending(plan.vm, plan.epoch)
    }
}
