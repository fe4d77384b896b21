//! Creates, changes and removes services.

use std::sync::Arc;

use blixard_api::attachments::{Attachments, Port};
use blixard_api::service::ServiceConfig;
use blixard_api::vm::VmSpec;
use blixard_api::{ProjectStr, VmId};

use super::{ServiceChange, ServiceCommand, ServiceRecord, ServiceRefusal, VmPorts};
use crate::address::Target;
use crate::table::Record;
use crate::{Answer, Outcome, Refusal, State, VmRecord, VmUpdate};

/// Most services of the cluster.
const SERVICES_MAX: usize = 32_768;
/// Most services of a project.
const PROJECT_SERVICES_MAX: usize = 16_384;
/// Most backends of all services of a project. A host gets all of them in one message.
const PROJECT_BACKENDS_MAX: usize = 100_000;

impl State {
    pub(crate) fn run_service(&mut self, command: &ServiceCommand, now_ms: u64) -> Outcome {
        let ServiceCommand { project, name, change, .. } = command;
        let service = match (change, self.service(project, name).cloned()) {
            (ServiceChange::Create(_), Some(_)) => return Err(ServiceRefusal::NameTaken(name.clone()).into()),
            (ServiceChange::Create(spec), None) => {
                let id = self.new_service_id(project, name, now_ms)?;
                self.configure_service(id, command, spec.clone())?
            }
            (ServiceChange::Update(update), Some(known)) => {
                self.configure_service(known.id, command, update.applied_to(&known.spec))?
            }
            (ServiceChange::Delete, Some(known)) => {
                self.remove_service(&known);
                known
            }
            (_, None) => return Err(ServiceRefusal::Unknown(name.clone()).into()),
        };
        Ok(Answer::Service(service))
    }

    /// The id for a new service, if the project may have one with this name.
    fn new_service_id(&self, project: &ProjectStr, name: &str, now_ms: u64) -> Result<VmId, ServiceRefusal> {
        if self.vm_named(project, name).is_some() {
            return Err(ServiceRefusal::NameOfVm(name.to_owned()));
        }
        let of_project = self.service_index.counts(project).services;
        for (count, limit) in [(of_project, PROJECT_SERVICES_MAX), (self.services.len(), SERVICES_MAX)] {
            if count >= limit {
                return Err(ServiceRefusal::TooMany(limit));
            }
        }
        // Clients choose the ids of VMs, and some count them up.
        let mut ids = (0..!self.revision).rev().map(|number| VmId::from_parts(now_ms, number.into()));
        ids.find(|id| self.vm(*id).is_none() && self.service_with_id(*id).is_none())
            .ok_or(ServiceRefusal::TooMany(SERVICES_MAX))
    }

    fn configure_service(
        &mut self,
        id: VmId,
        command: &ServiceCommand,
        mut spec: ServiceConfig,
    ) -> Result<Arc<ServiceRecord>, Refusal> {
        let ServiceCommand { project, name, .. } = command;
        let (known, network) = (self.service_with_id(id).cloned(), self.network_name(project, &spec.network));
        let known = known.as_deref();
        let had = known.map_or(0, |known| self.members_of(known).count());
        let more = self.selected_by(project, &network, &spec.selector).len().saturating_sub(had);
        self.check_backends(project, more)?;
        let before = known.map(|known| known.spec.ports.as_slice()).unwrap_or_default();
        let (ports, vms) = self.divide_ports(id, command, spec.ports, before)?;
        spec.ports = ports;
        let nic = match known.map(|known| known.nic.clone()).filter(|nic| nic.network == network) {
            Some(nic) => nic,
            None => self.take_address(&network)?,
        };
        let (project, name, touched) = (project.clone(), name.clone(), self.revision);
        let service = self.put_service(ServiceRecord { id, project, name, spec: spec.into(), nic, touched });
        for vm in vms {
            self.touch_plan(vm.node);
            self.replace_vm(vm);
        }
        Ok(service)
    }

