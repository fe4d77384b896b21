//! Adopts networks and addresses from the stored plan of a host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use blixard_api::network::full_name;
use blixard_netd_api::NetworkSpec;

use super::{HostVm, Note, Subject};
use crate::network::address::{HostRange, nic};
use crate::network::{FIRST_HOST, overlap, short_name};
use crate::{
    DEFAULT_NETWORK, NO_NETWORK, NetworkCommand, NetworkRecord, NicRecord, Resource, State, VmRecord,
};

impl State {
    /// Returns the planned nic of a VM, and names its network in the specification. `None` also if the
    /// network cannot be adopted.
    pub(super) fn adopt_nic(&mut self, vm: &mut VmRecord, host: &HostVm) -> Option<NicRecord> {
        let network = host.network.as_ref().and_then(|spec| self.adopt_network(&vm.project, spec, host));
        let planned = network.as_ref().zip(host.plan.nic.as_ref()).and_then(|(network, planned)| {
            let IpAddr::V4(address) = *planned.spec.addresses.first()? else { return None };
            nic(network, HostRange::of(network)?.number(address)?)
        });
        if planned != vm.nic || planned.is_none() {
            let name = network.as_ref().map_or(NO_NETWORK, |network| network.own_name());
            Arc::make_mut(&mut vm.spec).network = (name != DEFAULT_NETWORK).then(|| name.to_owned());
            let fixed = &mut Arc::make_mut(&mut vm.attachments).address;
            *fixed = fixed.and(planned.as_ref().map(|nic| nic.v4.into()));
        }
        planned
    }

    fn planned_network(&self, name: &str) -> Option<&Arc<NetworkRecord>> {
        self.networks().find(|network| network.plan_name() == name)
    }

    fn adopt_network(
        &mut self,
        project: &str,
        spec: &NetworkSpec,
        host: &HostVm,
    ) -> Option<Arc<NetworkRecord>> {
        let &[v4, v6] = spec.subnets.as_slice() else { return None };
        if let Some(known) = self.planned_network(&spec.name) {
            return ((known.v4, known.v6) == (v4, v6)).then(|| Arc::clone(known));
        }
        let name = self.name_behind(project, &spec.name)?;
        let is_rival = |it: &&Arc<NetworkRecord>| it.name == name || overlap(it.v4, v4) || overlap(it.v6, v6);
        let rivals: Vec<String> = self.networks().filter(is_rival).map(|it| it.name.clone()).collect();
        if !rivals.iter().all(|rival| self.is_replaceable(rival)) {
            return None;
        }
        for rival in &rivals {
            self.remove_replaced(rival);
        }
        self.note(Subject::Network(name.clone()), Note::New);
        let network = self.networks.put(NetworkRecord {
            name: name.clone(),
            v4,
            v6,
            nat: spec.nat,
            mtu: spec.mtu,
            next_host: FIRST_HOST,
            short_name: spec.name.clone(),
            allowed: BTreeSet::new(),
            ipv4_names_only: host.plan.ipv4_names_only,
        });
        self.note_version(Resource::Network(name));
        Some(network)
    }

    /// A free or replaceable name for the network with this name in plans, which has only its first letters.
    fn name_behind(&self, project: &str, planned: &str) -> Option<String> {
        let (word, code) = planned.rsplit_once('-').unwrap_or((planned, planned.get(1..)?));
        let revision = u64::from_str_radix(code, 36).unwrap_or(0);
        let known = self.networks_of(project).map(|network| network.name.clone());
        let same = known.chain([full_name(project, DEFAULT_NETWORK)]);
        let mut same = same.filter(|name| short_name(name, revision) == planned);
        let mut others = [word, planned].into_iter().map(|name| full_name(project, name));
        same.find(|name| self.is_replaceable(name))
            .or_else(|| others.find(|name| self.network(name).is_none()))
    }

    /// Whether no host has confirmed a VM in this network.
    fn is_replaceable(&self, network: &str) -> bool {
        let mut vms = self.hosts.get(network).into_iter().flat_map(BTreeMap::values);
        network != DEFAULT_NETWORK && vms.all(|id| self.is_unconfirmed(*id))
    }

    /// Removes a network whose name or subnet a newer one has.
    fn remove_replaced(&mut self, network: &str) {
        let ids = self.hosts.get(network).into_iter().flat_map(BTreeMap::values);
        for vm in ids.filter_map(|id| self.vm(*id)).cloned().collect::<Vec<_>>() {
            let mut vm = VmRecord { nic: None, ..VmRecord::clone(&vm) };
            Arc::make_mut(&mut vm.spec).network = Some(NO_NETWORK.to_owned());
            self.note(Subject::Vm(vm.id), Note::Yielded("a network that has replaced its own".into()));
            self.replace_vm(vm);
        }
        let open = self.networks().filter(|other| other.allowed.contains(network));
        for name in open.map(|other| other.name.clone()).collect::<Vec<_>>() {
            self.run_network(&NetworkCommand::Allow { name, from: network.to_owned(), allowed: false }).ok();
        }
        self.networks.remove(network);
    }

    /// Takes over who may reach these networks. After the end of the restore, users may have changed that.
    pub(super) fn adopt_access(&mut self, specs: &[NetworkSpec]) {
        if !self.is_restored() {
            return;
        }
        for spec in specs {
            let Some(known) = self.planned_network(&spec.name).cloned() else { continue };
            let planned = spec.allowed.iter().filter_map(|name| self.planned_network(name));
            let planned: BTreeSet<String> = planned.map(|network| network.name.clone()).collect();
            for from in planned.symmetric_difference(&known.allowed) {
                let (name, allowed) = (known.name.clone(), planned.contains(from));
                self.note(Subject::Network(name.clone()), Note::Adopted("who may reach it".into()));
                self.run_network(&NetworkCommand::Allow { name, from: from.clone(), allowed }).ok();
            }
        }
    }
}
