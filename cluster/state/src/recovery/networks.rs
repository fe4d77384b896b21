//! Adopts networks and addresses from the stored plan of a host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use blixard_api::ProjectStr;
use blixard_api::network::full_name;
use blixard_api::nic::Nic;
use blixard_netd_api::{NetworkSpec, NicSpec};

use super::records::Age;
use super::{HostVm, Note, Subject};
use crate::network::address::{HostRange, nic};
use crate::network::{FIRST_HOST, access, overlap, short_name};
use crate::{DEFAULT_NETWORK, NetworkCommand, NetworkRecord, NicRecord, Resource, State, VmRecord};

impl State {
    /// Gives a VM its planned nics, except those whose network cannot be adopted.
    pub(super) fn adopt_nics(&mut self, vm: &mut VmRecord, host: &HostVm) {
        let known = vm.attachments.nics(&vm.spec);
        let mut adopted = Vec::new();
        for (index, planned) in (0..=u8::MAX).zip(host.plan.nics()) {
            let Some((name, nic)) = self.adopt_nic(&vm.project, &planned.spec, host) else { continue };
            // A plan has no aliases, and does not show whether an address is fixed.
            let same = known.iter().find(|known| known.network == name).or(known.get(usize::from(index)));
            let wanted = Nic {
                address: same.and_then(|same| same.address).and(Some(nic.v4.into())),
                mac: Some(planned.spec.mac).filter(|mac| *mac != nic.mac_at(index)),
                aliases: same.map(|same| same.aliases.clone()).unwrap_or_default(),
                network: name,
            };
            adopted.push((nic, wanted));
        }
        replace_nics(vm, adopted);
    }

    /// The record of a planned nic, after the name of its network.
    fn adopt_nic(
        &mut self,
        project: &ProjectStr,
        planned: &NicSpec,
        host: &HostVm,
    ) -> Option<(String, NicRecord)> {
        let spec = host.networks.iter().find(|spec| spec.name == planned.network)?;
        self.adopt_network(project, spec, host)?;
        self.adopt_subnets(spec);
        let network = Arc::clone(self.planned_network(&spec.name)?);
        let IpAddr::V4(address) = *planned.addresses.first()? else { return None };
        Some((network.own_name().to_owned(), nic(&network, HostRange::of(&network)?.number(address)?)?))
    }

    /// Gives a VM new addresses for those that belong to others. Returns whether there were any.
    pub(super) fn yield_addresses(
        &mut self,
        vm: &mut VmRecord,
        is_theirs: impl Fn(&NicRecord) -> bool + Copy,
    ) -> bool {
        if !vm.nics().any(is_theirs) {
            return false;
        }
        let mut all = paired(vm);
        all.iter_mut().filter(|(nic, _)| is_theirs(nic)).for_each(|(_, wanted)| wanted.address = None);
        replace_nics(vm, all.clone());
        all.retain(|(nic, _)| !is_theirs(nic));
        vm.set_nics(all.iter().map(|(nic, _)| nic.clone()).collect());
        if self.attach(vm).is_err() {
            replace_nics(vm, all);
        }
        true
    }

    pub(super) fn planned_network(&self, name: &str) -> Option<&Arc<NetworkRecord>> {
        self.networks().find(|network| network.plan_name() == name)
    }

