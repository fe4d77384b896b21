//! The steps for balancers. A port has one owner, so they also pass ports between balancers and VMs.

use blixard_api::ClientError;
use blixard_api::application_spec::SERVICE;
use blixard_api::attachments::Port;
use blixard_api::rollout::Goal;
use blixard_api::service::{CreateService, UpdateService};
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{Desired, VmView};
use serde_json::json;

use super::Runner;
use crate::error::{Error, unless};
use crate::plan::balancers::{is_common, meets, split_ports, wanted};

impl Runner<'_> {
    fn balancer(&self, name: &str) -> Option<CreateService> {
        let application = &self.order.application;
        application.services.iter().flat_map(|it| wanted(application, it)).find(|it| it.name == name)
    }

    /// Creates or changes a balancer.
    pub(super) async fn put_balancer(&self, name: &str) -> Result<(), Error> {
        let Self { client, project, .. } = *self;
        let Some(request) = self.balancer(name) else { return Ok(()) };
        let (mut first, mut holders) = (request.clone(), vec![]);
        for vm in self.vms().await? {
            let yields = |port: &Port| meets(port, &request.spec.ports) && self.gives_up(&vm, port);
            let (lost, kept): (Vec<Port>, Vec<Port>) = vm.attachments.ports.iter().cloned().partition(yields);
            if !lost.is_empty() {
                first.spec.ports.retain(|port| !meets(port, &lost));
                holders.push((vm, kept));
            }
        }
        // VMs keep their ports until the cluster has accepted everything else.
        let known = unless(404, client.service(project, name).await)?;
        let labels = &request.spec.labels;
        if known.is_some_and(|it| labels.iter().all(|(key, value)| it.spec.labels.get(key) == Some(value))) {
            client.update_service(project, name, &first.spec.into()).await?;
        } else {
            client.create_service(project, &first).await?;
        }
        if holders.is_empty() {
            return Ok(());
        }
        let passed = async {
            for (vm, kept) in &holders {
                self.set_ports(vm, kept).await?;
            }
            client.update_service(project, name, &request.spec.clone().into()).await
        };
        let Err(error) = passed.await else { return Ok(()) };
        for (vm, _) in &holders {
            self.set_ports(vm, &vm.attachments.ports).await.ok();
        }
        Err(error.into())
    }

    /// Whether the order takes a port from a VM of the application.
    fn gives_up(&self, vm: &VmView, port: &Port) -> bool {
        let application = &self.order.application;
        let name = vm.spec.labels.get(SERVICE).filter(|_| vm.desired != Desired::Gone);
        name.is_some_and(|name| match application.service(name) {
            Some(service) => !meets(port, &split_ports(service).1),
            None => self.order.options.prune && !application.inactive.contains_key(name),
        })
    }

    async fn set_ports(&self, vm: &VmView, ports: &[Port]) -> Result<VmView, ClientError> {
        let patch = json!({ "attachments": { "ports": ports } });
        self.client.update_vm(self.project, &vm.id.to_string(), &patch, UpdateOptions::default()).await
    }

    /// Takes the ports from a balancer that it will no longer have.
    pub(super) async fn free_ports(&self, name: &str) -> Result<(), Error> {
        let Some(request) = self.balancer(name) else { return Ok(()) };
        let mut ports = self.client.service(self.project, name).await?.spec.ports;
        ports.retain(|port| meets(port, &request.spec.ports));
        let update = UpdateService { ports: Some(ports), ..UpdateService::default() };
        self.client.update_service(self.project, name, &update).await?;
        Ok(())
    }

    /// Removes a balancer. The last replica gets its ports at once, not only after the others are gone.
    pub(super) async fn remove_balancer(&self, name: &str, service: &str) -> Result<(), Error> {
        let service = self.order.application.service(service).filter(|_| self.order.goal != Goal::Remove);
        let vms = self.vms().await?;
        unless(404, self.client.delete_service(self.project, name).await)?;
        let Some(service) = service else { return Ok(()) };
        let Some(vm) = vms.iter().find(|vm| service.vms.contains(&vm.name)) else { return Ok(()) };
        let (_, mut ports) = split_ports(service);
        ports.retain(|port| is_common(port) && !meets(port, &vm.attachments.ports));
        if !ports.is_empty() {
            ports.extend_from_slice(&vm.attachments.ports);
            // Another VM may still have one of them. The change of this VM tries again.
            unless(409, self.set_ports(vm, &ports).await)?;
        }
        Ok(())
    }
}
