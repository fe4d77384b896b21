//! Lets the services of a restored state give way to what hosts run. Plans do not list services.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::VmId;

use super::{Note, Subject};
use crate::network::ports::PortIndex;
use crate::service::ServiceRecord;
use crate::{Resource, State, VmRecord};

impl State {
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
            let mut service = ServiceRecord::clone(&known);
            Arc::make_mut(&mut service.spec).ports.retain(|port| theirs.taken(port, id).is_none());
            if vm.nics().any(|nic| *nic == known.nic) {
                let Ok(nic) = self.take_address(&known.nic.network) else {
                    self.drop_service(&known, "a VM has its address");
                    continue;
                };
                service.nic = nic;
            }
            self.put_service(service);
            self.note_service(&known, "it has lost its address or a port to a VM".into());
        }
    }

    /// Removes the services of a network that a newer one replaces.
    pub(super) fn drop_services_in(&mut self, network: &str) {
        for service in self.services_in(network).cloned().collect::<Vec<_>>() {
            self.drop_service(&service, "a newer network has replaced its own");
        }
    }

    fn drop_service(&mut self, service: &ServiceRecord, why: &str) {
        self.remove_service(service);
        self.note_service(service, format!("it was removed, because {why}"));
    }

    fn note_service(&mut self, ServiceRecord { project, name, .. }: &ServiceRecord, what: String) {
        self.note_version(Resource::Service(project.clone(), name.clone()));
        self.note(Subject::Service(project.clone(), name.clone()), Note::Displaced(what));
    }
}
