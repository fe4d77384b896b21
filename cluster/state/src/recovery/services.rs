//! Adopts services from the memo of a host, and lets those of a recovered state give way to what hosts run.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::service::ServiceConfig;
use blixard_api::vm::Desired;

use super::memo::HostService;
use super::records::Age;
use super::{Note, Subject, other_name};
use crate::network::address::{HostRange, nic};
use crate::network::ports::PortIndex;
use crate::service::ServiceRecord;
use crate::{NicRecord, NodeId, Resource, State, VmRecord};

impl State {
    pub(super) fn adopt_service(&mut self, node: NodeId, at: u64, stored: &HostService) {
        let subject = Subject::Service(stored.project.clone(), stored.name.clone());
        let known = self.service(&stored.project, &stored.name).cloned();
        let is_same = known.as_ref().is_some_and(|it| it.id == stored.id);
        let adopted = match self.age(&subject, at) {
            Age::Outdated => return,
            Age::Overruled if is_same => return,
            Age::Overruled => Err("it may have been changed since the restore"),
            Age::Newest => self.service_from(node, stored),
        };
        let mut service = match adopted {
            Ok(service) => service,
            Err(why) => {
                let ports: Vec<_> = stored.spec.ports.iter().map(ToString::to_string).collect();
                let (address, selector) = (stored.address, &stored.spec.selector);
                let what =
                    format!("the address {address}, the ports {ports:?} and the selector {selector:?}");
                let text = format!("a host has it with {what}; that was not adopted, because {why}");
                return self.note(subject, Note::Displaced(text));
            }
        };
        self.set_known_at(&subject, at);
        self.settle(&subject, |note| matches!(note, Note::Unlisted | Note::Displaced(_)));
        if is_same && known.as_ref().is_some_and(|it| (&it.spec, &it.nic) == (&service.spec, &service.nic)) {
            return;
        }
        if let Some(known) = &known {
            self.remove_service(known);
        }
        self.note(subject, known.map_or(Note::New, |_| Note::Adopted("its settings".into())));
        if self.settle_service_claims(&mut service, at) {
            let ServiceRecord { project, name, .. } = &*self.put_service(service);
            self.note_version(Resource::Service(project.clone(), name.clone()));
        }
    }

