//! Finds the services of a VM and the VMs of a service, without looking at others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::vm::Desired;
use blixard_api::{ProjectName, ProjectStr, VmId};

use super::ServiceRecord;
use crate::table::Record;
use crate::{NodeId, State, VmRecord};

type Labels = BTreeMap<String, String>;

/// Selectors as a trie of their sorted labels. A label that all of them share then costs one lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Selectors {
    /// The services whose selector ends here.
    services: BTreeSet<VmId>,
    longer: BTreeMap<(String, String), Selectors>,
}

impl Selectors {
    fn add(&mut self, selector: &Labels, id: VmId) {
        let end = selector.clone().into_iter().fold(self, |at, label| at.longer.entry(label).or_default());
        end.services.insert(id);
    }

    /// Returns whether nothing is left.
    fn remove(&mut self, mut selector: impl Iterator<Item = (String, String)>, id: VmId) -> bool {
        self.services.remove(&id);
        if let Some(label) = selector.next()
            && self.longer.get_mut(&label).is_some_and(|rest| rest.remove(selector, id))
        {
            self.longer.remove(&label);
        }
        self.services.is_empty() && self.longer.is_empty()
    }

    /// `labels` are sorted.
    fn find(&self, mut labels: &[(String, String)], found: &mut BTreeSet<VmId>) {
        found.extend(&self.services);
        while let Some((label, later)) = labels.split_first().filter(|_| !self.longer.is_empty()) {
            if let Some(rest) = self.longer.get(label) {
                rest.find(later, found);
            }
            labels = later;
        }
    }
}

/// The services of one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct OfNetwork {
    selectors: Selectors,
    by_host: BTreeMap<u32, VmId>,
}

/// What the services of one project count for its limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub services: usize,
    pub backends: usize,
}

/// What the state derives from services and VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceIndex {
    /// The key of each service, and its VMs.
    by_id: BTreeMap<VmId, ((ProjectName, String), BTreeSet<VmId>)>,
    networks: BTreeMap<String, OfNetwork>,
    counts: BTreeMap<ProjectName, Counts>,
    /// See [`State::changing_backends`].
    changing: BTreeSet<(NodeId, VmId)>,
}

impl ServiceIndex {
    /// Adds a service without its VMs.
    pub(super) fn add(&mut self, service: &ServiceRecord) {
        self.by_id.insert(service.id, (service.key(), BTreeSet::new()));
        let network = self.networks.entry(service.nic.network.clone()).or_default();
        network.selectors.add(&service.spec.selector, service.id);
        network.by_host.insert(service.nic.host, service.id);
        self.counts.entry(service.project.clone()).or_default().services += 1;
    }

    pub(super) fn remove(&mut self, service: &ServiceRecord) {
        let members = self.by_id.remove(&service.id).map_or(0, |(_, members)| members.len());
        if let Some(network) = self.networks.get_mut(&service.nic.network) {
            network.by_host.remove(&service.nic.host);
            if network.selectors.remove(service.spec.selector.clone().into_iter(), service.id) {
                self.networks.remove(&service.nic.network);
            }
        }
        if let Some(Counts { services, backends }) = self.counts.remove(&service.project)
            && services > 1
        {
            let left = Counts { services: services - 1, backends: backends.saturating_sub(members) };
            self.counts.insert(service.project.clone(), left);
        }
    }

    pub(super) fn set_member(&mut self, service: VmId, vm: VmId, is_member: bool) {
        let Some(((project, _), members)) = self.by_id.get_mut(&service) else { return };
        let Some(counts) = self.counts.get_mut(project.borrowed()) else { return };
        if is_member {
            counts.backends += usize::from(members.insert(vm));
        } else {
            counts.backends = counts.backends.saturating_sub(members.remove(&vm).into());
        }
    }

    /// The services that select a VM.
    pub(super) fn selecting(&self, vm: &VmRecord) -> BTreeSet<VmId> {
        let mut found = BTreeSet::new();
        for network in vm.nics().filter_map(|nic| self.networks.get(&nic.network)) {
            network.selectors.find(&Vec::from_iter(vm.spec.labels.clone()), &mut found);
        }
        // A stored VM may be in the network of another project.
        found.retain(|id| self.by_id.get(id).is_some_and(|((project, _), _)| vm.may_serve(project)));
        found
    }

    /// Notes whether the node of a VM has work to do for its services.
    pub(super) fn note_changing(&mut self, vm: &VmRecord, is_member: bool) {
        if vm.upkeep.withdrawal.is_some() || ((is_member || vm.upkeep.shares_name) && vm.is_cold()) {
            self.changing.insert((vm.node, vm.id));
        } else {
            self.changing.remove(&(vm.node, vm.id));
        }
    }

    pub(super) fn counts(&self, project: &ProjectStr) -> Counts {
        self.counts.get(project).copied().unwrap_or_default()
    }

    /// The projects that have services.
    pub(crate) fn projects(&self) -> impl Iterator<Item = &ProjectName> {
        self.counts.keys()
    }
}

