//! Further IPv4 subnets of a network. The IPv6 subnet has room for the host numbers of all of them.

use std::collections::{BTreeMap, BTreeSet};

use blixard_netd_api::Subnet;
use blixard_netd_api::spec::SUBNETS_V4_MAX;

use super::address::{HostRange, nic};
use super::apply::check_subnets;
use super::show;
use crate::{Answer, DEFAULT_NETWORK, NetworkRecord, NetworkRefusal, NicRecord, Outcome, Refusal, State};

impl NetworkRecord {
    /// All subnets. Clients rely on the order: the first of IPv4, that of IPv6, the further ones.
    pub fn subnets(&self) -> impl Iterator<Item = Subnet> {
        [self.v4, self.v6].into_iter().chain(self.more_v4.iter().copied())
    }

    /// The IPv4 subnets, oldest first.
    pub fn subnets_v4(&self) -> impl Iterator<Item = Subnet> {
        std::iter::once(self.v4).chain(self.more_v4.iter().copied())
    }

    /// The IPv4 subnet of one of its nics.
    pub(crate) fn subnet_of(&self, nic: &NicRecord) -> Subnet {
        self.subnets_v4().find(|subnet| subnet.contains(nic.v4.into())).unwrap_or(self.v4)
    }
}

impl State {
    /// Whether VMs and services have all addresses of a network.
    pub fn is_full(&self, network: &NetworkRecord) -> bool {
        let taken = self.vms_in(&network.name) + self.reserved.get(&network.name).map_or(0, BTreeSet::len);
        HostRange::of(network).is_none_or(|range| u32::try_from(taken).unwrap_or(u32::MAX) >= range.count())
    }

    pub(super) fn add_subnet(&mut self, name: &str, subnet: Subnet, if_full: bool) -> Outcome {
        let known = self.known_network(name)?;
        if known.subnets_v4().any(|own| own == subnet) || (if_full && !self.is_full(&known)) {
            return Ok(Answer::Network(known));
        }
        let network = self.with_subnet(&known, subnet)?;
        // The default network is in every plan.
        if name == DEFAULT_NETWORK {
            self.touch_all_plans()
        } else {
            self.touch_plans_with(name)
        }
        Ok(Answer::Network(self.networks.put(network)))
    }

    /// The network as it would be with a further subnet.
    fn with_subnet(&self, known: &NetworkRecord, subnet: Subnet) -> Result<NetworkRecord, Refusal> {
        let mut network = known.clone();
        network.more_v4.push(subnet);
        let last = HostRange::of(&network).and_then(|range| nic(&network, range.last()));
        let fits = last.is_some_and(|last| network.v6.contains(last.v6.into()));
        if !fits || network.more_v4.len() >= SUBNETS_V4_MAX {
            return Err(NetworkRefusal::Subnet(format!(
                "a network can have {SUBNETS_V4_MAX} IPv4 subnets, together no larger than a /8 or than its \
                 IPv6 subnet; create another network"
            ))
            .into());
        }
        check_subnets(&network)?;
        self.check_subnet_free(subnet)?;
        self.check_routes_in(&network)?;
        Ok(network)
    }

    /// Checks that the cluster uses no address of this subnet.
    pub(super) fn check_subnet_free(&self, subnet: Subnet) -> Result<(), Refusal> {
        self.check_outside_pools(subnet)?;
        self.check_outside_mesh(subnet)?;
        if let Some((other, network)) = self.overlapping(subnet) {
            let (subnet, other, network) = (show(subnet), show(other), network.name.clone());
            return Err(NetworkRefusal::Overlap { subnet, other, network }.into());
        }
        Ok(())
    }

    /// Runs [`check_routes`] for the VMs of a network that is about to change.
    pub(super) fn check_routes_in(&self, changed: &NetworkRecord) -> Result<(), NetworkRefusal> {
        let ids = self.hosts_in(&changed.name).into_iter().flat_map(BTreeMap::values);
        for vm in ids.filter_map(|id| self.vm(*id)).filter(|vm| !vm.more_nics.is_empty()) {
            let known = vm.nics().filter_map(|nic| self.network(&nic.network));
            check_routes(
                &vm.name,
                known.map(|it| if it.name == changed.name { changed } else { it.as_ref() }),
            )?;
        }
        Ok(())
    }
}

/// The place of the network that has the default route, among the networks of a VM.
pub(crate) fn default_route<'a>(mut networks: impl Iterator<Item = &'a NetworkRecord>) -> usize {
    networks.position(|network| network.nat).unwrap_or(0)
}

/// Checks that a VM reaches all subnets of its networks. A running guest cannot be given further routes.
pub(super) fn check_routes<'a>(
    vm: &str,
    networks: impl Iterator<Item = &'a NetworkRecord>,
) -> Result<(), NetworkRefusal> {
    let networks: Vec<&NetworkRecord> = networks.collect();
    let default = default_route(networks.iter().copied());
    match networks.iter().enumerate().find(|(at, network)| *at != default && !network.more_v4.is_empty()) {
        Some((_, network)) => {
            Err(NetworkRefusal::OneSubnetOnly { vm: vm.to_owned(), network: network.own_name().to_owned() })
        }
        None => Ok(()),
    }
}