    /// The record for a service of a host, or why it cannot have one.
    fn service_from(&self, node: NodeId, stored: &HostService) -> Result<ServiceRecord, &'static str> {
        let HostService { id, project, name, .. } = stored.clone();
        let of_other =
            self.service_with_id(id).is_some_and(|it| (&it.project, &it.name) != (&project, &name));
        if of_other || self.vm(id).is_some() {
            return Err("another object has its id");
        }
        if self.vm_named(&project, &name).is_some_and(|vm| !self.gives_way(vm)) {
            return Err("a VM has its name");
        }
        if !self.selects_on(node, &project, &stored.spec.selector) {
            return Err("none of its VMs was adopted from that host");
        }
        let network = self.planned_network(&stored.network).filter(|it| it.project() == project);
        let found = network.and_then(|it| Some((it, nic(it, HostRange::of(it)?.number(stored.address)?)?)));
        let (network, nic) = found.ok_or("its network or subnet was not adopted")?;
        let spec = ServiceConfig { network: network.own_name().to_owned(), ..stored.spec.as_ref().clone() };
        Ok(ServiceRecord { id, project, name, spec: spec.into(), nic, touched: self.revision })
    }

    fn gives_way(&self, vm: &VmRecord) -> bool {
        self.is_unconfirmed(vm.id) || vm.desired == Desired::Gone
    }

    /// Leaves each thing that a service from the revision `at` and others claim to one of them. Returns false
    /// if no address is left for the service.
    fn settle_service_claims(&mut self, service: &mut ServiceRecord, at: u64) -> bool {
        let (wanted, mut ours) = (service.clone(), PortIndex::default());
        ours.add_owner(wanted.id, &wanted.project, &wanted.spec.ports);
        let NicRecord { network, host, .. } = &wanted.nic;
        let owner = |state: &Self| {
            let vm = state.hosts_in(network).and_then(|hosts| hosts.get(host)).copied();
            vm.or_else(|| Some(state.service_at(network, *host)?.id))
        };
        let mut rivals: BTreeSet<VmId> =
            wanted.spec.ports.iter().flat_map(|it| self.ports.owners(it)).collect();
        rivals.extend(
            owner(self).into_iter().chain(self.vm_named(&wanted.project, &wanted.name).map(|vm| vm.id)),
        );
        for id in rivals {
            if let Some(vm) = self.vm(id).filter(|vm| self.gives_way(vm)).cloned() {
                self.yield_to_service(VmRecord::clone(&vm), &wanted, &ours);
            } else if let Some(other) = self.service_with_id(id).cloned()
                && self.is_older(&Subject::Service(other.project.clone(), other.name.clone()), at)
            {
                self.displace(&other, &ours, other.nic == wanted.nic, "a newer service");
            }
        }
        let is_taken = owner(self).is_some();
        let mut theirs = PortIndex::default();
        for port in &wanted.spec.ports {
            if let Some((.., other)) = self.ports.taken(port, wanted.id) {
                theirs.add_owner(other, &wanted.project, std::slice::from_ref(port));
            }
        }
        self.give_up_claims(service, &theirs, is_taken, "a VM or another service")
    }

    fn yield_to_service(&mut self, mut vm: VmRecord, to: &ServiceRecord, theirs: &PortIndex) {
        let (id, count, mut lost) = (vm.id, vm.attachments.ports.len(), Vec::new());
        if (&vm.project, &vm.name) == (&to.project, &to.name) {
            lost.push(format!("its name {}", vm.name));
            vm.name = other_name(&vm.name, id, |name| self.vm_named(&vm.project, name).is_some());
        }
        Arc::make_mut(&mut vm.attachments).ports.retain(|port| theirs.taken(port, id).is_none());
        lost.extend((vm.attachments.ports.len() < count).then(|| "some of its ports".to_owned()));
        for what in lost {
            self.note(Subject::Vm(id), Note::Displaced(format!("the service {} has {what}", to.name)));
        }
        if self.yield_addresses(&mut vm, |nic| *nic == to.nic) {
            self.hold_back(&mut vm, "a service has its address; it has a new one now".into());
        }
        self.put_adopted_vm(vm);
    }

    /// Takes name, addresses and ports of an adopted VM from the services that have them.
    pub(super) fn displace_services(&mut self, vm: &VmRecord) {
        if let Some(service) = self.service(&vm.project, &vm.name).cloned() {
            self.drop_service(&service, "a VM has its name");
        }
        let mut rivals: BTreeSet<VmId> =
            vm.attachments.ports.iter().flat_map(|port| self.ports.owners(port)).collect();
        rivals.extend(vm.nics().filter_map(|nic| Some(self.service_at(&nic.network, nic.host)?.id)));
        let mut theirs = PortIndex::default();
        theirs.add(vm);
        for id in rivals {
            let Some(known) = self.service_with_id(id).cloned() else { continue };
            self.displace(&known, &theirs, vm.nics().any(|nic| *nic == known.nic), "a VM");
        }
    }

    fn displace(&mut self, known: &ServiceRecord, theirs: &PortIndex, loses_address: bool, to: &str) {
        let mut service = known.clone();
        if self.give_up_claims(&mut service, theirs, loses_address, to) {
            self.put_service(service);
        }
    }

    /// Takes these ports from a service, and possibly its address. Returns false if that has removed it.
    fn give_up_claims(
        &mut self,
        service: &mut ServiceRecord,
        theirs: &PortIndex,
        loses_address: bool,
        to: &str,
    ) -> bool {
        let (kept, lost): (Vec<_>, Vec<_>) =
            service.spec.ports.iter().cloned().partition(|port| theirs.taken(port, service.id).is_none());
        let mut lost: Vec<String> = lost.iter().map(|port| format!("the port {port}")).collect();
        if loses_address {
            let Ok(nic) = self.take_address(&service.nic.network) else {
                self.drop_service(service, &format!("{to} has its address"));
                return false;
            };
            lost.push(format!("the address {}", std::mem::replace(&mut service.nic, nic).v4));
        }
        Arc::make_mut(&mut service.spec).ports = kept;
        if !lost.is_empty() {
            self.note_service(service, format!("it has lost {} to {to}", lost.join(", ")));
        }
        true
    }

    /// Removes the services of a network that a newer one replaces.
    pub(super) fn drop_services_in(&mut self, network: &str) {
        for service in self.services_in(network).cloned().collect::<Vec<_>>() {
            self.drop_service(&service, "a newer network has replaced its own");
        }
    }

    fn drop_service(&mut self, service: &ServiceRecord, why: &str) {
        // A service that is being adopted has no record yet.
        if self.service_with_id(service.id).is_some() {
            self.remove_service(service);
        }
        self.note_service(service, format!("it was removed, because {why}"));
    }

    fn note_service(&mut self, ServiceRecord { project, name, .. }: &ServiceRecord, what: String) {
        self.note_version(Resource::Service(project.clone(), name.clone()));
        self.note(Subject::Service(project.clone(), name.clone()), Note::Displaced(what));
    }
}
