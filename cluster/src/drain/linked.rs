//! Finds the VMs that must stay with others of their application, because the mesh does not connect them.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::VmId;
use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::{ApplicationSpec, DATA, SERVICE};
use blixard_api::vm::Desired;
use blixard_workflow::plan::disks::Disk;
use blixard_workflow::plan::links::{all_groups, on_node};
use blixard_workflow::plan::repair;

use crate::state::vm::disk::Cause;
use crate::state::{NodeId, State, VmRecord};

/// Those of these VMs that are linked to another VM of their node, or to a job.
pub(super) fn among(state: &State, vms: &[&VmRecord]) -> BTreeSet<VmId> {
    groups(state, vms, false).into_iter().flatten().map(|vm| vm.id).collect()
}

/// Whether a VM is linked to another VM of its node, or to a job.
pub(crate) fn must_stay(state: &State, vm: &VmRecord) -> bool {
    let others = state.vms_on(vm.node).filter(|it| it.project == vm.project && it.desired != Desired::Gone);
    among(state, &Vec::from_iter(others.map(AsRef::as_ref))).contains(&vm.id)
}

/// The VMs of these lost nodes that wait for them, because a linked VM cannot go to another node.
pub(crate) fn waiting_for(state: &State, nodes: &BTreeSet<NodeId>) -> BTreeSet<VmId> {
    let all = nodes.iter().flat_map(|node| state.vms_on(*node));
    let mut vms: Vec<&VmRecord> = all.map(AsRef::as_ref).collect();
    vms.retain(|vm| vm.desired == Desired::Running && (!vm.has_ended() || vm.restarts_by_itself()));
    let stays = |vm: &&VmRecord| {
        let pin = state.node(vm.node).map(|node| on_node(&node.name));
        let is_pinned = pin.is_some_and(|pin| vm.spec.placement.constraints.contains(&pin));
        state.may_give_up_disk(vm, Cause::NodeLost).is_err() || (is_pinned && !is_replaceable(state, vm))
    };
    groups(state, &vms, true)
        .into_iter()
        .filter(|group| group.iter().any(stays))
        .flatten()
        .map(|vm| vm.id)
        .collect()
}

/// Whether it is a replica without data, which the repair of its application binds to another node.
fn is_replaceable(state: &State, vm: &VmRecord) -> bool {
    let labels = &vm.spec.labels;
    let baseline = labels.get(APP_LABEL).and_then(|name| state.rollout(&vm.project, name)?.baseline.as_ref());
    let image = state.image_of_vm(vm).map(|it| &it.config);
    let disk = Disk { vm: &vm.name, spec: &vm.spec, attachments: &vm.attachments, image };
    baseline.is_some_and(|known| repair::is_replaceable(&known.application, disk))
}

/// Whether it could go without its disk although no label says what is on it. Such a VM may be a database
/// with `on_node_loss: restart`, so only its group keeps it with its disk.
fn may_lose_data(state: &State, vm: &VmRecord) -> bool {
    !vm.spec.labels.contains_key(DATA) && state.may_give_up_disk(vm, Cause::Drain).is_ok()
}

fn groups<'a>(state: &State, vms: &[&'a VmRecord], leaves_disks: bool) -> Vec<Vec<&'a VmRecord>> {
    let mut applications: BTreeMap<_, Vec<&VmRecord>> = BTreeMap::new();
    for vm in vms {
        if let Some(name) = vm.spec.labels.get(APP_LABEL) {
            applications.entry((vm.node, &vm.project, name)).or_default().push(vm);
        }
    }
    // VMs that share files are tied by their volumes and shares.
    applications.retain(|(_, project, name), vms| {
        let risks_data = || leaves_disks && vms.iter().any(|vm| may_lose_data(state, vm));
        !state.spreads(project, name) || risks_data()
    });
    let mut linked = Vec::new();
    for ((_, project, name), vms) in applications {
        let record = state.rollout(project, name);
        // The newest order may name only some services, and the baseline lacks those of a running rollout.
        let baseline = record.and_then(|record| record.baseline.as_ref()).map(|known| &known.application);
        let files = || record.map(|record| &record.order.application).into_iter().chain(baseline);
        // Without a file that separates them, any VMs may be linked.
        if vms.len() > 1 && files().all(|file| file.together) {
            linked.push(vms);
        } else {
            linked.extend(files().flat_map(|file| by_file(file, &vms)));
        }
    }
    linked
}

fn by_file<'a>(file: &ApplicationSpec, vms: &[&'a VmRecord]) -> Vec<Vec<&'a VmRecord>> {
    let mut services: BTreeMap<_, Vec<&VmRecord>> = BTreeMap::new();
    for vm in vms {
        services.entry(vm.spec.labels.get(SERVICE)).or_default().push(vm);
    }
    let mut linked = Vec::new();
    for group in all_groups(file) {
        let members: Vec<&VmRecord> =
            group.iter().filter_map(|service| services.remove(&Some(&service.name))).flatten().collect();
        if members.len() > 1 || group.iter().any(|service| service.job.is_some()) {
            linked.push(members);
        }
    }
    linked
}
