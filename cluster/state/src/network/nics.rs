//! Gives VMs an address in each of their networks.

use std::net::IpAddr;

use blixard_api::nic::{MacAddr, Nic, NicView};

use super::Owner;
use super::address::{HostRange, nic};
use super::subnets::check_routes;
use crate::{NetworkRecord, NetworkRefusal, NicRecord, Refusal, State, VmRecord};

impl VmRecord {
    /// All its nics, in the order of its networks.
    pub fn nics(&self) -> impl Iterator<Item = &NicRecord> {
        self.nic.iter().chain(&self.more_nics)
    }

    pub(crate) fn set_nics(&mut self, nics: Vec<NicRecord>) {
        let mut nics = nics.into_iter();
        self.nic = nics.next();
        self.more_nics = nics.collect();
    }

    /// Whether it asks for other networks or addresses than `before`.
    pub(crate) fn wants_other_nics(&self, before: &Self) -> bool {
        let wanted = |vm: &Self| {
            vm.attachments.nics(&vm.spec).into_iter().map(|nic| (nic.network, nic.address, nic.mac))
        };
        self.spec.network != before.spec.network || !wanted(self).eq(wanted(before))
    }
}

impl NicRecord {
    /// The hardware address of the nic at this place of its VM. Init finds nics by it, and a VM may have the
    /// same host number in two networks. Host numbers leave the third byte free.
    pub(crate) fn mac_at(&self, index: u8) -> MacAddr {
        let [a, b, _, d, e, f] = self.mac().0;
        MacAddr([a, b, index, d, e, f])
    }
}

impl State {
    /// Gives a VM its address in each network: the one that it asks for, the one that it has, or the next
    /// free one. A refusal changes nothing.
    pub(crate) fn attach(&mut self, vm: &mut VmRecord) -> Result<(), Refusal> {
        let (mut nics, mut drawn) = (Vec::new(), Vec::new());
        for (name, address) in self.wanted_addresses(vm) {
            let present = vm.nics().find(|nic| address.is_none() && nic.network == name);
            let nic = present.cloned().map_or_else(|| self.new_nic(vm, &name, address), Ok)?;
            if present.is_none() && address.is_none() {
                drawn.push((name, nic.host));
            }
            nics.push(nic);
        }
        check_routes(&vm.name, nics.iter().filter_map(|nic| self.network(&nic.network)).map(AsRef::as_ref))?;
        for (name, host) in drawn {
            if let Some(network) = self.networks.edit(name) {
                network.next_host = host.saturating_add(1);
            }
        }
        vm.set_nics(nics);
        Ok(())
    }

    /// The full names of the networks of a VM, with its fixed addresses.
    fn wanted_addresses(&self, vm: &VmRecord) -> Vec<(String, Option<IpAddr>)> {
        let wanted = vm.attachments.nics(&vm.spec).into_iter();
        // Its guest continues with peers in the network of the parent, which may be older than that of the
        // project.
        match vm.fork.filter(|_| vm.never_forked()).and_then(|fork| self.vms.get(&fork.of)) {
            Some(parent) => {
                parent.nics().zip(wanted).map(|(its, nic)| (its.network.clone(), nic.address)).collect()
            }
            None => wanted.map(|nic| (self.network_name(&vm.project, &nic.network), nic.address)).collect(),
        }
    }

    /// Draws the next free address of a network for a service. [`Self::reserve_address`] must follow.
    pub(crate) fn take_address(&mut self, network: &str) -> Result<NicRecord, Refusal> {
        let nic = self.free_address(network)?;
        if let Some(network) = self.networks.edit(network.to_owned()) {
            network.next_host = nic.host.saturating_add(1);
        }
        Ok(nic)
    }

    /// Adds the address of a service to the index.
    pub(crate) fn reserve_address(&mut self, nic: &NicRecord) {
        self.reserved.0.entry(nic.network.clone()).or_default().insert(nic.host);
    }

