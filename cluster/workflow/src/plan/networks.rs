//! Compares the networks of an application, and the nics of its VMs, with those that exist.

use blixard_api::application_spec::{ApplicationSpec, NetworkSpec};
use blixard_api::attachments::Attachments;
use blixard_api::docker_names;
use blixard_api::network::{Cidr, NetworkView};
use blixard_api::vm::{VmSpec, VmView};

use crate::upgrade;

/// Whether a network must become internal, or be opened. Other applications may rely on a network that is not
/// named after this one, so that is never opened.
pub fn changes_access(wanted: &ApplicationSpec, network: &NetworkSpec, has: &NetworkView) -> bool {
    let rest = network.name.strip_prefix(&wanted.name);
    let is_own = wanted.together && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'));
    network.internal != has.internal && (network.internal || is_own)
}

/// Whether the file names other addresses than the network has.
pub fn has_other_subnet(network: &NetworkSpec, has: &NetworkView) -> bool {
    let bounds = |subnet: Option<&String>| subnet?.parse().ok().map(Cidr::bounds);
    bounds(network.subnet.as_ref()).zip(bounds(has.subnets.first())).is_some_and(|(asked, has)| asked != has)
}

/// The networks to remove with an application.
pub fn to_remove(wanted: &ApplicationSpec) -> Vec<&str> {
    let common = upgrade::may_have_common_network(wanted).then_some(wanted.name.as_str());
    wanted.networks.iter().map(|network| network.name.as_str()).chain(common).collect()
}

/// Adds to the wanted nics what the cluster has chosen for a VM: its addresses, and the networks that
/// Docker's names stand for.
pub fn settle(wanted: &ApplicationSpec, spec: &mut VmSpec, attachments: &mut Attachments, vm: &VmView) {
    let (mut nics, present) = (attachments.nics(spec), vm.attachments.nics(&vm.spec));
    let has = |name: &str| present.iter().find(|nic| nic.network == name);
    for nic in &mut nics {
        let is_external = wanted.networks.iter().all(|own| own.name != nic.network);
        let meant = docker_names::network(&nic.network).filter(|_| is_external);
        if let Some(same) = has(&nic.network).or_else(|| has(meant.as_deref()?)) {
            nic.network.clone_from(&same.network);
            nic.address = nic.address.or(same.address);
        }
    }
    attachments.set_nics(spec, nics);
}
