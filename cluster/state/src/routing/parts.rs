//! What each kind of record contributes to the routing of a host.

use std::collections::BTreeMap;

use blixard_netd_api::routing::{Entry, PeerSpec, RouteSpec, RoutedNetwork};

use super::{Host, Need, Part};
use crate::service::ServiceRecord;
use crate::table::Record;
use crate::{NetworkRecord, NodeId, RecordKey, VmRecord};

/// Whether [`Routing::update`](super::Routing::update) must be told that this record has changed.
pub fn concerns(record: &RecordKey) -> bool {
    matches!(
        record,
        RecordKey::Mesh(())
            | RecordKey::Node(_)
            | RecordKey::Peer(_)
            | RecordKey::Network(_)
            | RecordKey::Vm(_)
            | RecordKey::Service(_)
            | RecordKey::Move(_)
    )
}

impl Host<'_> {
    /// The part of a record, if it has one.
    pub(super) fn part(&self, record: &RecordKey) -> Option<Part> {
        self.state.node(self.node)?;
        match record {
            RecordKey::Mesh(()) => Some(self.own()),
            RecordKey::Peer(node) => {
                Some(Part { entries: vec![Entry::Peer(self.peer(*node)?)], needs: Vec::new() })
            }
            RecordKey::Network(name) => Some(self.network(self.state.network(name)?)),
            RecordKey::Vm(id) => self.vm(self.state.vm(*id)?),
            RecordKey::Service(key) => self.service(self.state.services.get(key)?),
            _ => None,
        }
    }

    /// The records whose parts ask whether there is this need.
    pub(super) fn readers_of(&self, need: &Need) -> Vec<RecordKey> {
        match need {
            Need::Home(name) => {
                let linked = self.state.networks().filter(|it| it.name == *name || it.is_open_to(name));
                linked.map(|network| RecordKey::Network(network.name.clone())).collect()
            }
            Need::Linked(name) => {
                let vms = self.state.hosts_in(name).into_iter().flat_map(BTreeMap::values);
                let services = self.state.services_in(name).map(|service| RecordKey::Service(service.key()));
                vms.copied()
                    .map(RecordKey::Vm)
                    .chain(services)
                    .chain([RecordKey::Network(name.clone())])
                    .collect()
            }
            Need::Network(name) => vec![RecordKey::Network(name.clone())],
            Need::Route(vm, _) => vec![RecordKey::Vm(*vm)],
            Need::Callers => self.state.networks().map(|it| RecordKey::Network(it.name.clone())).collect(),
            Need::Standing(_) => Vec::new(),
        }
    }

    /// What belongs to the host itself. Each update derives it, even without a mesh.
    fn own(&self) -> Part {
        let mut part = Part::default();
        part.entries.extend(self.state.mesh_spec(self.node).map(Entry::Mesh));
        for (held, network) in self.state.pool_addresses_on(self.node) {
            part.entries.push(Entry::Address(held));
            part.needs.extend([Need::Linked(network.clone()), Need::Network(network.clone())]);
        }
        part
    }

    /// A host learns of others when they learn of it. Until then, they do not keep their guests away from it.
    fn has_peers(&self) -> bool {
        self.state.peer_spec(self.node).is_some()
    }

    fn peer(&self, node: NodeId) -> Option<PeerSpec> {
        self.state.peer_spec_from(self.node, node).filter(|_| node != self.node && self.has_peers())
    }

    fn network(&self, network: &NetworkRecord) -> Part {
        let (name, mut part) = (&network.name, Part::default());
        let is_home = |name: &String| self.has(&Need::Home(name.clone()));
        if is_home(name) {
            // Replies need routes too.
            part.needs.extend(network.callers().chain([name]).cloned().map(Need::Linked));
        } else if network.callers().any(is_home) {
            part.needs.push(Need::Linked(name.clone()));
        }
        let is_filtered = self.has_peers() || self.has(&Need::Callers);
        if self.has(&Need::Network(name.clone())) || (is_filtered && self.has(&Need::Linked(name.clone()))) {
            part.entries.push(Entry::Network(RoutedNetwork {
                name: network.plan_name().to_owned(),
                subnets: network.subnets().collect(),
                allowed: self.state.access_to(network),
            }));
        }
        part
    }

    fn service(&self, service: &ServiceRecord) -> Option<Part> {
        let network = &service.nic.network;
        let is_published = !service.spec.ports.is_empty() && self.state.is_edge(self.node);
        if !is_published && !self.has(&Need::Linked(network.clone())) {
            return None;
        }
        let mut spec = self.state.service_spec(service, self.node);
        spec.published.retain(|_| is_published);
        let mut needs = vec![Need::Network(network.clone()), Need::Callers];
        for vm in self.state.members_of(service).filter(|vm| vm.node != self.node) {
            needs.push(Need::Standing(vm.node));
            needs.extend(is_published.then(|| Need::Route(vm.id, network.clone())));
        }
        Some(Part { entries: vec![Entry::Service(spec)], needs })
    }

    /// A VM has its routes from its placement on, so they are in effect before its guest is ready.
    fn vm(&self, vm: &VmRecord) -> Option<Part> {
        let mut part = Part::default();
        let moving = self.state.moving(vm.id).filter(|record| record.group.live == Some(vm.id));
        let takes_part = moving.is_some_and(|record| [record.from, record.to].contains(&self.node));
        // The target of a move needs the routes in advance. A former host still translates connections.
        if vm.node == self.node || takes_part || vm.former_nodes.contains(&self.node) {
            part.needs.extend(vm.nics().map(|nic| Need::Home(nic.network.clone())));
        }
        if vm.node == self.node {
            // The nic and the routing change at different moments, and the ports must stay open meanwhile.
            if takes_part && self.state.is_edge(self.node) {
                part.entries.extend(self.state.remote_ports(vm).into_iter().map(Entry::Port));
            }
            return Some(part);
        }
        let (peer, first) = (self.peer(vm.node)?.index, vm.nic.as_ref()?);
        // After a restore, only its host knows which of the ports still answer on every node.
        if self.state.is_edge(self.node) && !self.state.is_unheard(vm.node) {
            part.entries.extend(self.state.remote_ports(vm).into_iter().map(Entry::Port));
        }
        if !part.entries.is_empty() {
            part.needs
                .extend([Need::Network(first.network.clone()), Need::Route(vm.id, first.network.clone())]);
        }
        let routed = vm.nics().filter(|nic| {
            self.has(&Need::Linked(nic.network.clone())) || self.has(&Need::Route(vm.id, nic.network.clone()))
        });
        let addresses = routed.flat_map(|nic| nic.addresses());
        part.entries.extend(addresses.map(|address| Entry::Route(RouteSpec { address, peer })));
        Some(part)
    }
}
