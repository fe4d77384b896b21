//! Finds the VMs that must stay with others of their application, because networks do not connect hosts.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::VmId;
use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::{ApplicationSpec, SERVICE};
use blixard_workflow::plan::links::all_groups;

use crate::state::{State, VmRecord};

/// Those of these VMs that are linked to another VM of their node, or to a job.
pub(super) fn among(state: &State, vms: &[&VmRecord]) -> BTreeSet<VmId> {
    let mut applications: BTreeMap<_, Vec<&VmRecord>> = BTreeMap::new();
    for vm in vms {
        if let Some(name) = vm.spec.labels.get(APP_LABEL) {
            applications.entry((vm.node, &vm.project, name)).or_default().push(vm);
        }
    }
    let mut linked = BTreeSet::new();
    for ((_, project, name), vms) in applications {
        let record = state.rollout(project, name);
        // The newest order may name only some services, and the baseline lacks those of a running rollout.
        let baseline = record.and_then(|record| record.baseline.as_ref()).map(|known| &known.application);
        let files = || record.map(|record| &record.order.application).into_iter().chain(baseline);
        // The cluster does not have the files that older versions have applied, so any VMs may be linked.
        if vms.len() > 1 && files().all(|file| file.together) {
            linked.extend(vms.iter().map(|vm| vm.id));
        } else {
            linked.extend(files().flat_map(|file| by_file(file, &vms)));
        }
    }
    linked
}

fn by_file(file: &ApplicationSpec, vms: &[&VmRecord]) -> Vec<VmId> {
    let mut services: BTreeMap<_, Vec<VmId>> = BTreeMap::new();
    for vm in vms {
        services.entry(vm.spec.labels.get(SERVICE)).or_default().push(vm.id);
    }
    let mut linked = Vec::new();
    for group in all_groups(file) {
        let members: Vec<VmId> =
            group.iter().filter_map(|service| services.remove(&Some(&service.name))).flatten().collect();
        if members.len() > 1 || group.iter().any(|service| service.job.is_some()) {
            linked.extend(members);
        }
    }
    linked
}
