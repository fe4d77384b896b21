//! Applies commands about networks.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use blixard_netd_api::{NetworkSpec, Subnet};

use crate::network::address::HostRange;
use crate::network::{NETWORKS_MAX, PROJECT_NETWORKS_MAX, short_name};
use crate::{
    Answer, DEFAULT_NETWORK, NetworkCommand, NetworkRecord, NetworkRefusal, NodeId, Outcome, Refusal,
    Resource, State,
};

/// Largest packet of networks in bytes.
pub const MTU: u16 = 1500;
/// The first host number for VMs; 1 is usually the gateway.
pub const FIRST_HOST: u32 = 2;
/// Most networks whose VMs may reach those of one network. Plans list them all.
pub(super) const ALLOWED_MAX: usize = 64;

impl State {
    pub(crate) fn run_network(&mut self, command: &NetworkCommand) -> Outcome {
        match command {
            &NetworkCommand::Create {
                ref name,
                v4,
                v6,
                ipv4_names_only,
                internal,
                ip_range,
                grows,
                ref labels,
                ref annotations,
            } => self.create_network(NetworkRecord {
                name: name.clone(),
                v4,
                v6,
                nat: !internal,
                mtu: MTU,
                next_host: FIRST_HOST,
                short_name: short_name(name, self.revision),
                allowed: BTreeSet::new(),
                ipv4_names_only,
                ip_range,
                more_v4: Vec::new(),
                grows,
                labels: labels.clone(),
                annotations: annotations.clone(),
                allowed_ports: Default::default(),
            }),
            NetworkCommand::AddSubnet { name, subnet, if_full } => self.add_subnet(name, *subnet, *if_full),
            NetworkCommand::Update { name, ipv4_names_only, internal } => {
                self.update_network(name, *ipv4_names_only, *internal)
            }
            NetworkCommand::Delete { name } => self.delete_network(name),
            NetworkCommand::Allow { name, from, allowed } => self.allow_network(name, from, *allowed),
            NetworkCommand::AllowPorts { name, from, ports, allowed } => {
                self.allow_ports(name, from, ports, *allowed)
            }
        }
    }

    fn create_network(&mut self, network: NetworkRecord) -> Outcome {
        let (v4, v6) = (network.v4, network.v6);
        if let Some(known) = self.networks.get(&network.name) {
            return if known.v4 == v4 && known.v6 == v6 {
                Ok(Answer::Network(Arc::clone(known)))
            } else {
                Err(NetworkRefusal::NameTaken(known.own_name().to_owned()).into())
            };
        }
        if self.networks.len() >= NETWORKS_MAX {
            return Err(NetworkRefusal::TooMany(NETWORKS_MAX).into());
        }
        if self.networks_of(network.project()).count() >= PROJECT_NETWORKS_MAX {
            return Err(NetworkRefusal::TooMany(PROJECT_NETWORKS_MAX).into());
        }
        check_subnets(&network)?;
        for subnet in [v4, v6] {
            self.check_subnet_free(subnet)?;
        }
        Ok(Answer::Network(self.put_network(network)))
    }

    /// A network that has some addresses of this subnet.
    pub fn overlapping(&self, subnet: Subnet) -> Option<(Subnet, &NetworkRecord)> {
        self.networks().find_map(|network| {
            let other = network.subnets().find(|other| overlap(*other, subnet))?;
            Some((other, network.as_ref()))
        })
    }

    fn update_network(
        &mut self,
        name: &str,
        ipv4_names_only: Option<bool>,
        internal: Option<bool>,
    ) -> Outcome {
        let known = self.known_network(name)?;
        let network = NetworkRecord {
            ipv4_names_only: ipv4_names_only.unwrap_or(known.ipv4_names_only),
            nat: internal.map_or(known.nat, |internal| !internal),
            ..known.as_ref().clone()
        };
        if *known == network {
            return Ok(Answer::Network(known));
        }
        self.check_routes_in(&network)?;
        // The views of its VMs show the settings, and name servers watch only those.
        let vms = self.hosts_in(name).into_iter().flat_map(std::collections::BTreeMap::values);
        for id in vms.copied().collect::<Vec<_>>() {
            self.vms.mark(id);
        }
        self.touch_services_in(name);
        self.touch_plans_with(name);
        Ok(Answer::Network(self.put_network(network)))
    }

    fn delete_network(&mut self, name: &str) -> Outcome {
        let network = self.known_network(name)?;
        if name == DEFAULT_NETWORK {
            return Err(NetworkRefusal::IsDefault.into());
        }
        self.check_network_unneeded(&network)?;
        self.networks.remove(name);
        let open: Vec<Arc<NetworkRecord>> =
            self.networks().filter(|other| other.is_open_to(name)).cloned().collect();
        for other in open {
            let mut other = other.as_ref().clone();
            other.allowed.remove(name);
            other.allowed_ports.remove(name);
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
        network.allowed_ports.remove(from);
        // VMs of one network always reach each other.
        if allowed && from != name {
            network.allowed.insert(from.to_owned());
            if network.callers().count() > ALLOWED_MAX {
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

    pub(super) fn known_network(&self, name: &str) -> Result<Arc<NetworkRecord>, Refusal> {
        self.networks.get(name).cloned().ok_or_else(|| Refusal::NoNetwork(name.to_owned()))
    }

    /// Stores a network that the caller has checked.
    pub(crate) fn put_network(&mut self, network: NetworkRecord) -> Arc<NetworkRecord> {
        self.networks.put(network)
    }

    /// Removes a network that nothing uses, and to which no other one is open.
    pub(crate) fn forget_network(&mut self, name: &str) {
        self.networks.remove(name);
    }

    /// Changes all plans that list this network: those of nodes with VMs in it, or in one that it may reach.
    pub(crate) fn touch_plans_with(&mut self, network: &str) {
        let reached = self.networks().filter(|other| other.is_open_to(network));
        let names = reached.map(|other| other.name.as_str()).chain([network]);
        let ids = names.filter_map(|name| self.hosts_in(name)).flat_map(std::collections::BTreeMap::values);
        let nodes: BTreeSet<NodeId> = ids.filter_map(|id| self.vms.get(id)).map(|vm| vm.node).collect();
        for node in nodes {
            self.touch_plan(node);
        }
    }
}

pub(super) fn check_subnets(network: &NetworkRecord) -> Result<(), NetworkRefusal> {
    let spec = NetworkSpec {
        name: network.plan_name().to_owned(),
        subnets: network.subnets().collect(),
        nat: network.nat,
        mtu: network.mtu,
        allowed: Vec::new(),
        allowed_ports: Vec::new(),
    };
    spec.validate().map_err(NetworkRefusal::Subnet)?;
    if HostRange::of(network).is_some_and(|range| range.has_gateways()) {
        return Ok(());
    }
    let newest = network.more_v4.last().unwrap_or(&network.v4);
    Err(NetworkRefusal::Subnet(format!("{newest}: not the address of a host in its subnet")))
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
