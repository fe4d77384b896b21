//! The newest plan on disk.
//!
//! Agents and guards of older versions also read `plan.json`, during an upgrade and after a downgrade, and
//! refuse fields that they do not know. So newer fields are in `plan-more.json`. The two files may come from
//! different plans: after a crash between the two writes, or when an older agent has replaced `plan.json`.
//! Everything in `plan-more.json` stays true once it was written. But a VM that the newer plan has given up
//! would get no project, or that of the next VM with its id. So such a VM is left out of the older plan.
//!
//! The VMs of incoming moves are only in `plan-more.json`, and their volumes are in a field of their own. An
//! older agent would run such a VM while it still runs on its other host.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;

use blixard_agent_api::plan::SharePlan;
use blixard_agent_api::plan::{DomainsPlan, NicPlan};
use blixard_agent_api::storage::StoragePlan;
use blixard_agent_api::{
    BlobRef, Epoch, Generation, HostPlan, Inactive, LimitsPlan, MountPlan, MovePlan, MovesPlan,
    NamedVolumePlan, Run, SavedPlan, VmPlan,
};
use blixard_ipc::MESSAGE_BYTES_MAX;
use blixard_netd_api::{NetworkSpec, PortSpec};
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::names::NameOptions;
use serde::{Deserialize, Serialize};

use crate::record::projects_differ;
use crate::{durable, plan_journal};

/// Name of the file with the fields that all versions know.
const FILE: &str = "plan.json";
/// Name of the file with the newer fields.
const NEWER_FILE: &str = "plan-more.json";
/// While there is a journal, `plan.json` begins with this instead of its brace. An older agent cannot read
/// the journal, and refuses the unknown field.
const JOURNAL_MARK: &[u8] = br#"{"needs_an_agent_of_feature_level_18":true,"#;
const FILE_BYTES_MAX: usize = MESSAGE_BYTES_MAX + JOURNAL_MARK.len();
/// In `plan.json` this stands for a running VM with named volumes, devices or limits. An older agent, which
/// would start the VM without them, keeps it stopped. No plan has such a grace time.
const RUNS_WITH_ATTACHMENTS: Run = Run::Stopped { grace_ms: u64::MAX };
/// This stands for a VM that is paused or suspended. An older agent would take it for one that must run.
const INACTIVE: Run = Run::Stopped { grace_ms: u64::MAX - 1 };

/// The parts of a plan that older versions do not know.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewerFields {
    /// See [`HostPlan::cluster`].
    cluster: u64,
    /// See [`HostPlan::restored_at_ms`].
    restored_at_ms: u64,
    /// See [`HostPlan::keeps_all`].
    keeps_all: bool,
    /// See [`HostPlan::disk_images`].
    disk_images: BTreeMap<VmId, BlobRef>,
    /// See [`HostPlan::memo`].
    #[serde(skip_serializing_if = "String::is_empty")]
    memo: String,
    /// See [`HostPlan::storage`].
    #[serde(skip_serializing_if = "StoragePlan::is_empty")]
    storage: StoragePlan,
    /// Volumes on storages that users removed, with their projects.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    removed_stored: BTreeMap<VmId, String>,
    /// VMs that users removed and that are still here.
    removed: Vec<VmId>,
    /// Placements that have a volume according to the cluster, but no record in the ledger.
    has_volume: BTreeSet<(VmId, Epoch)>,
    /// Names of VMs that are here but not in the plan.
    names: BTreeMap<VmId, String>,
    /// See [`VmPlan::module_image`].
    module_images: BTreeMap<VmId, BlobRef>,
    /// See [`HostPlan::name_options`].
    name_options: NameOptions,
    /// See [`HostPlan::volumes`].
    volumes: Vec<NamedVolumePlan>,
    /// See [`NamedVolumePlan::saved`]. Older agents refuse that field in `volumes`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    saved: BTreeMap<VmId, SavedPlan>,
    /// The ids in [`HostPlan::copy_by`]. Their times are over for the agent that reads this file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    copies: Vec<VmId>,
    /// The projects of VMs and named volumes. Older agents refuse that field in `volumes`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    projects: BTreeMap<VmId, String>,
    /// Further fields of VMs that have any.
    vms: BTreeMap<VmId, NewerVmFields>,
    /// See [`NetworkSpec::allowed`](blixard_netd_api::NetworkSpec::allowed), by the name of the network.
    allowed: BTreeMap<String, Vec<String>>,
    /// The generation of the previous plan, and its VMs that this one lacks or lists in another project.
    #[serde(skip_serializing_if = "Option::is_none")]
    given_up: Option<(Generation, BTreeSet<VmId>)>,
    /// See [`HostPlan::moves`].
    #[serde(skip_serializing_if = "MovesPlan::is_empty")]
    moves: MovesPlan,
    /// See [`HostPlan::cpu`].
    #[serde(skip_serializing_if = "Option::is_none")]
    cpu: Option<CpuBaseline>,
    /// See [`HostPlan::kernels`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    kernels: BTreeMap<String, blixard_agent_api::plan::KernelPlan>,
    /// The VMs of incoming moves, in the form of `plan.json`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incoming_vms: Vec<VmPlan>,
    /// Their volumes, in the form of `volumes`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    incoming_volumes: Vec<NamedVolumePlan>,
    /// The generation of the previous plan, and its incoming VMs that this one has for good. If they were in
    /// neither file, the agent would delete them.
    #[serde(skip_serializing_if = "Option::is_none")]
    arrived: Option<(Generation, Vec<VmPlan>)>,
    /// The generation of this plan, if a live VM has arrived and `plan.json` changes in nothing else.
    #[serde(skip_serializing_if = "Option::is_none")]
    handover: Option<Generation>,
}