impl VmRecord {
    fn may_serve(&self, project: &ProjectStr) -> bool {
        self.project == project && self.desired != Desired::Gone
    }
}

impl State {
    pub(crate) fn service_with_id(&self, id: VmId) -> Option<&Arc<ServiceRecord>> {
        self.services.get(&self.service_index.by_id.get(&id)?.0)
    }

    /// The service with this host number.
    pub(crate) fn service_at(&self, network: &str, host: u32) -> Option<&Arc<ServiceRecord>> {
        self.service_with_id(*self.service_index.networks.get(network)?.by_host.get(&host)?)
    }

    /// The services of the network with this full name.
    pub fn services_in<'a>(
        &'a self,
        network: &str,
    ) -> impl Iterator<Item = &'a Arc<ServiceRecord>> + use<'a> {
        let ids = self.service_index.networks.get(network).into_iter().flat_map(|it| it.by_host.values());
        ids.filter_map(|id| self.service_with_id(*id))
    }

    /// The services that select a VM.
    pub fn services_of(&self, vm: &VmRecord) -> Vec<&Arc<ServiceRecord>> {
        self.service_index.selecting(vm).into_iter().filter_map(|id| self.service_with_id(id)).collect()
    }

    /// The VMs that a service selects, in any state.
    pub fn members_of<'a>(
        &'a self,
        service: &ServiceRecord,
    ) -> impl Iterator<Item = &'a Arc<VmRecord>> + use<'a> {
        let ids = self.service_index.by_id.get(&service.id).into_iter().flat_map(|(_, members)| members);
        ids.filter_map(|id| self.vms.get(id))
    }

    /// The VMs that a service would select. This looks at all VMs of the network with this full name.
    pub(crate) fn selected_by(
        &self,
        project: &ProjectStr,
        network: &str,
        selector: &Labels,
    ) -> Vec<Arc<VmRecord>> {
        let ids = self.hosts_in(network).into_iter().flat_map(BTreeMap::values);
        let vms = ids.filter_map(|id| self.vms.get(id)).filter(|vm| vm.may_serve(project));
        vms.filter(|vm| selector.iter().all(|(key, value)| vm.spec.labels.get(key) == Some(value)))
            .cloned()
            .collect()
    }

    /// The VMs of a node that are being withdrawn from services, or warm up for them.
    pub fn changing_backends(&self, node: NodeId) -> impl Iterator<Item = &Arc<VmRecord>> {
        let rest = self.service_index.changing.range((node, VmId::from_u128(0))..);
        rest.take_while(move |(its, _)| *its == node).filter_map(|(_, id)| self.vms.get(id))
    }

    /// Finds the VMs of all services, once all records are loaded.
    pub(crate) fn index_members(&mut self) {
        for vm in self.vms.values() {
            let services = self.service_index.selecting(vm);
            self.service_index.note_changing(vm, !services.is_empty());
            for service in services {
                self.service_index.set_member(service, vm.id, true);
            }
        }
    }

    /// Updates the services of a VM whose record is about to be replaced by `now`, or removed.
    pub(crate) fn follow_member(&mut self, id: VmId, now: Option<&VmRecord>) {
        let (before, index) = (self.vms.get(&id).map(Arc::as_ref), &mut self.service_index);
        let [old, new] = [before, now].map(|vm| vm.map(|vm| index.selecting(vm)).unwrap_or_default());
        if let Some(before) = before {
            index.changing.remove(&(before.node, id));
        }
        if let Some(now) = now {
            index.note_changing(now, !new.is_empty());
        }
        let is_same = before.zip(now).is_some_and(|(a, b)| {
            (a.node, &a.name, a.backend_state()) == (b.node, &b.name, b.backend_state())
                && a.nics().eq(b.nics())
        });
        let changed = if is_same { &old ^ &new } else { &old | &new };
        for service in &changed {
            index.set_member(*service, id, new.contains(service));
        }
        self.touch_services(changed);
    }

    /// Reports the services with VMs on a node as changed.
    pub(crate) fn touch_services_on(&mut self, node: NodeId) {
        self.touch_services(self.vms_on(node).flat_map(|vm| self.service_index.selecting(vm)).collect());
    }

    /// Reports the services of a network as changed.
    pub(crate) fn touch_services_in(&mut self, network: &str) {
        self.touch_services(self.services_in(network).map(|service| service.id).collect());
    }

    fn touch_services(&mut self, ids: BTreeSet<VmId>) {
        for id in ids {
            let Some((key, _)) = self.service_index.by_id.get(&id) else { continue };
            if let Some(service) = self.services.edit(key.clone()) {
                service.touched = self.revision;
            }
        }
    }
}

/// Whether the index gives each service exactly the VMs that it selects.
pub(crate) fn members_are_selected(state: &State) -> bool {
    state.services().all(|service| {
        let selected = state.selected_by(&service.project, &service.nic.network, &service.spec.selector);
        let ids: BTreeSet<VmId> = selected.iter().map(|vm| vm.id).collect();
        state.members_of(service).map(|vm| vm.id).eq(ids)
    })
}
