//! Which replicas of an application are lost, and how they are replaced.

use std::collections::{BTreeSet, HashSet};

use blixard_api::application_spec::{ApplicationSpec, FILES, SERVICE, ServiceSpec};
use blixard_api::moves::Inactive;
use blixard_api::placement::{Condition, Constraint, OnNodeLoss};
use blixard_api::rollout::progress::Trials;
use blixard_api::vm::{Phase, VmView};

use super::disks::{Disk, data_on};
use super::links::{group_of, members};
use super::present::Images;
use crate::exit::{runs, works};

/// What brings a replica back.
#[derive(Debug)]
pub enum Repair<'a> {
    /// Creates the VM with this name, with the image of another replica.
    Create(&'a str, &'a VmView),
    /// Binds a VM to the node of the VMs that it is linked to, or to none.
    Move(&'a VmView, Option<&'a str>),
}

/// The repairs for one service. `nodes` are those that are not down. With `spreads`, a replica that was
/// bound before the mesh worked does not wait for linked VMs.
pub fn repairs<'a>(
    wanted: &'a ApplicationSpec,
    service: &'a ServiceSpec,
    vms: &'a [VmView],
    images: &Images,
    nodes: &BTreeSet<String>,
    trials: &Trials,
    spreads: bool,
) -> Vec<Repair<'a>> {
    if !is_repaired(service) {
        return vec![];
    }
    let replicas = members(&[service], vms);
    let mut repairs = vec![];
    // If the others stop or are gone too, a user is taking the service down.
    let is_stopping = replicas.iter().any(|vm| vm.phase == Phase::Stopping);
    if let Some(model) = replicas.iter().find(|vm| works(vm) && !trials.contains_key(&vm.id) && !is_stopping)
    {
        let names: HashSet<&String> = vms.iter().map(|vm| &vm.name).collect();
        let missing = service.vms.iter().filter(|name| !names.contains(name));
        repairs.extend(missing.map(|name| Repair::Create(name, model)));
    }

    let is_stranded = |vm: &VmView| runs(vm) && pin(vm).is_some_and(|node| !nodes.contains(node));
    let stranded: Vec<&VmView> = replicas.into_iter().filter(|vm| is_stranded(vm)).collect();
    if stranded.is_empty() {
        return repairs;
    }
    let Some(group) = group_of(wanted, service) else { return repairs };
    let linked = members(&group, vms);
    let node = |vm: &'a VmView| vm.node.as_deref().filter(|node| nodes.contains(*node));
    let waits = |vm: &&'a VmView| {
        let has_data = needs_disk(wanted, Disk::of(vm, images));
        node(vm).is_none()
            && (vm.spec.placement.on_node_loss == OnNodeLoss::Wait
                || vm.inactive == Some(Inactive::Suspended)
                || (pin(vm).is_some() && has_data))
    };
    if spreads {
        let free = stranded.into_iter().filter(|vm| !waits(vm) && !has_constraints(service));
        repairs.extend(free.map(|vm| Repair::Move(vm, None)));
        return repairs;
    }
    // The group stays together, so one VM that waits for the lost node keeps all others there.
    if linked.iter().any(waits) || group.iter().any(|service| has_constraints(service)) {
        return repairs;
    }
    if let Some(target) = linked.iter().find_map(|vm| node(vm)) {
        repairs.extend(stranded.into_iter().map(|vm| Repair::Move(vm, Some(target))));
    } else if linked.iter().all(|vm| !runs(vm) || is_stranded(vm)) {
        // The cluster places the first VM of the group, and the next repair lets the others follow.
        let first = linked.iter().find(|vm| is_stranded(vm)).map(|vm| vm.id);
        repairs
            .extend(stranded.into_iter().filter(|vm| Some(vm.id) == first).map(|vm| Repair::Move(vm, None)));
    }
    repairs
}

/// Whether [`repairs`] may bind this VM to another node, where a local disk begins empty.
pub fn is_replaceable(wanted: &ApplicationSpec, disk: Disk<'_>) -> bool {
    let service = disk.spec.labels.get(SERVICE).and_then(|name| wanted.service(name));
    service.is_some_and(|service| is_repaired(service) && !has_constraints(service))
        && !needs_disk(wanted, disk)
}

fn is_repaired(service: &ServiceSpec) -> bool {
    // Only the client has the files for a new disk.
    service.series.is_some() && service.files.is_empty()
}

fn has_constraints(service: &ServiceSpec) -> bool {
    !service.spec.placement.constraints.is_empty()
}

fn needs_disk(wanted: &ApplicationSpec, disk: Disk<'_>) -> bool {
    disk.spec.storage.is_none() && (data_on(wanted, disk).is_some() || disk.spec.labels.contains_key(FILES))
}

/// The node that a rollout has bound a VM to.
fn pin(vm: &VmView) -> Option<&String> {
    match vm.spec.placement.constraints.as_slice() {
        [Constraint { key, is: Condition::Equal(node) }] if key == "node" => Some(node),
        _ => None,
    }
}