/// The parts of a VM's plan that older versions do not know, in addition to those above.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct NewerVmFields {
    hostname: String,
    hosts: BTreeMap<String, IpAddr>,
    ipv4_names_only: bool,
    more_nics: Vec<NicPlan>,
    domains: Option<Box<DomainsPlan>>,
    mounts: Vec<MountPlan>,
    shares: Vec<SharePlan>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    devices: BTreeMap<String, u32>,
    stack: Stack,
    growing: Vec<VmId>,
    ports: Vec<PortSpec>,
    replace_grace_ms: Option<u64>,
    limits: LimitsPlan,
    #[serde(skip_serializing_if = "Option::is_none")]
    inactive: Option<Inactive>,
    #[serde(skip_serializing_if = "Option::is_none")]
    idle_suspend_ms: Option<u64>,
}

impl NewerVmFields {
    fn of(plan: &VmPlan) -> Option<(VmId, Self)> {
        let fields = Self {
            hostname: plan.hostname.clone(),
            hosts: plan.hosts.clone(),
            ipv4_names_only: plan.ipv4_names_only,
            more_nics: plan.more_nics.clone(),
            domains: plan.domains.clone(),
            mounts: plan.mounts.clone(),
            shares: plan.shares.clone(),
            devices: plan.devices.clone(),
            stack: plan.stack.clone(),
            growing: plan.growing.clone(),
            ports: plan.nic.as_ref().map(|nic| nic.spec.ports.clone()).unwrap_or_default(),
            replace_grace_ms: plan.replace_grace_ms,
            limits: plan.limits,
            inactive: plan.inactive,
            idle_suspend_ms: plan.idle_suspend_ms,
        };
        (fields != Self::default()).then_some((plan.vm, fields))
    }

