//! Decides whether a plan can replace the stored one. Pure.

use std::collections::BTreeSet;

use blixard_agent_api::plan::{VMS_MAX, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN, VOLUMES_MAX};
use blixard_agent_api::standby::StandbyPlan;
use blixard_agent_api::storage::{STORAGES_MAX, StoragePlan};
use blixard_agent_api::{HostPlan, MovesPlan, PlanChange, ProjectStr, VmPlan};
use blixard_netd_api::NicId;
use blixard_vmm_api::VolumeId;

use crate::{launch, vm_disks};

/// Maximum number of networks in a plan.
const NETWORKS_MAX: usize = 1024;
/// Maximum number of blobs that a plan names in addition to those of its VMs.
const BLOBS_MAX: usize = 100_000;
/// Longest name of a project in bytes. Records and descriptions with it must fit their files.
const PROJECT_BYTES_MAX: usize = 255;

/// Why a plan cannot replace the stored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Objection {
    /// The VMs on this host belong to another cluster.
    Foreign,
    /// It is older than the stored plan.
    Stale,
}

/// Why a plan cannot replace the stored one, if so. Generations of different clusters cannot be compared.
/// Pure.
pub fn objection(stored: &HostPlan, plan: &HostPlan, has_vms: bool) -> Option<Objection> {
    if stored.cluster != 0 && plan.cluster != stored.cluster {
        return has_vms.then_some(Objection::Foreign);
    }
    (plan.generation < stored.generation).then_some(Objection::Stale)
}

/// Checks everything that does not depend on the host.
///
/// # Errors
/// What is wrong, as a sentence that names the VM or network and the field.
pub fn check(plan: &HostPlan) -> Result<(), String> {
    let mut networks = BTreeSet::new();
    if plan.vms.len() > VMS_MAX || plan.networks.len() > NETWORKS_MAX || plan.blobs.len() > BLOBS_MAX {
        return Err(format!("at most {VMS_MAX} VMs and {NETWORKS_MAX} networks are allowed"));
    }
    for network in &plan.networks {
        network.validate().map_err(|problem| format!("network {:?}: {problem}", network.name))?;
        if !networks.insert(network.name.as_str()) {
            return Err(format!("network {:?}: listed twice", network.name));
        }
    }
    plan.name_options.validate("name_options").map_err(|problem| problem.to_string())?;
    if plan.volumes.len() > VOLUMES_MAX {
        return Err(format!("at most {VOLUMES_MAX} volumes are allowed"));
    }
    let mut volumes = BTreeSet::new();
    for volume in &plan.volumes {
        let checked = check_size(volume.size_bytes).and_then(|()| check_project(&volume.project));
        checked.map_err(|problem| format!("volume {}: {problem}", volume.id))?;
        if !volumes.insert(volume.id) {
            return Err(format!("volume {}: listed twice", volume.id));
        }
    }
    check_storage(plan)?;
    check_moves(&plan.moves)?;
    check_copies(&plan.standby)?;
    let mut vms = BTreeSet::new();
    for vm in &plan.vms {
        check_vm(vm, &networks).map_err(|problem| format!("VM {}: {problem}", vm.vm))?;
        check_volumes_of(vm, &volumes)?;
        if !vms.insert(vm.vm) {
            return Err(format!("VM {}: planned twice", vm.vm));
        }
    }
    Ok(())
}

/// Checks that a change leads from the stored plan to a valid one.
///
/// # Errors
/// See [`check`].
pub fn check_change(stored: &HostPlan, PlanChange { plan, dropped, .. }: &PlanChange) -> Result<(), String> {
    check(plan)?;
    let changed: BTreeSet<_> = plan.vms.iter().map(|vm| vm.vm).collect();
    if let Some(vm) = changed.intersection(dropped).next() {
        return Err(format!("VM {vm}: both planned and dropped"));
    }
    let mut others = stored.vms.iter().filter(|vm| !changed.contains(&vm.vm) && !dropped.contains(&vm.vm));
    if stored.vms.len() + changed.len() > VMS_MAX && others.clone().count() + changed.len() > VMS_MAX {
        return Err(format!("at most {VMS_MAX} VMs are allowed"));
    }
    if stored.volumes == plan.volumes {
        return Ok(());
    }
    let volumes = plan.volumes.iter().map(|volume| volume.id).collect();
    others.try_for_each(|vm| check_volumes_of(vm, &volumes))
}

