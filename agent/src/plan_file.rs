//! The newest plan on disk.
//!
//! Agents and guards of older versions also read `plan.json`, during an upgrade and after a downgrade, and
//! refuse fields that they do not know. So newer fields are in `plan-more.json`. The two files may come from
//! different plans: after a crash between the two writes, or when an older agent has replaced `plan.json`.
//! Everything in `plan-more.json` stays true once it was written. But a VM that the newer plan has given up
//! would get no project, or that of the next VM with its id. So such a VM is left out of the older plan.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;

use blixard_agent_api::plan::SharePlan;
use blixard_agent_api::plan::{DomainsPlan, NicPlan};
use blixard_agent_api::storage::StoragePlan;
use blixard_agent_api::{
    BlobRef, Epoch, Generation, HostPlan, LimitsPlan, MountPlan, NamedVolumePlan, Run, SavedPlan, VmPlan,
};
use blixard_ipc::MESSAGE_BYTES_MAX;
use blixard_netd_api::{NetworkSpec, PortSpec};
use blixard_vmm_api::VmId;
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::names::NameOptions;
use serde::{Deserialize, Serialize};

use crate::durable;
use crate::record::projects_differ;

/// Name of the file with the fields that all versions know.
const FILE: &str = "plan.json";
/// Name of the file with the newer fields.
const NEWER_FILE: &str = "plan-more.json";
/// In `plan.json` this stands for a running VM with named volumes or limits. An older agent, which would
/// start the VM without them, keeps it stopped. No plan has such a grace time.
const RUNS_WITH_ATTACHMENTS: Run = Run::Stopped { grace_ms: u64::MAX };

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
    stack: Stack,
    growing: Vec<VmId>,
    ports: Vec<PortSpec>,
    replace_grace_ms: Option<u64>,
    limits: LimitsPlan,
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
            stack: plan.stack.clone(),
            growing: plan.growing.clone(),
            ports: plan.nic.as_ref().map(|nic| nic.spec.ports.clone()).unwrap_or_default(),
            replace_grace_ms: plan.replace_grace_ms,
            limits: plan.limits,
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
        }
        if plan.run == RUNS_WITH_ATTACHMENTS && plan.needs_attachments() {
            plan.run = Run::Running;
        }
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
            volumes: plan.volumes.iter().map(for_older).collect(),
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
        }
    }

    /// Notes which VMs of the `stored` plan the new `plan` gives up.
    #[must_use]
    pub fn replacing(self, stored: Option<&HostPlan>, plan: &HostPlan) -> Self {
        let Some(stored) = stored else { return self };
        let projects: BTreeMap<VmId, &str> = plan.vms.iter().map(|vm| (vm.vm, vm.project.as_str())).collect();
        let leaves =
            |vm: &&VmPlan| projects.get(&vm.vm).is_none_or(|project| projects_differ(project, &vm.project));
        let vms: BTreeSet<VmId> = stored.vms.iter().filter(leaves).map(|vm| vm.vm).collect();
        Self { given_up: (!vms.is_empty()).then_some((stored.generation, vms)), ..self }
    }
}

/// The content of both files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredPlan {
    /// The newest plan.
    pub plan: HostPlan,
    /// Names of VMs that are here but no longer in the plan.
    pub names: BTreeMap<VmId, String>,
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
        durable::replace(&state.join(NEWER_FILE), &serde_json::to_vec(newer)?)?;
    }
    let vms = plan.vms.iter().map(|vm| {
        let hides = vm.run == Run::Running && vm.needs_attachments();
        let run = if hides { RUNS_WITH_ATTACHMENTS } else { vm.run };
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
            growing: vec![],
            replace_grace_ms: None,
            limits: LimitsPlan::default(),
            ..vm.clone()
        }
    });
    let networks = plan.networks.iter().map(|network| NetworkSpec { allowed: vec![], ..network.clone() });
    let known_to_all = HostPlan {
        generation: plan.generation,
        networks: networks.collect(),
        vms: vms.collect(),
        blobs: plan.blobs.clone(),
        // An older agent must refuse this file, because it would run VMs without their outbound rules.
        outbound: plan.outbound.clone(),
        ..HostPlan::default()
    };
    write_older(state, &known_to_all)
}