    fn adopt_network(
        &mut self,
        project: &ProjectStr,
        spec: &NetworkSpec,
        host: &HostVm,
    ) -> Option<Arc<NetworkRecord>> {
        let &[v4, v6, ..] = spec.subnets.as_slice() else { return None };
        if let Some(known) = self.planned_network(&spec.name) {
            return ((known.v4, known.v6) == (v4, v6)).then(|| Arc::clone(known));
        }
        let name = self.name_behind(project, &spec.name)?;
        let is_rival = |it: &&Arc<NetworkRecord>| {
            it.name == name || it.subnets().any(|its| overlap(its, v4) || overlap(its, v6))
        };
        let rivals: Vec<String> = self.networks().filter(is_rival).map(|it| it.name.clone()).collect();
        if !rivals.iter().all(|rival| self.is_replaceable(rival)) {
            return None;
        }
        for rival in &rivals {
            self.remove_replaced(rival);
        }
        self.note(Subject::Network(name.clone()), Note::New);
        let network = self.put_network(NetworkRecord {
            name: name.clone(),
            v4,
            v6,
            nat: spec.nat,
            mtu: spec.mtu,
            next_host: FIRST_HOST,
            short_name: spec.name.clone(),
            allowed: BTreeSet::new(),
            ipv4_names_only: host.plan.ipv4_names_only,
            ip_range: None,
            labels: Default::default(),
            annotations: Default::default(),
            more_v4: Vec::new(),
            grows: false,
            allowed_ports: Default::default(),
        });
        self.note_version(Resource::Network(name));
        Some(network)
    }

    /// Adds the subnets that a network has got since the older state.
    fn adopt_subnets(&mut self, spec: &NetworkSpec) {
        let Some(known) = self.planned_network(&spec.name).cloned() else { return };
        for &subnet in spec.subnets.iter().skip(2).filter(|subnet| !known.more_v4.contains(subnet)) {
            let rival = self.overlapping(subnet).map(|(_, rival)| rival.name.clone());
            if let Some(rival) = rival.filter(|rival| *rival != known.name && self.is_replaceable(rival)) {
                self.remove_replaced(&rival);
            }
            let add = NetworkCommand::AddSubnet { name: known.name.clone(), subnet, if_full: false };
            if self.run_network(&add).is_ok() {
                self.note(Subject::Network(known.name.clone()), Note::Adopted("its subnets".into()));
                self.note_version(Resource::Network(known.name.clone()));
            }
        }
    }

    /// A free or replaceable name for the network with this name in plans, which has only its first letters.
    fn name_behind(&self, project: &ProjectStr, planned: &str) -> Option<String> {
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
        let mut vms = self.hosts_in(network).into_iter().flat_map(BTreeMap::values);
        network != DEFAULT_NETWORK && vms.all(|id| self.is_unconfirmed(*id))
    }

    /// Removes a network whose name or subnet a newer one has.
    fn remove_replaced(&mut self, network: &str) {
        self.drop_services_in(network);
        let ids = self.hosts_in(network).into_iter().flat_map(BTreeMap::values);
        for vm in ids.filter_map(|id| self.vm(*id)).cloned().collect::<Vec<_>>() {
            let others = paired(&vm).into_iter().filter(|(nic, _)| nic.network != network).collect();
            let mut vm = VmRecord::clone(&vm);
            replace_nics(&mut vm, others);
            self.note(Subject::Vm(vm.id), Note::Yielded("a network that has replaced its own".into()));
            self.put_adopted_vm(vm);
        }
        let open = self.networks().filter(|other| other.is_open_to(network));
        for name in open.map(|other| other.name.clone()).collect::<Vec<_>>() {
            self.run_network(&NetworkCommand::Allow { name, from: network.to_owned(), allowed: false }).ok();
        }
        self.forget_network(network);
    }

    /// Takes over the outbound rules of a project. A plan without rules removes none, because its host may
    /// have been away when they were set.
    pub(super) fn adopt_outbound(&mut self, project: &ProjectStr, host: &HostVm) {
        let Some(mut rules) = host.outbound.clone().filter(|_| self.is_recovering()) else { return };
        let resource = Resource::Quota(project.to_owned());
        // Rules from the operator or from another host may be newer than this plan, so it cannot widen them.
        if let Some(known) = self.outbound(project)
            && !self.is_before_recovery(self.version(&resource))
        {
            rules.retain(|rule| known.contains(rule));
        }
        if Some(&rules) != self.outbound(project) {
            self.set_outbound(project, Some(&rules)).ok();
            self.note(Subject::Quota(project.to_owned()), Note::Adopted("outbound rules".into()));
            self.note_version(resource);
        }
    }

