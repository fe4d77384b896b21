//! The settings that the copy of a VM gets, and those that would lose their meaning in the target. Pure.

use std::net::IpAddr;

use blixard_api::application::{APP_LABEL, JOB_APP_LABEL};
use blixard_api::attachments::Attachments;
use blixard_api::cluster::NodeView;
use blixard_api::job::JOB_LABEL;
use blixard_api::network::{Cidr, NetworkView};
use blixard_api::nic::{DEFAULT_NETWORK, Nic};
use blixard_api::port_scope::PortScope;
use blixard_api::share::ShareView;
use blixard_api::vm::{Phase, VmSpec, VmView};

use crate::error::{CliError, code};
use crate::options::copy::Tie;

/// The configuration of a VM, as a request has it.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    pub spec: VmSpec,
    pub attachments: Attachments,
}

/// What the target has of the things that a VM refers to.
#[derive(Default)]
pub struct Offer {
    pub secrets: Vec<String>,
    pub networks: Vec<NetworkView>,
    pub shares: Vec<ShareView>,
    pub kernels: Vec<String>,
    /// Absent if the user may not list them.
    pub nodes: Option<Vec<NodeView>>,
}

/// Checks that a VM can be copied at all.
pub fn check_original(vm: &VmView) -> Result<(), CliError> {
    let name = &vm.name;
    let is_managed = [APP_LABEL, JOB_APP_LABEL, JOB_LABEL].iter().any(|it| vm.spec.labels.contains_key(*it));
    let (message, suggestion) = if is_managed {
        (
            format!(
                "the VM {name:?} belongs to an application or a job, which the other cluster does not have"
            ),
            "copy its volumes with `blixard volume copy`, and apply its file there".to_owned(),
        )
    } else if vm.start == 0 && vm.phase == Phase::Suspended {
        (
            format!("{name:?} is a snapshot with memory, and memory cannot go to another cluster"),
            "copy the VM that it was taken of".to_owned(),
        )
    } else if vm.spec.auto_remove.is_some() {
        (format!("the VM {name:?} is removed when it stops"), format!("blixard volume clone vm:{name} NAME"))
    } else if !matches!(vm.phase, Phase::Stopped | Phase::Failed) {
        (
            format!("the VM {name:?} is {}, and only a stopped one can be copied", vm.phase),
            format!("blixard stop {name}"),
        )
    } else if vm.image_differs {
        (
            format!(
                "the image of the VM {name:?} has other settings by now, so a copy would run something else"
            ),
            format!("give the VM the present image: blixard update {name} --image {}", vm.spec.image),
        )
    } else {
        return Ok(());
    };
    Err(CliError::Vm { message, suggestion, code: code::CONFLICT })
}

impl Settings {
    /// Those of a VM, without its expiry and the places of its disks.
    pub fn of(vm: &VmView) -> Self {
        let mut attachments = vm.attachments.with_secrets(&vm.secrets);
        // A response leaves out `host`, but a request without a scope means `cluster`.
        attachments.scopes_mut().for_each(|scope| *scope = scope.or(Some(PortScope::Host)));
        attachments.mounts.iter_mut().for_each(|mount| (mount.storage, mount.size_mib) = (None, None));
        Self { spec: VmSpec { storage: None, expiry: None, ..vm.spec.clone() }, attachments }
    }

    /// Removes one kind of settings.
    pub fn leave_out(&mut self, tie: Tie) {
        let Self { spec, attachments } = self;
        match tie {
            Tie::Constraints => spec.placement.constraints.clear(),
            Tie::Networks => {
                let first = attachments.nics(spec).into_iter().next();
                let first = first.map(|nic| Nic { network: DEFAULT_NETWORK.into(), address: None, ..nic });
                attachments.set_nics(spec, first.into_iter().collect());
            }
            Tie::Addresses => {
                attachments.address = None;
                attachments.more_nics.iter_mut().for_each(|nic| nic.address = None);
            }
            Tie::Ports => {
                attachments.ports.clear();
                (attachments.publish_exposed, attachments.exposed_scope) = (false, None);
            }
            Tie::Secrets => attachments.secrets.clear(),
            Tie::Shares => attachments.shares.clear(),
        }
    }

