//! Checks the subnets and fixed addresses of a compose file against each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use blixard_api::application_spec::NetworkSpec;
use blixard_api::network::Cidr;

use super::definitions::Network;
use crate::tree::{Problem, problem};
use crate::wanted::ComposeService;

/// The VMs in a network.
#[derive(Default)]
struct Members {
    fixed: BTreeSet<Ipv4Addr>,
    /// Number of those without a fixed address.
    others: u32,
    /// Where one of their services is in the file.
    line: usize,
}

/// The networks to create for these services. `used` has all their networks by name.
///
/// # Errors
/// A service cannot get its address, or subnets overlap.
pub fn own_networks<'a>(
    services: impl Iterator<Item = &'a ComposeService>,
    used: &BTreeMap<&str, &Network>,
) -> Result<Vec<NetworkSpec>, Problem> {
    let mut all: BTreeMap<String, Members> = BTreeMap::new();
    for service in services {
        for nic in service.attachments.nics(&service.spec) {
            let members = all.entry(nic.network.clone()).or_default();
            members.line = service.line;
            let (Some(IpAddr::V4(address)), Some(network)) = (nic.address, used.get(nic.network.as_str()))
            else {
                members.others = members.others.saturating_add(service.vms.len().try_into().unwrap_or(0));
                continue;
            };
            let is_shared = service.vms.len() > 1 || !members.fixed.insert(address);
            let why = is_shared.then(|| "only one VM can have it".to_owned());
            if let Some(why) = why.or_else(|| refusal(address, network)) {
                return Err(problem(
                    service.line,
                    format!("services.{}: ipv4_address {address}: {why}", service.name),
                ));
            }
        }
    }
    let (mut specs, mut subnets) = (Vec::new(), Vec::<Cidr>::new());
    for network in used.values().filter(|network| !network.is_external) {
        let mut spec = network.spec.clone();
        if let (Some(subnet), Some(members)) = (subnet(network), all.get(&spec.name)) {
            if let Some(other) = subnets.iter().find(|other| other.covers(subnet) || subnet.covers(**other)) {
                return Err(problem(
                    members.line,
                    format!("the subnets {other} and {subnet} overlap; change one of them"),
                ));
            }
            subnets.push(subnet);
            spec.ip_range = spec.ip_range.or_else(|| Some(free_half(subnet, members)?.to_string()));
        }
        specs.push(spec);
    }
    Ok(specs)
}

fn subnet(network: &Network) -> Option<Cidr> {
    network.spec.subnet.as_ref()?.parse().ok()
}

fn refusal(address: Ipv4Addr, network: &Network) -> Option<String> {
    match subnet(network) {
        None if network.is_named => None,
        None => Some("its network needs a subnet; add one under `ipam`".into()),
        Some(subnet) if subnet.with_host(address).is_none() => Some(format!("it is no host of {subnet}")),
        Some(subnet) if address == subnet.address || address.to_bits() - 1 == subnet.bounds().0 => {
            Some("the gateway and the first address of a subnet are reserved; choose another one".into())
        }
        Some(_) => None,
    }
}

/// The upper half of a subnet, if VMs that start earlier would otherwise take a fixed address.
fn free_half(subnet: Cidr, Members { fixed, others, .. }: &Members) -> Option<Cidr> {
    let (first, last) = subnet.bounds();
    let middle = last - (last - first) / 2;
    let collides = fixed.first()?.to_bits() - first <= others.saturating_add(1);
    let is_free = fixed.last()?.to_bits() < middle && *others < last - middle;
    (collides && is_free).then(|| Cidr { address: middle.into(), prefix: subnet.prefix + 1 })
}