    /// Puts these fields into the stored plan of a VM.
    fn put_into(self, plan: &mut VmPlan) {
        plan.hostname = self.hostname;
        plan.hosts = self.hosts;
        plan.stack = self.stack;
        plan.growing = self.growing;
        plan.ipv4_names_only = self.ipv4_names_only;
        plan.domains = self.domains;
        // If `plan.json` lets the VM run, it is from an older agent, and the VM had neither volumes nor
        // limits any more.
        if plan.run != Run::Running {
            (plan.mounts, plan.shares, plan.limits) = (self.mounts, self.shares, self.limits);
            plan.devices = self.devices;
        }
        if plan.run == INACTIVE || plan.run == RUNS_WITH_ATTACHMENTS && plan.needs_attachments() {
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

impl NewerFields {
    /// Takes these parts from a plan. `is_here` says whether the ledger has a VM.
    pub fn of(plan: &HostPlan, names: BTreeMap<VmId, String>, is_here: impl Fn(VmId) -> bool) -> Self {
        let unknown = plan.vms.iter().filter(|vm| vm.has_volume && !is_here(vm.vm));
        let of_vms = plan.vms.iter().map(|vm| (vm.vm, vm.project.clone()));
        let projects = of_vms.chain(plan.volumes.iter().map(|volume| (volume.id, volume.project.clone())));
        let for_older =
            |volume: &NamedVolumePlan| NamedVolumePlan { project: String::new(), ..volume.without_saved() };
        let incoming = incoming(plan);
        let (incoming_volumes, volumes) =
            plan.volumes.iter().map(for_older).partition(|volume| incoming.contains(&volume.id));
        Self {
            cluster: plan.cluster,
            restored_at_ms: plan.restored_at_ms,
            keeps_all: plan.keeps_all,
            disk_images: plan.disk_images.clone(),
            memo: plan.memo.clone(),
            storage: plan.storage.clone(),
            removed_stored: plan.removed_projects.clone(),
            removed: plan.removed.iter().copied().filter(|vm| is_here(*vm)).collect(),
            has_volume: unknown.map(|vm| (vm.vm, vm.epoch)).collect(),
            names,
            module_images: plan.vms.iter().filter_map(|vm| Some((vm.vm, vm.module_image?))).collect(),
            name_options: plan.name_options.clone(),
            volumes,
            projects: projects.filter(|(_, project)| !project.is_empty()).collect(),
            saved: plan.volumes.iter().filter_map(|volume| Some((volume.id, volume.saved?))).collect(),
            copies: plan.copy_by.keys().copied().collect(),
            vms: plan.vms.iter().filter_map(NewerVmFields::of).collect(),
            allowed: plan
                .networks
                .iter()
                .filter(|network| !network.allowed.is_empty())
                .map(|network| (network.name.clone(), network.allowed.clone()))
                .collect(),
            given_up: None,
            moves: plan.moves.clone(),
            cpu: plan.cpu.clone(),
            kernels: plan.kernels.clone(),
            incoming_vms: plan.vms.iter().filter(|vm| incoming.contains(&vm.vm)).map(older_form).collect(),
            incoming_volumes,
            arrived: None,
            handover: None,
        }
    }

    /// Notes which VMs of the `stored` plan the new `plan` gives up, and which have arrived with it.
    #[must_use]
    pub fn replacing(self, stored: Option<&HostPlan>, plan: &HostPlan) -> Self {
        let Some(stored) = stored else { return self };
        let projects: BTreeMap<VmId, &str> = plan.vms.iter().map(|vm| (vm.vm, vm.project.as_str())).collect();
        let leaves =
            |vm: &&VmPlan| projects.get(&vm.vm).is_none_or(|project| projects_differ(project, &vm.project));
        let vms: BTreeSet<VmId> = stored.vms.iter().filter(leaves).map(|vm| vm.vm).collect();
        let (before, now) = (incoming(stored), incoming(plan));
        let has_arrived = |vm: &&VmPlan| before.contains(&vm.vm) && !now.contains(&vm.vm);
        let arrived: Vec<VmPlan> = plan.vms.iter().filter(has_arrived).map(older_form).collect();
        let is_new = |vm: VmId| arrived.iter().any(|it| it.vm == vm);
        let has_live = stored.moves.incoming.iter().any(|moved| moved.live.is_some_and(is_new));
        let is_handover = has_live && vms.is_empty() && {
            let mut rest = HostPlan { generation: stored.generation, ..known_to_all(plan) };
            rest.vms.retain(|vm| !is_new(vm.vm));
            rest == known_to_all(stored)
        };
        Self {
            given_up: (!vms.is_empty()).then_some((stored.generation, vms)),
            arrived: (!arrived.is_empty()).then_some((stored.generation, arrived)),
            handover: is_handover.then_some(plan.generation),
            ..self
        }
    }

    /// Whether these fields and the previous `plan.json` make the whole plan. A guest waits for such a plan,
    /// so it takes effect after [`store_newer`].
    pub fn is_handover(&self) -> bool {
        self.handover.is_some()
    }
}

/// The VMs and volumes of incoming moves.
fn incoming(plan: &HostPlan) -> BTreeSet<VmId> {
    plan.moves.incoming.iter().flat_map(MovePlan::ids).collect()
}

/// The plan of a VM with only the fields that all versions know.
fn older_form(vm: &VmPlan) -> VmPlan {
    let run = match vm.run {
        Run::Running if vm.inactive.is_some() => INACTIVE,
        Run::Running if vm.needs_attachments() => RUNS_WITH_ATTACHMENTS,
        run => run,
    };
    let nic = vm.nic.clone().map(|mut nic| {
        nic.spec.ports.clear();
        nic
    });
    VmPlan {
        run,
        nic,
        project: String::new(),
        has_volume: false,
        module_image: None,
        hostname: String::new(),
        hosts: BTreeMap::new(),
        ipv4_names_only: false,
        more_nics: vec![],
        domains: None,
        stack: Default::default(),
        mounts: vec![],
        shares: vec![],
        devices: Default::default(),
        growing: vec![],
        replace_grace_ms: None,
        limits: LimitsPlan::default(),
        inactive: None,
        idle_suspend_ms: None,
        ..vm.clone()
    }
}

/// The content of both files, with the changes in the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredPlan {
    /// The newest plan.
    pub plan: HostPlan,
    /// Names of VMs that are here but no longer in the plan.
    pub names: BTreeMap<VmId, String>,
    /// `plan.json` is out of date. [`store_older`] must succeed before the next plan is stored.
    pub is_behind: bool,
}

/// Stores a plan. `before` is what was last written to `plan-more.json`, if known: an equal content is not
/// written again.
///
/// # Errors
/// An I/O error; the previous plan then stays stored.
pub fn store(
    state: &Path,
    plan: &HostPlan,
    newer: &NewerFields,
    before: Option<&NewerFields>,
) -> io::Result<()> {
    if before != Some(newer) {
        store_newer(state, newer)?;
    }
    store_older(state, plan)
}

/// Stores the plan to which the journal has led. After a crash between the two writes, the journal corrects
/// the older file.
///
/// # Errors
/// An I/O error.
pub fn store_changed(state: &Path, plan: &HostPlan, names: BTreeMap<VmId, String>) -> io::Result<()> {
    let newer = NewerFields { removed: plan.removed.clone(), ..NewerFields::of(plan, names, |_| false) };
    store(state, plan, &newer, None)
}

/// Makes older agents refuse `plan.json` until it is written again. Must succeed before a journal begins.
///
/// # Errors
/// An I/O error.
pub fn mark_for_journal(state: &Path) -> io::Result<()> {
    let path = state.join(FILE);
    let text = durable::read_bounded(&path, FILE_BYTES_MAX)?.ok_or(io::ErrorKind::NotFound)?;
    match text.strip_prefix(b"{").filter(|_| !text.starts_with(JOURNAL_MARK)) {
        Some(fields) => durable::replace(&path, &[JOURNAL_MARK, fields].concat()),
        None => Ok(()),
    }
}

/// Writes `plan-more.json`. [`store_older`] must succeed before the next plan is stored.
///
/// # Errors
/// An I/O error.
pub fn store_newer(state: &Path, newer: &NewerFields) -> io::Result<()> {
    durable::replace(&state.join(NEWER_FILE), &serde_json::to_vec(newer)?)
}

/// Writes `plan.json`.
///
/// # Errors
/// An I/O error.
pub fn store_older(state: &Path, plan: &HostPlan) -> io::Result<()> {
    write_older(state, &known_to_all(plan))
}

/// The content of `plan.json`.
fn known_to_all(plan: &HostPlan) -> HostPlan {
    let incoming = incoming(plan);
    let vms = plan.vms.iter().filter(|vm| !incoming.contains(&vm.vm)).map(older_form);
    let networks = plan.networks.iter().map(|network| NetworkSpec { allowed: vec![], ..network.clone() });
    HostPlan {
        generation: plan.generation,
        networks: networks.collect(),
        vms: vms.collect(),
        blobs: plan.blobs.clone(),
        // An older agent must refuse this file, because it would run VMs without their outbound rules.
        outbound: plan.outbound.clone(),
        ..HostPlan::default()
    }
}

/// The stored plan; `None` before the first one.
///
/// # Errors
/// Which file cannot be read or parsed, and why.
pub fn load(state: &Path) -> Result<Option<StoredPlan>, String> {
    let Some(Files { mut plan, mut newer, is_behind }) = read_both(state)? else { return Ok(None) };
    let warn = |error: &io::Error| tracing::warn!(%error, "cannot update the VMs of the stored plan");
    let is_behind = is_behind && write_older(state, &plan).inspect_err(warn).is_err();
    plan.cluster = newer.cluster;
    (plan.restored_at_ms, plan.keeps_all) = (newer.restored_at_ms, newer.keeps_all);
    plan.disk_images = newer.disk_images;
    plan.memo = newer.memo;
    (plan.storage, plan.removed_projects) = (newer.storage, newer.removed_stored);
    plan.removed = newer.removed;
    plan.name_options = newer.name_options;
    (plan.moves, plan.cpu, plan.kernels) = (newer.moves, newer.cpu, newer.kernels);
    plan.volumes = [newer.volumes, newer.incoming_volumes].concat();
    add_missing(&mut plan.vms, newer.incoming_vms);
    plan.copy_by = newer.copies.into_iter().map(|id| (id, 0)).collect();
    for volume in &mut plan.volumes {
        volume.saved = newer.saved.remove(&volume.id);
        volume.project = newer.projects.remove(&volume.id).unwrap_or_default();
        volume.import &= volume.saved.is_none();
    }
    for network in &mut plan.networks {
        network.allowed = newer.allowed.remove(&network.name).unwrap_or_default();
    }
    for vm in &mut plan.vms {
        newer.vms.remove(&vm.vm).unwrap_or_default().put_into(vm);
        vm.project = newer.projects.remove(&vm.vm).unwrap_or_default();
        vm.has_volume = newer.has_volume.contains(&(vm.vm, vm.epoch));
        vm.module_image = newer.module_images.get(&vm.vm).copied();
    }
    plan_journal::replay(state, &mut plan, &mut newer.names)?;
    Ok(Some(StoredPlan { plan, names: newer.names, is_behind }))
}

/// Forgets to which cluster the stored plan belongs, so that the agent accepts the plan of any cluster.
/// Returns whether there is a stored plan.
///
/// # Errors
/// As [`load`], or a file cannot be written.
pub fn release(state: &Path) -> Result<bool, String> {
    let not_written = |e| format!("cannot write the plan in {}: {e}", state.display());
    if plan_journal::exists(state) {
        if let Some(StoredPlan { plan, names, .. }) = load(state)? {
            store_changed(state, &plan, names).map_err(not_written)?;
        }
        plan_journal::remove(state).map_err(not_written)?;
    }
    let Some(Files { plan, newer, is_behind }) = read_both(state)? else { return Ok(false) };
    if is_behind {
        write_older(state, &plan).map_err(not_written)?;
    }
    let newer = NewerFields { cluster: 0, ..newer };
    // The plans of another cluster may have lower generations.
    let plan = HostPlan { generation: Generation(0), ..plan };
    store(state, &plan, &newer, None).map_err(not_written)?;
    Ok(true)
}

/// What both files have.
struct Files {
    plan: HostPlan,
    newer: NewerFields,
    /// `plan.json` has other VMs than `plan`. The next `plan-more.json` will not list the difference.
    is_behind: bool,
}

/// Reads both files. If `plan.json` is still that of the previous plan, the result lacks the VMs that were
/// given up, and has those that have arrived.
fn read_both(state: &Path) -> Result<Option<Files>, String> {
    let Some(mut plan) = read::<HostPlan>(&state.join(FILE))? else { return Ok(None) };
    let mut newer = read::<NewerFields>(&state.join(NEWER_FILE))?.unwrap_or_default();
    let given_up = newer.given_up.take().filter(|(generation, _)| *generation == plan.generation);
    let arrived = newer.arrived.take().filter(|(generation, _)| *generation == plan.generation);
    // The guest may have run, so the plan in which it was incoming must count as stale.
    plan.generation = newer.handover.take().filter(|_| arrived.is_some()).unwrap_or(plan.generation);
    let is_behind = given_up.is_some() || arrived.is_some();
    let (_, vms) = given_up.unwrap_or_default();
    plan.vms.retain(|vm| !vms.contains(&vm.vm));
    add_missing(&mut plan.vms, arrived.unwrap_or_default().1);
    Ok(Some(Files { plan, newer, is_behind }))
}

fn add_missing(vms: &mut Vec<VmPlan>, more: Vec<VmPlan>) {
    let listed: BTreeSet<VmId> = vms.iter().map(|vm| vm.vm).collect();
    vms.extend(more.into_iter().filter(|vm| !listed.contains(&vm.vm)));
}

/// Writes `plan.json`. The plan must have only the fields that all versions know.
fn write_older(state: &Path, plan: &HostPlan) -> io::Result<()> {
    durable::replace(&state.join(FILE), &serde_json::to_vec(plan)?)
}

fn read<T: for<'a> Deserialize<'a>>(path: &Path) -> Result<Option<T>, String> {
    let wrong = |error: &dyn std::fmt::Display| format!("cannot read {}: {error}", path.display());
    let Some(mut text) = durable::read_bounded(path, FILE_BYTES_MAX).map_err(|e| wrong(&e))? else {
        return Ok(None);
    };
    if text.starts_with(JOURNAL_MARK) {
        text.drain(1..JOURNAL_MARK.len());
    }
    serde_json::from_slice(&text).map(Some).map_err(|e| wrong(&e))
}

#[cfg(test)]
#[path = "plan_file_test.rs"]
mod tests;
