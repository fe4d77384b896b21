//! Keeps the VMs of a compose file, and those that `depends_on` links, on one node, because networks do not
//! connect hosts.

use std::collections::HashSet;

use blixard_api::VmId;
use blixard_api::application_spec::ServiceSpec;
use blixard_api::placement::Constraint;
use blixard_api::rollout::progress::{Step, Task};
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use tokio::sync::OnceCell;

use super::Runner;
use crate::error::{Error, unless};
use crate::plan::anonymous;
use crate::plan::links::{group_of, members, node_of_volumes, on_node};
use crate::plan::present::Images;
use crate::survey;

/// VMs of one service that are created at the same time. What they all need is looked up once.
pub(super) struct Neighbours {
    /// These VMs. An earlier attempt may have created some of them.
    new: Vec<VmId>,
    constraint: OnceCell<Option<Constraint>>,
    images: OnceCell<Images>,
}

impl Neighbours {
    pub fn of(steps: &[Step]) -> Self {
        let new =
            steps.iter().filter_map(|step| if let Task::Vm(id, _) = step.task { Some(id) } else { None });
        Self { new: new.collect(), constraint: OnceCell::new(), images: OnceCell::new() }
    }

    pub async fn images(&self, runner: &Runner<'_>) -> Result<&Images, Error> {
        Ok(self.images.get_or_try_init(|| survey::images(runner.client, runner.project)).await?)
    }

    pub async fn constraint(
        &self,
        runner: &Runner<'_>,
        service: &ServiceSpec,
    ) -> Result<Option<Constraint>, Error> {
        self.constraint.get_or_try_init(|| runner.beside_others(service, &self.new)).await.cloned()
    }
}

impl Runner<'_> {
    /// The constraint that puts a new VM or a job on the node of those that it must reach, apart from the
    /// `ignored` ones. `None` leaves the choice to the cluster, or to the constraints of the file.
    pub(super) async fn beside_others(
        &self,
        service: &ServiceSpec,
        ignored: &[VmId],
    ) -> Result<Option<Constraint>, Error> {
        let wanted = &self.order.application;
        let group = group_of(wanted, service).filter(|_| service.spec.placement.constraints.is_empty());
        let Some(group) = group else { return Ok(None) };
        // Some tokens may not see nodes. The services of their compose files must still reach each other.
        let nodes = unless(403, self.client.list_nodes().await)?.map(|page| page.items).unwrap_or_default();
        if nodes.len() == 1 || (nodes.is_empty() && !wanted.together) {
            return Ok(None);
        }
        let mut vms = self.vms().await?;
        vms.retain(|vm| !ignored.contains(&vm.id));
        if wanted.together {
            let mut node = self.node_of(&Vec::from_iter(&vms)).await?;
            if vms.is_empty() {
                let mut own: HashSet<String> = wanted.volumes.iter().map(|own| own.name.clone()).collect();
                own.extend(wanted.vms().filter(|_| service.fresh_root).map(|vm| anonymous::volume_of(vm)));
                let volumes = self.volumes_if(!own.is_empty()).await?.into_iter();
                let mut shares = group.iter().flat_map(|service| &service.attachments.shares);
                node = volumes.filter(|volume| own.contains(&volume.name)).find_map(|volume| volume.node);
                node = node.or_else(|| shares.find_map(|share| share.node.clone()));
            }
            return Ok(node.as_deref().map(on_node));
        }
        let has_mounts = group.iter().any(|service| !service.attachments.mounts.is_empty());
        let volumes = self.volumes_if(has_mounts).await?;
        // The cluster places a VM where its volume is, and a constraint could only contradict that.
        if node_of_volumes(&[service], &volumes).is_some() {
            return Ok(None);
        }
        let node = match node_of_volumes(&group, &volumes) {
            None => self.node_of(&members(&group, &vms)).await?,
            node => node,
        };
        let takes_vms =
            |name: &&str| nodes.iter().any(|node| node.name == *name && !node.cordoned && !node.draining);
        Ok(node.as_deref().filter(takes_vms).map(on_node))
    }

    /// The node of the first VM that has one. Waits for a placement if none has.
    async fn node_of(&self, vms: &[&VmView]) -> Result<Option<String>, Error> {
        let node = vms.iter().find_map(|view| view.node.clone());
        let (None, Some(first)) = (&node, vms.first()) else { return Ok(node) };
        let placed = ["preparing", "starting", "running", "paused", "stopped", "failed"];
        Ok(self.vm(&first.id.to_string()).wait(&placed, self.timeout()).await?.node)
    }

    async fn volumes_if(&self, are_needed: bool) -> Result<Vec<NamedVolume>, Error> {
        Ok(if are_needed { survey::volumes(self.client, self.project).await? } else { vec![] })
    }
}