    /// What the target lacks, each with the word for `--without` that leaves it out. `internal` names
    /// the networks that must not lead to the outside.
    pub fn missing_in(&self, offer: &Offer, internal: &[&str]) -> Vec<(String, Option<&'static str>)> {
        let (Self { spec, attachments }, mut missing) = (self, vec![]);
        for secret in attachments.secrets.iter().filter(|secret| !offer.secrets.contains(&secret.name)) {
            missing.push((format!("there is no secret {:?}", secret.name), Some("secrets")));
        }
        for Nic { network, address, .. } in attachments.nics(spec) {
            let found = offer.networks.iter().find(|known| known.name == network);
            let has = |address| found.is_some_and(|it| it.subnets.iter().any(|net| contains(net, address)));
            if found.is_none() && network != DEFAULT_NETWORK {
                missing.push((format!("there is no network {network:?}"), Some("networks")));
            } else if internal.contains(&network.as_str()) && !found.is_some_and(|it| it.internal) {
                missing.push((
                    format!("the network {network:?} is internal only in the source"),
                    Some("networks"),
                ));
            } else if let Some(address) = address.filter(|address| !has(*address)) {
                missing.push((
                    format!("the network {network:?} lacks the address {address}"),
                    Some("addresses"),
                ));
            }
        }
        for port in &attachments.ports {
            if let Some(address) = port.address.filter(|it| !it.is_loopback() && !it.is_unspecified()) {
                let text = format!("port {} is published at {address}, an address of the source", port.host);
                missing.push((text, Some("ports")));
            }
        }
        for mount in &attachments.shares {
            let fits = |it: &ShareView| {
                it.name == mount.share && mount.node.as_ref().is_none_or(|on| *on == it.node)
            };
            if !offer.shares.iter().any(fits) {
                let on = mount.node.as_ref().map(|node| format!(" on a node {node}")).unwrap_or_default();
                missing.push((format!("there is no share {:?}{on}", mount.share), Some("shares")));
            }
        }
        let constraints = &spec.placement.constraints;
        let fits = |node: &NodeView| {
            let value = |key: &str| if key == "node" { Some(&node.name) } else { node.labels.get(key) };
            constraints.iter().all(|it| it.holds(value(&it.key).map(String::as_str)))
        };
        if offer.nodes.as_ref().is_some_and(|nodes| !nodes.iter().any(fits)) {
            let all: Vec<String> = constraints.iter().map(ToString::to_string).collect();
            missing.push((format!("no node has {}", all.join(" and ")), Some("constraints")));
        }
        if let Some(kernel) =
            spec.kernel.as_ref().filter(|it| *it != "default" && !offer.kernels.contains(it))
        {
            missing.push((format!("there is no kernel {kernel:?}"), None));
        }
        missing
    }
}

/// Whether an IPv4 subnet such as `10.64.0.0/20` contains an address.
fn contains(subnet: &str, address: IpAddr) -> bool {
    let (Ok(subnet), IpAddr::V4(address)) = (subnet.parse::<Cidr>(), address) else { return false };
    subnet.covers(Cidr { address, prefix: 32 })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn each_missing_thing_names_the_word_that_leaves_it_out() {
        let network = json!({"name": "default", "project": "default", "subnets": ["10.64.0.0/20"],
            "gateways": [], "mtu": 1500, "vms": 0});
        let offer =
            Offer { networks: vec![from_value(network).unwrap()], nodes: Some(vec![]), ..Offer::default() };
        let plain = Settings {
            spec: from_value(json!({"image": "img"})).unwrap(),
            attachments: Attachments { address: "10.64.0.9".parse().ok(), ..Attachments::default() },
        };
        let anywhere = Offer { nodes: None, networks: offer.networks.clone(), ..Offer::default() };
        assert_eq!(plain.missing_in(&anywhere, &[]), []);
        let words = |settings: &Settings, offer, internal: &[&str]| -> Vec<&str> {
            settings.missing_in(offer, internal).into_iter().filter_map(|(_, word)| word).collect()
        };
        assert_eq!(words(&plain, &anywhere, &["default"]), ["networks"]);

        let mut tied = plain.clone();
        tied.attachments.address = "10.64.16.9".parse().ok();
        tied.attachments.ports = vec!["192.0.2.1:80:80".parse().unwrap()];
        tied.spec.placement.constraints = vec!["zone=a".parse().unwrap()];
        assert_eq!(words(&tied, &offer, &[]), ["addresses", "ports", "constraints"]);
        [Tie::Addresses, Tie::Ports].into_iter().for_each(|tie| tied.leave_out(tie));
        assert_eq!(tied.missing_in(&anywhere, &[]), []);
    }
}
