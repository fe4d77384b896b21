//! The steps for balancers. A port has one owner, so they also pass ports between balancers and VMs.

use blixard_api::application_spec::{SERVICE, ServiceSpec};
use blixard_api::attachments::Port;
use blixard_api::endpoint;
use blixard_api::port_scope::PortScope;
use blixard_api::rollout::Goal;
use blixard_api::service::{CreateService, UpdateService};
use blixard_api::vm::{Desired, VmView};

use super::Runner;
use super::lists::Lists;
use crate::error::{Error, unless};
use crate::plan::balancers::{is_common, meets, split_ports, wanted};

impl Runner<'_> {
    pub(super) fn balancer(&self, name: &str) -> Option<CreateService> {
        let application = &self.order.application;
        application.services.iter().flat_map(|it| wanted(application, it)).find(|it| it.name == name)
    }

    /// Creates or changes a balancer.
    pub(super) async fn put_balancer(&self, name: &str, lists: &Lists<'_>) -> Result<(), Error> {
        let Self { client, project, .. } = *self;
        let Some(mut request) = self.balancer(name) else { return Ok(()) };
        for vm in lists.vms().await? {
            let kept = self.ports_beside(vm, &request.spec.ports);
            request.vm_ports.extend(kept.map(|kept| (vm.id.to_string(), kept)));
        }
        let known = unless(404, client.call(endpoint::GetService.at((project, name))).await)?;
        let labels = &request.spec.labels;
        if known.is_some_and(|it| labels.iter().all(|(key, value)| it.spec.labels.get(key) == Some(value))) {
            let update = UpdateService { vm_ports: request.vm_ports, ..request.spec.into() };
            client.call(endpoint::UpdateService.at((project, name)).json(&update)).await?;
        } else {
            client.call(endpoint::CreateService.at([project]).json(&request)).await?;
        }
        Ok(())
    }

    /// The ports that a VM keeps when a balancer gets these. `None` if it loses none.
    pub(super) fn ports_beside(&self, vm: &VmView, taken: &[Port]) -> Option<Vec<Port>> {
        let mut kept = vm.attachments.ports.clone();
        kept.retain(|port| !(meets(port, taken) && self.gives_up(vm, port)));
        (kept != vm.attachments.ports).then_some(kept)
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

    /// Takes the ports from a balancer that it will no longer have.
    pub(super) async fn free_ports(&self, name: &str) -> Result<(), Error> {
        let Some(request) = self.balancer(name) else { return Ok(()) };
        let mut ports = self.client.call(endpoint::GetService.at((self.project, name))).await?.spec.ports;
        ports.retain(|port| meets(port, &request.spec.ports));
        let update = UpdateService { ports: Some(ports), ..UpdateService::default() };
        self.client.call(endpoint::UpdateService.at((self.project, name)).json(&update)).await?;
        Ok(())
    }

    /// Removes a balancer. The last replica gets its ports at once, not only after the others are gone.
    pub(super) async fn remove_balancer(
        &self,
        name: &str,
        service: &str,
        lists: &Lists<'_>,
    ) -> Result<(), Error> {
        let service = self.order.application.service(service).filter(|_| self.order.goal != Goal::Remove);
        if let Some(service) = service {
            self.return_ports(name, service, lists).await?;
        }
        unless(404, self.client.call(endpoint::DeleteService.at((self.project, name)).unread()).await)?;
        Ok(())
    }

    async fn return_ports(&self, name: &str, service: &ServiceSpec, lists: &Lists<'_>) -> Result<(), Error> {
        let Self { client, project, .. } = *self;
        let Some(balancer) = unless(404, client.call(endpoint::GetService.at((project, name))).await)? else {
            return Ok(());
        };
        let vms = lists.vms().await?;
        let Some(vm) = vms.iter().find(|vm| service.vms.contains(&vm.name)) else { return Ok(()) };
        let (_, mut ports) = split_ports(service);
        ports.retain(|port| is_common(port) && meets(port, &balancer.spec.ports));
        if ports.is_empty() {
            return Ok(());
        }
        // They keep their scope, also on a loopback address.
        ports.iter_mut().for_each(|port| port.scope = Some(PortScope::Cluster));
        ports.extend_from_slice(&vm.attachments.ports);
        let vm_ports = [(vm.id.to_string(), ports)].into();
        let update = UpdateService { ports: Some(vec![]), vm_ports, ..UpdateService::default() };
        // Another VM may have a part of a range. The change of this VM tries again.
        unless(409, client.call(endpoint::UpdateService.at((project, name)).json(&update)).await)?;
        Ok(())
    }
}