/// The stored plan; `None` before the first one.
///
/// # Errors
/// Which file cannot be read or parsed, and why.
pub fn load(state: &Path) -> Result<Option<StoredPlan>, String> {
    let Some((mut plan, mut newer)) = read_both(state)? else { return Ok(None) };
    plan.cluster = newer.cluster;
    (plan.restored_at_ms, plan.keeps_all) = (newer.restored_at_ms, newer.keeps_all);
    plan.disk_images = newer.disk_images;
    plan.memo = newer.memo;
    (plan.storage, plan.removed_projects) = (newer.storage, newer.removed_stored);
    plan.removed = newer.removed;
    plan.name_options = newer.name_options;
    plan.volumes = newer.volumes;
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
    Ok(Some(StoredPlan { plan, names: newer.names }))
}

/// Forgets to which cluster the stored plan belongs, so that the agent accepts the plan of any cluster.
/// Returns whether there is a stored plan.
///
/// # Errors
/// As [`load`], or a file cannot be written.
pub fn release(state: &Path) -> Result<bool, String> {
    let Some((plan, newer)) = read_both(state)? else { return Ok(false) };
    let newer = NewerFields { cluster: 0, ..newer };
    // The plans of another cluster may have lower generations.
    let plan = HostPlan { generation: Generation(0), ..plan };
    store(state, &plan, &newer, None)
        .map_err(|e| format!("cannot write the plan in {}: {e}", state.display()))?;
    Ok(true)
}

/// Reads both files. If `plan.json` is still that of the previous plan, it loses the VMs that were given up.
fn read_both(state: &Path) -> Result<Option<(HostPlan, NewerFields)>, String> {
    let Some(mut plan) = read::<HostPlan>(&state.join(FILE))? else { return Ok(None) };
    let mut newer = read::<NewerFields>(&state.join(NEWER_FILE))?.unwrap_or_default();
    if let Some((_, vms)) = newer.given_up.take().filter(|(generation, _)| *generation == plan.generation) {
        plan.vms.retain(|vm| !vms.contains(&vm.vm));
        // The next `plan-more.json` does not list these VMs, and the agent may die again after writing it.
        if let Err(error) = write_older(state, &plan) {
            tracing::warn!(%error, "cannot remove VMs that were given up from the stored plan");
        }
    }
    Ok(Some((plan, newer)))
}

/// Writes `plan.json`. The plan must have only the fields that all versions know.
fn write_older(state: &Path, plan: &HostPlan) -> io::Result<()> {
    durable::replace(&state.join(FILE), &serde_json::to_vec(plan)?)
}

