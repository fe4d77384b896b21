//! Applies commands about networks, and gives VMs their addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use blixard_netd_api::{NetworkSpec, Subnet};

use crate::network::address::{HostRange, nic};
use crate::network::{NETWORKS_MAX, Owner, PROJECT_NETWORKS_MAX, short_name};
use crate::{
    Answer, DEFAULT_NETWORK, NO_NETWORK, NetworkCommand, NetworkRecord, NetworkRefusal, NicRecord, NodeId,
    Outcome, Refusal, Resource, State, VmRecord,
};

/// Largest packet of networks in bytes.
pub const MTU: u16 = 1500;
/// The first host number for VMs; 1 is usually the gateway.
pub const FIRST_HOST: u32 = 2;
/// Most networks whose VMs may reach those of one network. Plans list them all.
const ALLOWED_MAX: usize = 64;

impl State {
    pub(crate) fn run_network(&mut self, command: &NetworkCommand) -> Outcome {
        match command {
            NetworkCommand::Create { name, v4, v6, ipv4_names_only } => {
                self.create_network(name, *v4, *v6, *ipv4_names_only)
            }
            NetworkCommand::Update { name, ipv4_names_only } => self.update_network(name, *ipv4_names_only),
            NetworkCommand::Delete { name } => self.delete_network(name),
            NetworkCommand::Allow { name, from, allowed } => self.allow_network(name, from, *allowed),
        }
    }

    fn create_network(&mut self, name: &str, v4: Subnet, v6: Subnet, ipv4_names_only: bool) -> Outcome {
        if let Some(known) = self.networks.get(name) {
            return if known.v4 == v4 && known.v6 == v6 {
                Ok(Answer::Network(Arc::clone(known)))
            } else {
                Err(NetworkRefusal::NameTaken(known.own_name().to_owned()).into())
            };
        }
        let network = NetworkRecord {
            name: name.to_owned(),
            v4,
            v6,
            nat: true,
            mtu: MTU,
            next_host: FIRST_HOST,
            short_name: short_name(name, self.revision),
            allowed: BTreeSet::new(),
            ipv4_names_only,
        };
        if self.networks.len() >= NETWORKS_MAX {
            return Err(NetworkRefusal::TooMany(NETWORKS_MAX).into());
        }
        if self.networks_of(network.project()).count() >= PROJECT_NETWORKS_MAX {
            return Err(NetworkRefusal::TooMany(PROJECT_NETWORKS_MAX).into());
        }
        check_subnets(&network)?;
        for subnet in [v4, v6] {
            if let Some((other, network)) = self.overlapping(subnet) {
                let (subnet, other, network) = (show(subnet), show(other), network.name.clone());
                return Err(NetworkRefusal::Overlap { subnet, other, network }.into());
            }
        }
        Ok(Answer::Network(self.put_network(network)))
    }

    /// A network that has some addresses of this subnet.
    pub fn overlapping(&self, subnet: Subnet) -> Option<(Subnet, &NetworkRecord)> {
        self.networks().find_map(|network| {
            let other = [network.v4, network.v6].into_iter().find(|other| overlap(*other, subnet))?;
            Some((other, network.as_ref()))
        })
    }

    fn update_network(&mut self, name: &str, ipv4_names_only: bool) -> Outcome {
        let known = self.known_network(name)?;
        if known.ipv4_names_only == ipv4_names_only {
            return Ok(Answer::Network(known));
        }
        // The views of its VMs show the setting, and name servers watch only those.
        let vms = self.hosts.get(name).into_iter().flat_map(std::collections::BTreeMap::values);
        vms.for_each(|id| self.vms.mark(*id));
        self.touch_plans_with(name);
        Ok(Answer::Network(self.put_network(NetworkRecord { ipv4_names_only, ..known.as_ref().clone() })))
    }

    fn delete_network(&mut self, name: &str) -> Outcome {
        let network = self.known_network(name)?;
        if name == DEFAULT_NETWORK {
            return Err(NetworkRefusal::IsDefault.into());
        }
        self.check_network_unneeded(&network)?;
        self.networks.remove(name);
        let open: Vec<Arc<NetworkRecord>> =
            self.networks().filter(|other| other.allowed.contains(name)).cloned().collect();
        for other in open {
            let mut other = other.as_ref().clone();
            other.allowed.remove(name);
            self.touch_plans_with(&other.name);
            self.note_version(Resource::Network(other.name.clone()));
            self.put_network(other);
        }
        Ok(Answer::Network(network))
    }

    fn allow_network(&mut self, name: &str, from: &str, allowed: bool) -> Outcome {
        let known = self.known_network(name)?;
        if allowed {
            self.known_network(from)?;
        }
        let mut network = known.as_ref().clone();
        // VMs of one network always reach each other.
        if allowed && from != name {
            network.allowed.insert(from.to_owned());
            if network.allowed.len() > ALLOWED_MAX {
                return Err(NetworkRefusal::TooMany(ALLOWED_MAX).into());
            }
        } else {
            network.allowed.remove(from);
        }
        if network == *known {
            return Ok(Answer::Network(known));
        }
        self.touch_plans_with(name);
        Ok(Answer::Network(self.put_network(network)))
    }

