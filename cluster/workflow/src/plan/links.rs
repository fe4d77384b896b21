//! The groups of services and jobs that `depends_on` links.

use std::collections::BTreeSet;

use blixard_api::application_spec::{ApplicationSpec, SERVICE, ServiceSpec};
use blixard_api::placement::{Condition, Constraint};
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;

/// Services and jobs that are linked directly or through others. Each comes after those that it depends on.
pub type Group<'a> = Vec<&'a ServiceSpec>;

/// The groups of a file. Entries without a link, or without a network, are in none.
pub fn groups(wanted: &ApplicationSpec) -> Vec<Group<'_>> {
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
pub fn members<'a>(
    group: &[&ServiceSpec],
    vms: impl IntoIterator<Item = &'a VmView> + Clone,
) -> Vec<&'a VmView> {
    let mut found = vec![];
    for service in group {
        found.extend(vms.clone().into_iter().filter(|vm| vm.spec.labels.get(SERVICE) == Some(&service.name)));
    }
    found
}

/// The groups that each have to be on one node without the mesh. A compose file is one group.
pub fn all_groups(wanted: &ApplicationSpec) -> Vec<Group<'_>> {
    if wanted.together { vec![wanted.services.iter().chain(&wanted.jobs).collect()] } else { groups(wanted) }
}

/// The services and jobs that have to be on the node of this one, if there are any.
pub fn group_of<'a>(wanted: &'a ApplicationSpec, service: &ServiceSpec) -> Option<Group<'a>> {
    all_groups(wanted).into_iter().find(|group| group.iter().any(|known| known.name == service.name))
}

/// The node of the first volume of these services that has one.
pub fn node_of_volumes(services: &[&ServiceSpec], volumes: &[NamedVolume]) -> Option<String> {
    let mut mounts = services.iter().flat_map(|service| &service.attachments.mounts);
    mounts.find_map(|mount| volumes.iter().find(|volume| volume.name == mount.volume)?.node.clone())
}

/// The constraint that keeps a VM on a node.
pub fn on_node(node: &str) -> Constraint {
    Constraint { key: "node".into(), is: Condition::Equal(node.to_owned()) }
}

/// Removes the constraint by which a rollout has bound a VM of this service to a node, because a standby copy
/// needs a second one. Returns whether there was one.
pub fn unpin(service: &ServiceSpec, constraints: &mut Vec<Constraint>) -> bool {
    let is_added = |it: &mut Constraint| is_pin(it) && !service.spec.placement.constraints.contains(it);
    constraints.extract_if(.., is_added).count() > 0
}

/// Whether a constraint allows only one node.
pub fn is_pin(constraint: &Constraint) -> bool {
    constraint.key == "node" && matches!(constraint.is, Condition::Equal(_))
}
