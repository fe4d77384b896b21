//! Reads a plan as 0.2.0 and earlier releases store it: `plan.json` with the fields of 0.1.0,
//! `plan-more.json` with the others, and a journal.
//!
//! After a crash the two files may come from different plans. `plan-more.json` is then the newer one, and
//! says how `plan.json` must be corrected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use blixard_agent_api::plan::{DomainsPlan, KernelPlan, NicPlan, SharePlan};
use blixard_agent_api::storage::StoragePlan;
use blixard_agent_api::{
    BlobRef, Epoch, Generation, HostPlan, Inactive, LimitsPlan, MountPlan, MovesPlan, NamedVolumePlan,
    ProjectName, Run, SavedPlan, VmPlan,
};
use blixard_netd_api::PortSpec;
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::names::NameOptions;
use serde::Deserialize;
use serde_json::Value;

use crate::plan_file::{self, StoredPlan, unreadable};
use crate::plan_journal::{self, Line};

pub const MORE_FILE: &str = "plan-more.json";
pub const JOURNAL_FILE: &str = "plan-changes.jsonl";
/// While there is a journal, `plan.json` begins with this instead of its brace.
const JOURNAL_MARK: &[u8] = br#"{"needs_an_agent_of_feature_level_18":true,"#;
/// Stands for a running VM with named volumes, devices or limits.
const RUNS_WITH_ATTACHMENTS: Run = Run::Stopped { grace_ms: u64::MAX };
/// Stands for a VM that is paused or suspended.
const INACTIVE: Run = Run::Stopped { grace_ms: u64::MAX - 1 };

/// The content of `plan-more.json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct More {
    cluster: u64,
    restored_at_ms: u64,
    keeps_all: bool,
    disk_images: BTreeMap<VmId, BlobRef>,
    memo: String,
    storage: StoragePlan,
    /// Volumes on storages that users removed, with their projects.
    removed_stored: BTreeMap<VmId, ProjectName>,
    /// VMs that users removed and that are still here.
    removed: Vec<VmId>,
    /// Placements that have a volume according to the cluster, but no record in the ledger.
    has_volume: BTreeSet<(VmId, Epoch)>,
    /// Names of VMs that are here but not in the plan.
    names: BTreeMap<VmId, String>,
    module_images: BTreeMap<VmId, BlobRef>,
    name_options: NameOptions,
    volumes: Vec<NamedVolumePlan>,
    saved: BTreeMap<VmId, SavedPlan>,
    /// The ids in [`HostPlan::copy_by`]. Their times are over for the agent that reads this file.
    copies: Vec<VmId>,
    /// The projects of VMs and named volumes.
    projects: BTreeMap<VmId, ProjectName>,
    /// Further fields of VMs that have any.
    vms: BTreeMap<VmId, MoreOfVm>,
    allowed: BTreeMap<String, Vec<String>>,
    /// The generation of the previous plan, and its VMs that this one lacks or lists in another project.
    given_up: Option<(Generation, BTreeSet<VmId>)>,
    moves: MovesPlan,
    cpu: Option<CpuBaseline>,
    kernels: BTreeMap<String, KernelPlan>,
    /// The VMs of incoming moves, in the form of `plan.json`.
    incoming_vms: Vec<VmPlan>,
    /// Their volumes, in the form of `volumes`.
    incoming_volumes: Vec<NamedVolumePlan>,
    /// The generation of the previous plan, and its incoming VMs that this one has for good. If they were in
    /// neither file, the agent would delete them.
    arrived: Option<(Generation, Vec<VmPlan>)>,
    /// The generation of this plan, if a live VM has arrived and `plan.json` changes in nothing else.
    handover: Option<Generation>,
}

/// The further fields of a VM in that file.
#[derive(Default, Deserialize)]
#[serde(default)]
struct MoreOfVm {
    hostname: String,
    hosts: BTreeMap<String, IpAddr>,
    ipv4_names_only: bool,
    more_nics: Vec<NicPlan>,
    domains: Option<Box<DomainsPlan>>,
    mounts: Vec<MountPlan>,
    shares: Vec<SharePlan>,
    devices: BTreeMap<String, u32>,
    stack: Stack,
    growing: Vec<VmId>,
    ports: Vec<PortSpec>,
    replace_grace_ms: Option<u64>,
    limits: LimitsPlan,
    inactive: Option<Inactive>,
    idle_suspend_ms: Option<u64>,
}