fn read<T: for<'a> Deserialize<'a>>(path: &Path) -> Result<Option<T>, String> {
    let wrong = |error: &dyn std::fmt::Display| format!("cannot read {}: {error}", path.display());
    let text = durable::read_bounded(path, MESSAGE_BYTES_MAX).map_err(|e| wrong(&e))?;
    text.map(|text| serde_json::from_slice(&text).map_err(|e| wrong(&e))).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan() -> HostPlan {
        let vm: VmPlan = serde_json::from_str(include_str!("../tests/plan.json")).unwrap();
        let volume = VmId::from_u128(8);
        let vm = VmPlan {
            project: "shop".into(),
            hostname: "db.internal".into(),
            hosts: BTreeMap::from([("web".into(), IpAddr::from([10, 0, 0, 1]))]),
            ipv4_names_only: true,
            mounts: vec![MountPlan {
                volume,
                path: "/data".into(),
                read_only: true,
                private: false,
                shared: false,
            }],
            replace_grace_ms: Some(5),
            growing: vec![volume],
            limits: LimitsPlan { disk_iops: Some(500), ..LimitsPlan::default() },
            ..vm
        };
        let named = NamedVolumePlan {
            id: volume,
            name: "data".into(),
            project: "shop".into(),
            size_bytes: 1 << 30,
            copy_of: Some(VmId::from_u128(9)),
            import: false,
            exists: true,
            saved: Some(SavedPlan { snapshot: VmId::from_u128(10), mount: 0 }),
            shared: false,
        };
        HostPlan {
            volumes: vec![named],
            generation: Generation(5),
            cluster: 77,
            restored_at_ms: 78,
            keeps_all: true,
            memo: r#"{"records":[]}"#.into(),
            removed: vec![VmId::from_u128(3)],
            leased: true,
            vms: vec![VmPlan { has_volume: true, module_image: Some(vm.image), ..vm }],
            name_options: NameOptions { search: vec!["corp.example".into()], options: vec![] },
            ..HostPlan::default()
        }
    }

    #[test]
    fn older_agents_find_a_plan_without_fields_that_they_refuse_and_newer_ones_find_all() {
        let state = tempfile::tempdir().unwrap();
        assert_eq!(load(state.path()).unwrap(), None);
        let (plan, names) = (plan(), BTreeMap::from([(VmId::from_u128(3), "web".to_owned())]));
        let newer = NewerFields::of(&plan, names.clone(), |vm| vm == VmId::from_u128(3));
        store(state.path(), &plan, &newer, None).unwrap();
        let text: serde_json::Value =
            serde_json::from_slice(&std::fs::read(state.path().join(FILE)).unwrap()).unwrap();
        let fields = |value: &serde_json::Value| -> Vec<String> {
            value.as_object().unwrap().keys().cloned().collect::<BTreeSet<_>>().into_iter().collect()
        };
        assert_eq!(fields(&text), ["blobs", "generation", "networks", "vms"]);
        let vm = fields(&text["vms"][0]);
        let newer = [
            "project",
            "has_volume",
            "module_image",
            "hostname",
            "hosts",
            "mounts",
            "replace_grace_ms",
            "limits",
            "growing",
        ];
        assert!(!vm.iter().any(|field| newer.contains(&field.as_str())), "{vm:?}");
        let more: serde_json::Value =
            serde_json::from_slice(&std::fs::read(state.path().join(NEWER_FILE)).unwrap()).unwrap();
        assert!(!fields(&more["volumes"][0]).contains(&"project".to_owned()), "{more}");
        let runs = serde_json::to_value(Run::Running).unwrap();
        assert_ne!(text["vms"][0]["run"], runs, "an older agent would start it without its volume");
        // `leased` is not in these files: it has a marker file of its own.
        let plan = HostPlan { leased: false, ..plan };
        assert_eq!(load(state.path()).unwrap(), Some(StoredPlan { plan, names }));
    }

    #[test]
    fn an_older_agent_does_not_find_a_vm_running_that_it_would_run_without_limits() {
        let state = tempfile::tempdir().unwrap();
        let mut plan = HostPlan { leased: false, ..plan() };
        plan.vms.iter_mut().for_each(|vm| vm.mounts.clear());
        let newer = NewerFields::of(&plan, BTreeMap::new(), |_| true);
        store(state.path(), &plan, &newer, None).unwrap();
        let seen: HostPlan =
            serde_json::from_slice(&std::fs::read(state.path().join(FILE)).unwrap()).unwrap();
        assert!(seen.vms[0].run != Run::Running && seen.vms[0].limits.is_default());
        let loaded = load(state.path()).unwrap().unwrap().plan;
        assert_eq!((loaded.vms[0].run, loaded.vms[0].limits), (Run::Running, plan.vms[0].limits));
    }

    #[test]
    fn a_plan_of_an_older_agent_is_read_and_what_was_said_once_stays_true() {
        let state = tempfile::tempdir().unwrap();
        let old = r#"{"generation": 9, "networks": [], "vms": [], "blobs": []}"#;
        std::fs::write(state.path().join(FILE), old).unwrap();
        assert_eq!(load(state.path()).unwrap().unwrap().plan.cluster, 0);
        let newer = NewerFields::of(&plan(), BTreeMap::new(), |_| true);
        store(state.path(), &plan(), &newer, None).unwrap();
        std::fs::write(state.path().join(FILE), old).unwrap();
        let plan = load(state.path()).unwrap().unwrap().plan;
        assert_eq!((plan.generation, plan.cluster), (Generation(9), 77));
        assert_eq!(plan.removed, [VmId::from_u128(3)]);
    }

    #[test]
    fn a_released_host_takes_the_plan_of_any_cluster_and_forgets_nothing_else() {
        let state = tempfile::tempdir().unwrap();
        assert!(!release(state.path()).unwrap());
        let newer = NewerFields::of(&plan(), BTreeMap::new(), |_| true);
        store(state.path(), &plan(), &newer, None).unwrap();
        assert!(release(state.path()).unwrap());
        let released = load(state.path()).unwrap().unwrap().plan;
        assert_eq!((released.generation, released.cluster), (Generation(0), 0));
        assert_eq!((released.vms.len(), released.removed.len()), (1, 1));
    }
}
