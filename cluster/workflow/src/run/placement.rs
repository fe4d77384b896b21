//! Keeps the users of a share on one node. Without the mesh, it does the same for the VMs of a compose file
//! and for those that `depends_on` links.

use std::collections::HashSet;

use blixard_api::application_spec::ServiceSpec;
use blixard_api::placement::Constraint;
use blixard_api::vm::{CreateVm, VmView};
use blixard_api::volume::NamedVolume;
use blixard_api::{VmId, client};

use super::Runner;
use super::lists::Lists;
use crate::error::Error;
use crate::plan::links::{group_of, members, node_of_volumes, on_node};
use crate::plan::patch::Template;
use crate::plan::present::Images;
use crate::plan::sharing::{self, Sharers};
use crate::plan::{anonymous, storages};

/// Where a new VM has to be.
#[derive(Clone)]
pub(super) enum Beside {
    /// The cluster or the constraints of the file decide.
    Anywhere,
    Node(String),
    /// The first VM of these services decides, and there is none yet.
    First(Vec<String>),
}

impl Beside {
    pub fn constraint(&self) -> Option<Constraint> {
        if let Self::Node(node) = self { Some(on_node(node)) } else { None }
    }
}

impl Runner<'_> {
    /// Where a new VM or a job has to be because of other VMs, apart from the `ignored` ones.
    pub(super) async fn beside(
        &self,
        service: &ServiceSpec,
        ignored: &[VmId],
        lists: &Lists<'_>,
    ) -> Result<Beside, Error> {
        if !service.spec.placement.constraints.is_empty() {
            return Ok(Beside::Anywhere);
        }
        if lists.spreads().await? {
            self.beside_files(service, ignored, lists).await
        } else {
            self.beside_linked(service, ignored, lists).await
        }
    }

    /// The node that a new VM prefers because of its ports on a loopback address.
    pub(super) async fn home_for(
        &self,
        request: &CreateVm,
        lists: &Lists<'_>,
    ) -> Result<Option<String>, Error> {
        if !sharing::has_local_port(&request.attachments) || !lists.spreads().await? {
            return Ok(None);
        }
        let others = without(lists.vms().await?, &[request.id]);
        Ok(sharing::home(&self.order.application.name, lists.volumes().await?, &others))
    }

    async fn beside_files(
        &self,
        service: &ServiceSpec,
        ignored: &[VmId],
        lists: &Lists<'_>,
    ) -> Result<Beside, Error> {
        let Some(sharers) = Sharers::of(&self.order.application, service) else {
            return Ok(Beside::Anywhere);
        };
        // A constraint would keep the VM from starting elsewhere when its node is lost.
        if storages::has_all_volumes(service, lists.volumes().await?, lists.default_storage().await?) {
            return Ok(Beside::Anywhere);
        }
        let volumes = volumes_if(true, lists).await?;
        if sharing::has_node(service, &volumes) {
            return Ok(Beside::Anywhere);
        }
        let vms = without(lists.vms().await?, ignored);
        let node = match (sharers.node(&volumes, &vms), sharers.most_demanding()) {
            (None, Some(member)) => self.node_for(member).await?,
            (node, _) => node,
        };
        Ok(node.map_or_else(|| Beside::First(sharers.names()), Beside::Node))
    }

    /// The node that a new VM of a service would get. The creation of that VM reports any refusal.
    async fn node_for(&self, service: &ServiceSpec) -> Result<Option<String>, Error> {
        let Some(name) = service.vms.first() else { return Ok(None) };
        let template = Template::of(self.order, service);
        let id = VmId::from_parts(client::now_ms(), client::random()?);
        let request = template.request(id, name, &Images::default());
        Ok(self.client.explain_vm(self.project, &request).await.ok().and_then(|placed| placed.node))
    }

    async fn beside_linked(
        &self,
        service: &ServiceSpec,
        ignored: &[VmId],
        lists: &Lists<'_>,
    ) -> Result<Beside, Error> {
        let wanted = &self.order.application;
        let Some(group) = group_of(wanted, service) else { return Ok(Beside::Anywhere) };
        let first = || Beside::First(group.iter().map(|service| service.name.clone()).collect());
        // Some tokens may not see nodes. The services of their compose files must still reach each other.
        let nodes = lists.nodes().await?;
        if nodes.len() == 1 || (nodes.is_empty() && !wanted.together) {
            return Ok(Beside::Anywhere);
        }
        let vms = without(lists.vms().await?, ignored);
        if wanted.together {
            let mut node = self.node_of(&vms).await?;
            let has_data = service.fresh_root || !service.attachments.mounts.is_empty();
            let volumes =
                volumes_if(has_data || (vms.is_empty() && !wanted.volumes.is_empty()), lists).await?;
            if vms.is_empty() {
                let mut own: HashSet<String> = wanted.volumes.iter().map(|own| own.name.clone()).collect();
                own.extend(wanted.vms().filter(|_| service.fresh_root).map(|vm| anonymous::volume_of(vm)));
                let mut shares = group.iter().flat_map(|service| &service.attachments.shares);
                node = volumes.iter().filter(|it| own.contains(&it.name)).find_map(|it| it.node.clone());
                node = node.or_else(|| shares.find_map(|share| share.node.clone()));
            }
            // A user may have moved a part of the application, and data cannot follow a constraint.
            if node.as_ref().is_some_and(|node| sharing::has_data_off(node, service, &volumes)) {
                return Ok(Beside::Anywhere);
            }
            return Ok(node.map_or_else(first, Beside::Node));
        }
        let has_mounts = group.iter().any(|service| !service.attachments.mounts.is_empty());
        let volumes = volumes_if(has_mounts, lists).await?;
        // The cluster places a VM where its volume is, and a constraint could only contradict that.
        if node_of_volumes(&[service], &volumes).is_some() {
            return Ok(Beside::Anywhere);
        }
        let node = match node_of_volumes(&group, &volumes) {
            None => self.node_of(&members(&group, vms.iter().copied())).await?,
            node => node,
        };
        let Some(name) = node else { return Ok(first()) };
        let takes_vms = nodes.iter().any(|node| node.name == name && !node.cordoned && !node.draining);
        Ok(if takes_vms { Beside::Node(name) } else { Beside::Anywhere })
    }

    /// The node of the first VM that has one. Waits for a placement if none has.
    async fn node_of(&self, vms: &[&VmView]) -> Result<Option<String>, Error> {
        let node = vms.iter().find_map(|view| view.node.clone());
        let (None, Some(first)) = (&node, vms.first()) else { return Ok(node) };
        let placed = ["preparing", "starting", "running", "paused", "stopped", "failed"];
        Ok(self.vm(&first.id.to_string()).wait(&placed, self.timeout()).await?.node)
    }
}

fn without<'a>(vms: &'a [VmView], ignored: &[VmId]) -> Vec<&'a VmView> {
    vms.iter().filter(|vm| !ignored.contains(&vm.id)).collect()
}

/// The volumes that can decide the node of a VM.
async fn volumes_if(are_needed: bool, lists: &Lists<'_>) -> Result<Vec<NamedVolume>, Error> {
    let all = if are_needed { lists.volumes().await? } else { &[] };
    Ok(all.iter().filter(|volume| volume.storage.is_none()).cloned().collect())
}
