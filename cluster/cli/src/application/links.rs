//! The groups of services and jobs that `depends_on` links.

use std::collections::BTreeSet;

use blixard_api::vm::VmView;

use super::wanted::{SERVICE, Service, Wanted};

/// Services and jobs that are linked directly or through others. Each comes after those that it depends on.
pub type Group<'a> = Vec<&'a Service>;

/// The groups of a file. Entries without a link, or without a network, are in none.
pub fn groups(wanted: &Wanted) -> Vec<Group<'_>> {
    let all = wanted.services.iter().chain(&wanted.jobs);
    let all: Group<'_> = all.filter(|service| service.spec.network.as_deref() != Some("none")).collect();
    let mut sets: Vec<BTreeSet<&str>> = vec![];
    for service in &all {
        let others = service.after.iter().map(|after| after.service.as_str());
        let mut set: BTreeSet<&str> =
            others.filter(|name| all.iter().any(|known| known.name == *name)).collect();
        if set.is_empty() {
            continue;
        }
        set.insert(service.name.as_str());
        let (apart, joined): (Vec<_>, Vec<_>) = sets.into_iter().partition(|known| known.is_disjoint(&set));
        set.extend(joined.into_iter().flatten());
        sets = apart;
        sets.push(set);
    }
    sets.iter()
        .map(|set| all.iter().copied().filter(|service| set.contains(service.name.as_str())).collect())
        .collect()
}

/// The VMs of a group, in the order of its services.
pub fn members<'a>(group: &[&Service], vms: &'a [VmView]) -> Vec<&'a VmView> {
    let mut found = vec![];
    for service in group {
        found.extend(vms.iter().filter(|vm| vm.spec.labels.get(SERVICE) == Some(&service.name)));
    }
    found
}