impl MoreOfVm {
    /// Puts these fields into the stored plan of a VM.
    fn put_into(self, plan: &mut VmPlan) {
        plan.hostname = self.hostname;
        plan.hosts = self.hosts;
        plan.stack = self.stack;
        plan.growing = self.growing;
        plan.ipv4_names_only = self.ipv4_names_only;
        plan.domains = self.domains;
        // If `plan.json` lets the VM run, it is from 0.1.0, and the VM had neither volumes nor limits any
        // more.
        if plan.run != Run::Running {
            (plan.mounts, plan.shares, plan.limits) = (self.mounts, self.shares, self.limits);
            plan.devices = self.devices;
        }
        let has_mounts = !plan.mounts.is_empty() || !plan.shares.is_empty();
        let has_attachments = has_mounts || !plan.devices.is_empty() || !plan.limits.is_default();
        if plan.run == INACTIVE || plan.run == RUNS_WITH_ATTACHMENTS && has_attachments {
            plan.run = Run::Running;
        }
        (plan.inactive, plan.idle_suspend_ms) = (self.inactive, self.idle_suspend_ms);
        plan.replace_grace_ms = self.replace_grace_ms;
        if let Some(nic) = &mut plan.nic {
            nic.spec.ports = self.ports;
            plan.more_nics = self.more_nics;
        }
    }
}

/// The plan whose `plan.json` has this text.
pub fn load(state: &Path, mut text: Vec<u8>) -> Result<StoredPlan, String> {
    if text.starts_with(JOURNAL_MARK) {
        text.drain(1..JOURNAL_MARK.len());
    }
    let mut plan: HostPlan =
        serde_json::from_slice(&text).map_err(|error| unreadable(&state.join(plan_file::FILE), &error))?;
    let path = state.join(MORE_FILE);
    let more = plan_file::read(&path)?.map(|text| serde_json::from_slice::<More>(&text));
    let mut more = more.transpose().map_err(|error| unreadable(&path, &error))?.unwrap_or_default();
    catch_up(&mut plan, &mut more);
    let mut stored = join(plan, more);
    plan_journal::replay(&state.join(JOURNAL_FILE), &mut stored.plan, &mut stored.names, parse_line)?;
    Ok(stored)
}

/// If `plan.json` is still that of the previous plan, removes the VMs that were given up, and adds those that
/// have arrived.
fn catch_up(plan: &mut HostPlan, more: &mut More) {
    let given_up = more.given_up.take().filter(|(generation, _)| *generation == plan.generation);
    let arrived = more.arrived.take().filter(|(generation, _)| *generation == plan.generation);
    // The guest may have run, so the plan in which it was incoming must count as stale.
    plan.generation = more.handover.filter(|_| arrived.is_some()).unwrap_or(plan.generation);
    let (_, vms) = given_up.unwrap_or_default();
    plan.vms.retain(|vm| !vms.contains(&vm.vm));
    add_missing(&mut plan.vms, arrived.unwrap_or_default().1);
}

fn join(mut plan: HostPlan, mut more: More) -> StoredPlan {
    plan.cluster = more.cluster;
    (plan.restored_at_ms, plan.keeps_all) = (more.restored_at_ms, more.keeps_all);
    plan.disk_images = more.disk_images;
    plan.memo = more.memo;
    (plan.storage, plan.removed_projects) = (more.storage, more.removed_stored);
    plan.removed = more.removed;
    plan.name_options = more.name_options;
    (plan.moves, plan.cpu, plan.kernels) = (more.moves, more.cpu, more.kernels);
    plan.volumes = [more.volumes, more.incoming_volumes].concat();
    add_missing(&mut plan.vms, more.incoming_vms);
    plan.copy_by = more.copies.into_iter().map(|id| (id, 0)).collect();
    for volume in &mut plan.volumes {
        volume.saved = more.saved.remove(&volume.id.untyped());
        volume.project = more.projects.remove(&volume.id.untyped()).unwrap_or_default();
        volume.import &= volume.saved.is_none();
    }
    for network in &mut plan.networks {
        network.allowed = more.allowed.remove(&network.name).unwrap_or_default();
    }
    for vm in &mut plan.vms {
        more.vms.remove(&vm.vm).unwrap_or_default().put_into(vm);
        vm.project = more.projects.remove(&vm.vm).unwrap_or_default();
        vm.has_volume = more.has_volume.contains(&(vm.vm, vm.epoch));
        vm.module_image = more.module_images.get(&vm.vm).copied();
    }
    StoredPlan { plan, names: more.names }
}

fn add_missing(vms: &mut Vec<VmPlan>, more: Vec<VmPlan>) {
    let listed: BTreeSet<VmId> = vms.iter().map(|vm| vm.vm).collect();
    vms.extend(more.into_iter().filter(|vm| !listed.contains(&vm.vm)));
}

/// The entries of `keep` in this journal have one more field.
fn parse_line(text: &[u8]) -> serde_json::Result<Line> {
    let mut line: Value = serde_json::from_slice(text)?;
    let keep = line.pointer_mut("/change/plan/keep").and_then(Value::as_object_mut);
    for entry in keep.into_iter().flat_map(|keep| keep.values_mut()).filter_map(Value::as_object_mut) {
        entry.remove("stays");
    }
    serde_json::from_value(line)
}