    /// Takes over who may reach these networks, from a plan of the revision `at`. After the end of the
    /// recovery, users may have changed that.
    pub(super) fn adopt_access(&mut self, specs: &[NetworkSpec], at: u64) {
        if !self.is_recovering() {
            return;
        }
        let pending = self.recovery.edit(()).map(|recovery| std::mem::take(&mut recovery.pending_access));
        let pending = pending.iter().flatten().map(|(_, (at, spec))| (*at, spec, true));
        for (at, spec, is_repeated) in specs.iter().map(|spec| (at, spec, false)).chain(pending) {
            let Some(known) = self.planned_network(&spec.name).cloned() else { continue };
            let name_of = |planned: &String| Some(self.planned_network(planned)?.name.clone());
            let ports =
                spec.allowed_ports.iter().filter_map(|it| Some((name_of(&it.from)?, access::ports(it))));
            let mut planned = NetworkRecord {
                nat: spec.nat,
                allowed: spec.allowed.iter().filter_map(name_of).collect(),
                allowed_ports: ports.collect(),
                ..known.as_ref().clone()
            };
            let subject = Subject::Network(known.name.clone());
            match self.age(&subject, at) {
                Age::Newest => {
                    self.set_known_at(&subject, at);
                    // A host that answers later may bring a network that this one allows.
                    if planned.callers().count() < spec.allowed.len() + spec.allowed_ports.len()
                        && let Some(recovery) = self.recovery.edit(())
                    {
                        recovery.pending_access.insert(spec.name.clone(), (at, spec.clone()));
                    }
                }
                Age::Outdated => continue,
                // The user has seen the permissions of this plan, and has changed them.
                Age::Overruled if is_repeated => {
                    let text = "it may have allowed a network that was adopted later; check who may reach it";
                    self.note(subject, Note::Displaced(text.into()));
                    continue;
                }
                // The user has changed the older permissions, so the plan may still narrow others.
                Age::Overruled => planned = narrowest(&planned, &known),
            }
            if (&planned.allowed, &planned.allowed_ports) != (&known.allowed, &known.allowed_ports) {
                self.note(subject.clone(), Note::Adopted("who may reach it".into()));
                self.put_network(NetworkRecord { nat: known.nat, ..planned.clone() });
                self.touch_plans_with(&known.name);
                self.note_version(Resource::Network(known.name.clone()));
            }
            if planned.nat != known.nat {
                let (name, internal) = (known.name.clone(), Some(!planned.nat));
                self.note(subject, Note::Adopted("whether it is internal".into()));
                self.run_network(&NetworkCommand::Update { name, ipv4_names_only: None, internal }).ok();
            }
        }
    }
}

/// A network that allows only what both versions of it allow.
fn narrowest(one: &NetworkRecord, other: &NetworkRecord) -> NetworkRecord {
    let ports = one.callers().filter(|from| other.is_open_to(from)).filter_map(|from| {
        let ports = match (one.allowed_ports.get(from), other.allowed_ports.get(from)) {
            (Some(ours), Some(theirs)) => access::common(ours, theirs),
            (ours, theirs) => ours.or(theirs)?.clone(),
        };
        (!ports.is_empty()).then(|| (from.clone(), ports))
    });
    let (nat, allowed) = (one.nat && other.nat, &one.allowed & &other.allowed);
    NetworkRecord { nat, allowed, allowed_ports: ports.collect(), ..one.clone() }
}

/// The nics of a VM, each with what the user has asked for.
fn paired(vm: &VmRecord) -> Vec<(NicRecord, Nic)> {
    vm.nics().cloned().zip(vm.attachments.nics(&vm.spec)).collect()
}

fn replace_nics(vm: &mut VmRecord, nics: Vec<(NicRecord, Nic)>) {
    let (nics, wanted) = nics.into_iter().unzip();
    vm.set_nics(nics);
    Arc::make_mut(&mut vm.attachments).set_nics(Arc::make_mut(&mut vm.spec), wanted);
}