fn check_volumes_of(vm: &VmPlan, volumes: &BTreeSet<VolumeId>) -> Result<(), String> {
    if volumes.contains(&VolumeId::from_untyped(vm.vm)) {
        return Err(format!("VM {}: a volume has the same identity", vm.vm));
    }
    vm_disks::check(vm, volumes).map_err(|problem| format!("VM {}: {problem}", vm.vm))
}

/// A volume with an unknown storage would be created on this host instead.
fn check_storage(plan: &HostPlan) -> Result<(), String> {
    let StoragePlan { pools, volumes, .. } = &plan.storage;
    if pools.len() > STORAGES_MAX {
        return Err(format!("at most {STORAGES_MAX} storages are allowed"));
    }
    if let Some((id, claim)) = volumes.iter().find(|(_, claim)| !pools.contains_key(&claim.storage)) {
        return Err(format!("volume {id}: the plan has no storage {:?}", claim.storage));
    }
    match plan.volumes.iter().find(|volume| volume.shared && volumes.contains_key(&volume.id)) {
        Some(volume) => Err(format!("volume {}: a shared volume cannot be on a storage", volume.id)),
        None => Ok(()),
    }
}

/// A move that does not fit the rest of the plan is refused with its requests, so it holds up no other VM.
fn check_moves(moves: &MovesPlan) -> Result<(), String> {
    let (mut ids, mut members) = (BTreeSet::new(), BTreeSet::new());
    for moved in moves.outgoing.iter().chain(&moves.incoming) {
        let wrong = |problem: &str| format!("move {}: {problem}", moved.id);
        check_project(&moved.project).map_err(|problem| wrong(&problem))?;
        if !ids.insert(moved.id) {
            return Err(wrong("listed twice"));
        }
        if let Some(id) = moved.ids().find(|id| !members.insert(*id)) {
            return Err(wrong(&format!("{id} moves twice")));
        }
        if moved.live.is_some_and(|vm| !moved.vms.contains(&vm)) {
            return Err(wrong("live: not one of its VMs"));
        }
    }
    Ok(())
}

fn check_copies(standby: &StandbyPlan) -> Result<(), String> {
    let mut ids = BTreeSet::new();
    for (project, copy) in
        standby.groups.values().flat_map(|it| it.copies.iter().map(|copy| (&it.project, copy)))
    {
        let checked = check_size(copy.size_bytes).and_then(|()| check_project(project));
        checked.map_err(|problem| format!("copy {}: {problem}", copy.id))?;
        if !ids.insert(copy.id) {
            return Err(format!("copy {}: listed twice", copy.id));
        }
    }
    Ok(())
}

fn check_size(size: u64) -> Result<(), String> {
    if (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&size) && size.is_multiple_of(1 << 20) {
        return Ok(());
    }
    let (least, most) = (VOLUME_BYTES_MIN, VOLUME_BYTES_MAX);
    Err(format!("size_bytes: {size} bytes; must be {least} to {most} in steps of 1 MiB"))
}

/// Checks the name of a project.
///
/// # Errors
/// It is too long.
pub fn check_project(project: &ProjectStr) -> Result<(), String> {
    if project.len() <= PROJECT_BYTES_MAX {
        return Ok(());
    }
    Err(format!("project: at most {PROJECT_BYTES_MAX} bytes are allowed"))
}

fn check_vm(vm: &VmPlan, networks: &BTreeSet<&str>) -> Result<(), String> {
    check_project(&vm.project)?;
    check_size(vm.volume.size_bytes).map_err(|problem| format!("volume.{problem}"))?;
    if vm.nic.is_none() && !vm.more_nics.is_empty() {
        return Err("more_nics: the VM has no first nic".into());
    }
    for (index, nic) in (0..=u8::MAX).zip(vm.nics()) {
        if !networks.contains(nic.spec.network.as_str()) {
            return Err(format!("nic.spec.network: the plan has no network {:?}", nic.spec.network));
        }
        if nic.spec.id != NicId::new(vm.vm, index) {
            return Err("nic.spec.id: not the id of this VM's nic".into());
        }
    }
    launch::config(vm, 0, 1500, false, false).map(|_| ()).map_err(|error| error.to_string())
}