    /// Undoes [`Self::reserve_address`].
    pub(crate) fn unreserve_address(&mut self, nic: &NicRecord) {
        let Some(reserved) = self.reserved.0.get_mut(&nic.network) else { return };
        reserved.remove(&nic.host);
        if reserved.is_empty() {
            self.reserved.0.remove(&nic.network);
        }
    }

    pub(crate) fn free_address(&self, name: &str) -> Result<NicRecord, Refusal> {
        let network = self.networks.get(name).ok_or_else(|| Refusal::NoNetwork(name.to_owned()))?;
        let (of_vms, reserved) = (self.hosts_in(name), self.reserved.get(name));
        let is_taken = |host: u32| {
            of_vms.is_some_and(|all| all.contains_key(&host))
                || reserved.is_some_and(|all| all.contains(&host))
        };
        let host = HostRange::of(network)
            .and_then(|range| range.free(network.next_host, network.ip_range, is_taken));
        host.and_then(|host| nic(network, host)).ok_or_else(|| Refusal::NetworkFull(name.to_owned()))
    }

    fn new_nic(&self, vm: &VmRecord, name: &str, address: Option<IpAddr>) -> Result<NicRecord, Refusal> {
        let Some(address) = address else { return self.free_address(name) };
        let network = self.networks.get(name).ok_or_else(|| Refusal::NoNetwork(name.to_owned()))?;
        let full = || Refusal::NetworkFull(name.to_owned());
        let taken = self.hosts_in(name);
        let range = HostRange::of(network).ok_or_else(full)?;
        let host = wanted_host(network, &range, address)?;
        if self.reserved.get(name).is_some_and(|reserved| reserved.contains(&host)) {
            return Err(NetworkRefusal::AddressReserved(address).into());
        }
        let owner = taken.and_then(|taken| taken.get(&host)).and_then(|id| self.vms.get(id));
        if let Some(owner) = owner.filter(|owner| owner.id != vm.id) {
            let owner = Owner::seen_from(&vm.project, owner);
            return Err(NetworkRefusal::AddressTaken { address, owner }.into());
        }
        nic(network, host).ok_or_else(full)
    }

    /// Each nic of a VM, with its network and with what the user has asked for.
    pub(crate) fn nics_of<'a>(&'a self, vm: &'a VmRecord) -> Vec<(&'a NicRecord, &'a NetworkRecord, Nic)> {
        let nics = vm.nics().zip(vm.attachments.nics(&vm.spec));
        nics.filter_map(|(nic, wanted)| Some((nic, self.network(&nic.network)?.as_ref(), wanted))).collect()
    }

    /// The nics of a VM as clients and name servers see them.
    pub fn nic_views(&self, vm: &VmRecord) -> Vec<NicView> {
        let view = |(nic, network, wanted): (&NicRecord, &NetworkRecord, Nic)| NicView {
            network: wanted.network,
            network_project: (network.project() != vm.project).then(|| network.project().to_owned()),
            addresses: nic.addresses(),
            aliases: wanted.aliases,
            ipv4_names_only: network.ipv4_names_only,
            internal: !network.nat,
        };
        self.nics_of(vm).into_iter().map(view).collect()
    }

    /// Lets each network continue half of its range further on.
    pub(crate) fn skip_next_addresses(&mut self) {
        for network in self.networks.edit_where(|_| true) {
            let last = HostRange::of(network).map_or(1, |range| range.last());
            network.next_host = network.next_host.saturating_add(last / 2).checked_rem(last).unwrap_or(0);
        }
    }
}

fn wanted_host(network: &NetworkRecord, range: &HostRange, address: IpAddr) -> Result<u32, NetworkRefusal> {
    let host = match address {
        IpAddr::V4(v4) => range.number(v4),
        IpAddr::V6(_) => None,
    };
    host.ok_or_else(|| {
        let first_subnet = NetworkRecord { more_v4: Vec::new(), ..network.clone() };
        let edge = |host| nic(network, host).map_or(network.v4.gateway, |nic| nic.v4.into());
        NetworkRefusal::AddressOutside {
            address,
            network: network.own_name().to_owned(),
            first: edge(range.first()),
            last: edge(HostRange::of(&first_subnet).map_or(0, |range| range.last())),
        }
    })
}