    fn known_network(&self, name: &str) -> Result<Arc<NetworkRecord>, Refusal> {
        self.networks.get(name).cloned().ok_or_else(|| Refusal::NoNetwork(name.to_owned()))
    }

    fn put_network(&mut self, network: NetworkRecord) -> Arc<NetworkRecord> {
        self.networks.put(network)
    }

    /// Changes all plans that list this network: those of nodes with VMs in it, or in one that it may reach.
    fn touch_plans_with(&mut self, network: &str) {
        let reached = self.networks().filter(|other| other.allowed.contains(network));
        let names = reached.map(|other| other.name.as_str()).chain([network]);
        let ids = names.filter_map(|name| self.hosts.get(name)).flat_map(std::collections::BTreeMap::values);
        let nodes: BTreeSet<NodeId> = ids.filter_map(|id| self.vms.get(id)).map(|vm| vm.node).collect();
        for node in nodes {
            self.touch_plan(node);
        }
    }

    /// Gives a VM its addresses: the one that it asks for, or the next free one. `None` if it has no network.
    pub(crate) fn attach(&mut self, vm: &VmRecord) -> Result<Option<NicRecord>, Refusal> {
        let Some(name) = self.network_for(vm) else { return Ok(None) };
        let network = self.networks.get(&name).ok_or_else(|| Refusal::NoNetwork(name.clone()))?;
        let full = || Refusal::NetworkFull(name.clone());
        let taken = self.hosts.get(&name);
        let range = HostRange::of(network).ok_or_else(full)?;
        if let Some(address) = vm.attachments.address {
            let host = wanted_host(network, range, address)?;
            let owner = taken.and_then(|taken| taken.get(&host)).and_then(|id| self.vms.get(id));
            if let Some(owner) = owner.filter(|owner| owner.id != vm.id) {
                let owner = Owner::seen_from(&vm.project, owner);
                return Err(NetworkRefusal::AddressTaken { address, owner }.into());
            }
            return Ok(Some(nic(network, host).ok_or_else(full)?));
        }
        let host = range
            .free(network.next_host, |host| taken.is_some_and(|t| t.contains_key(&host)))
            .ok_or_else(full)?;
        let attached = nic(network, host).ok_or_else(full)?;
        if let Some(network) = self.networks.edit(name) {
            network.next_host = host.saturating_add(1);
        }
        Ok(Some(attached))
    }

    /// The name of the network for a VM that gets a nic.
    fn network_for(&self, vm: &VmRecord) -> Option<String> {
        let name = vm.spec.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        if name == NO_NETWORK {
            return None;
        }
        // Its guest continues with peers in the network of the parent, which may be older than that of the
        // project.
        if let Some(parent) = vm.fork.filter(|_| vm.never_forked()).and_then(|fork| self.vms.get(&fork.of)) {
            return parent.nic.as_ref().map(|nic| nic.network.clone());
        }
        Some(self.network_name(&vm.project, name))
    }
}

fn wanted_host(network: &NetworkRecord, range: HostRange, address: IpAddr) -> Result<u32, NetworkRefusal> {
    let host = match address {
        IpAddr::V4(v4) if network.v4.contains(address) => range.number(v4),
        _ => None,
    };
    host.ok_or_else(|| {
        let edge = |host| nic(network, host).map_or(network.v4.gateway, |nic| nic.v4.into());
        NetworkRefusal::AddressOutside {
            address,
            network: network.own_name().to_owned(),
            first: edge(range.first()),
            last: edge(range.last()),
        }
    })
}

fn check_subnets(network: &NetworkRecord) -> Result<(), NetworkRefusal> {
    let spec = NetworkSpec {
        name: network.plan_name().to_owned(),
        subnets: vec![network.v4, network.v6],
        nat: network.nat,
        mtu: network.mtu,
        allowed: Vec::new(),
    };
    spec.validate().map_err(NetworkRefusal::Subnet)?;
    if HostRange::of(network).is_some_and(HostRange::has_gateway) {
        return Ok(());
    }
    Err(NetworkRefusal::Subnet(format!("{}: not the address of a host in its subnet", network.v4)))
}

/// Whether two subnets have common addresses.
pub fn overlap(one: Subnet, other: Subnet) -> bool {
    one.contains(other.gateway) || other.contains(one.gateway)
}

/// The subnet with its first address instead of that of the gateway.
pub fn show(subnet: Subnet) -> String {
    let first: IpAddr = match subnet.gateway {
        IpAddr::V4(gateway) => {
            let mask = u32::MAX.checked_shl(32_u32.saturating_sub(subnet.prefix.into())).unwrap_or(0);
            Ipv4Addr::from_bits(gateway.to_bits() & mask).into()
        }
        IpAddr::V6(gateway) => {
            let mask = u128::MAX.checked_shl(128_u32.saturating_sub(subnet.prefix.into())).unwrap_or(0);
            std::net::Ipv6Addr::from_bits(gateway.to_bits() & mask).into()
        }
    };
    format!("{first}/{}", subnet.prefix)
}

#[cfg(test)]
#[path = "apply_test.rs"]
mod tests;