    /// The ports of a service after a command, and the new records of the command's VMs. Changes nothing.
    fn divide_ports(
        &mut self,
        id: VmId,
        command: &ServiceCommand,
        wanted: Vec<Port>,
        before: &[Port],
    ) -> Result<(Vec<Port>, Vec<VmRecord>), Refusal> {
        let ServiceCommand { project, vms, .. } = command;
        if vms.is_empty() {
            return Ok((self.choose_ports(id, project, wanted, before)?, Vec::new()));
        }
        // Each owner is checked against the ports that the others will have.
        let present = self.ports.clone();
        self.ports.remove_owner(id, project, before);
        let vms: Result<Vec<_>, _> = vms.iter().map(|(vm, new)| self.try_ports(project, *vm, new)).collect();
        let divided = vms.and_then(|vms| Ok((self.choose_ports(id, project, wanted, &[])?, vms)));
        self.ports = present;
        divided
    }

    /// The record of a VM with other ports. Only the index of ports gets them.
    fn try_ports(&mut self, project: &ProjectStr, id: VmId, new: &VmPorts) -> Result<VmRecord, Refusal> {
        let before = self.vm(id).filter(|vm| vm.project == project).cloned().ok_or(Refusal::NoVm)?;
        let update = VmUpdate {
            name: before.name.clone(),
            spec: VmSpec::clone(&before.spec),
            attachments: Attachments { ports: new.ports.clone(), ..Attachments::clone(&before.attachments) },
            renew_image: false,
            renew_kernel: false,
            restart_grace_ms: None,
            takes_schedules: false,
        };
        let vm = self.updated(id, &update, Some(new.generation))?;
        self.ports.remove(&before);
        self.ports.add(&vm);
        Ok(VmRecord { generation: vm.generation.saturating_add(1), ..vm })
    }

    fn check_backends(&self, project: &ProjectStr, more: usize) -> Result<(), ServiceRefusal> {
        let fits = more == 0 || self.service_index.counts(project).backends + more <= PROJECT_BACKENDS_MAX;
        if fits { Ok(()) } else { Err(ServiceRefusal::TooManyBackends(PROJECT_BACKENDS_MAX)) }
    }

    /// Checks that a new or changed VM takes neither the id nor the name of a service.
    pub(crate) fn check_beside_services(&self, vm: &VmRecord) -> Result<(), Refusal> {
        let before = self.vm(vm.id);
        if self.service_with_id(vm.id).is_some() {
            return Err(Refusal::IdTaken(vm.id));
        }
        if before.is_none_or(|it| it.name != vm.name) && self.service(&vm.project, &vm.name).is_some() {
            return Err(ServiceRefusal::NameTaken(vm.name.clone()).into());
        }
        // It has no nics yet, so its services are unknown. One VM may therefore pass the limit.
        let may_join = before.is_none_or(|it| it.spec.labels != vm.spec.labels || vm.wants_other_nics(it));
        Ok(self.check_backends(&vm.project, usize::from(may_join && !vm.spec.labels.is_empty()))?)
    }

    pub(crate) fn put_service(&mut self, service: ServiceRecord) -> Arc<ServiceRecord> {
        if let Some(before) = self.service_with_id(service.id).cloned() {
            self.unindex_service(&before);
        }
        let service = self.services.put(service);
        service.index(self);
        for vm in self.selected_by(&service.project, &service.nic.network, &service.spec.selector) {
            self.service_index.set_member(service.id, vm.id, true);
            self.service_index.note_changing(&vm, true);
        }
        self.touch_memos_of(&service.project, &Target::Service(service.name.clone()));
        service
    }

    pub(crate) fn remove_service(&mut self, service: &ServiceRecord) {
        self.unindex_service(service);
        self.services.remove(&service.key());
    }

    fn unindex_service(&mut self, service: &ServiceRecord) {
        self.touch_memos_of(&service.project, &Target::Service(service.name.clone()));
        let cold: Vec<_> = self.members_of(service).filter(|vm| vm.is_cold()).cloned().collect();
        self.service_index.remove(service);
        self.ports.remove_owner(service.id, &service.project, &service.spec.ports);
        self.unreserve_address(&service.nic);
        for vm in cold {
            let is_member = !self.service_index.selecting(&vm).is_empty();
            self.service_index.note_changing(&vm, is_member);
        }
    }
}
