//! Keeps the users of a share on one node. Without the mesh, it does the same for the VMs of a compose file
//! and for those that `depends_on` links.

use std::collections::HashSet;

use blixard_api::application_spec::ServiceSpec;
use blixard_api::placement::Constraint;
use blixard_api::rollout::progress::{Step, Task};
use blixard_api::vm::{CreateVm, VmView};
use blixard_api::volume::NamedVolume;
use blixard_api::{VmId, client, endpoint};
use tokio::sync::{Mutex, MutexGuard, OnceCell};

use super::Runner;
use crate::error::{Error, unless};
use crate::plan::links::{group_of, members, node_of_volumes, on_node};
use crate::plan::patch::Template;
use crate::plan::present::Images;
use crate::plan::sharing::{self, Sharers};
use crate::plan::{anonymous, storages};
use crate::survey;

/// Where a new VM has to be.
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

/// VMs of one service that are created at the same time. What they all need is looked up once.
pub(super) struct Neighbours {
    /// These VMs. An earlier attempt may have created some of them.
    new: Vec<VmId>,
    constraint: OnceCell<Option<Constraint>>,
    images: OnceCell<Images>,
    spreads: OnceCell<bool>,
    turn: Mutex<()>,
}

impl Neighbours {
    pub fn of(steps: &[Step]) -> Self {
        let new =
            steps.iter().filter_map(|step| if let Task::Vm(id, _) = step.task { Some(id) } else { None });
        Self {
            new: new.collect(),
            constraint: OnceCell::new(),
            images: OnceCell::new(),
            spreads: OnceCell::new(),
            turn: Mutex::new(()),
        }
    }

    /// Lets one request pass at a time. The scheduler can avoid only the nodes of replicas that exist.
    pub async fn turn(&self, runner: &Runner<'_>) -> Result<Option<MutexGuard<'_, ()>>, Error> {
        let waits = self.new.len() > 1 && *self.spreads.get_or_try_init(|| runner.spreads()).await?;
        Ok(if waits { Some(self.turn.lock().await) } else { None })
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
    pub(super) async fn spreads(&self) -> Result<bool, Error> {
        let name = &self.order.application.name;
        Ok(survey::application(self.client, self.project, name).await?.is_some_and(|it| it.spreads))
    }

    /// The constraint that puts a new VM or a job on the node of those that it must be with, apart from the
    /// `ignored` ones. `None` leaves the choice to the cluster, or to the constraints of the file.
    pub(super) async fn beside_others(
        &self,
        service: &ServiceSpec,
        ignored: &[VmId],
    ) -> Result<Option<Constraint>, Error> {
        Ok(self.beside(service, ignored).await?.constraint())
    }

    pub(super) async fn beside(&self, service: &ServiceSpec, ignored: &[VmId]) -> Result<Beside, Error> {
        if !service.spec.placement.constraints.is_empty() {
            return Ok(Beside::Anywhere);
        }
        if self.spreads().await? {
            self.beside_files(service, ignored).await
        } else {
            self.beside_linked(service, ignored).await
        }
    }

    /// The node that a new VM prefers because of its ports on a loopback address.
    pub(super) async fn home_for(&self, request: &CreateVm) -> Result<Option<String>, Error> {
        if !sharing::has_local_port(&request.attachments) || !self.spreads().await? {
            return Ok(None);
        }
        let (volumes, mut vms) = (survey::volumes(self.client, self.project).await?, self.vms().await?);
        vms.retain(|vm| vm.id != request.id);
        Ok(sharing::home(&self.order.application.name, &volumes, &vms))
    }

    async fn beside_files(&self, service: &ServiceSpec, ignored: &[VmId]) -> Result<Beside, Error> {
        let Some(sharers) = Sharers::of(&self.order.application, service) else {
            return Ok(Beside::Anywhere);
        };
        let mut volumes = survey::volumes(self.client, self.project).await?;
        // A constraint would keep the VM from starting elsewhere when its node is lost.
        if storages::has_all_volumes(service, &volumes, self.default_storage().await?.as_deref()) {
            return Ok(Beside::Anywhere);
        }
        volumes.retain(|volume| volume.storage.is_none());
        if sharing::has_node(service, &volumes) {
            return Ok(Beside::Anywhere);
        }
        let mut vms = self.vms().await?;
        vms.retain(|vm| !ignored.contains(&vm.id));
        let node = match (sharers.node(&volumes, &vms), sharers.most_demanding()) {
            (None, Some(member)) => self.node_for(member).await?,
            (node, _) => node,
        };
        Ok(node.map_or_else(|| Beside::First(sharers.names()), Beside::Node))
    }

    async fn default_storage(&self) -> Result<Option<String>, Error> {
        match self.client.default_storage(Some(self.project)).await {
            Err(error) if error.status() == Some(403) => Ok(None),
            defaults => Ok(defaults?.effective),
        }
    }

    /// The node that a new VM of a service would get. The creation of that VM reports any refusal.
    async fn node_for(&self, service: &ServiceSpec) -> Result<Option<String>, Error> {
        let Some(name) = service.vms.first() else { return Ok(None) };
        let template = Template::of(self.order, service);
        let id = VmId::from_parts(client::now_ms(), client::random()?);
        let request = template.request(id, name, &Images::default());
        Ok(self.client.explain_vm(self.project, &request).await.ok().and_then(|placed| placed.node))
    }

    async fn beside_linked(&self, service: &ServiceSpec, ignored: &[VmId]) -> Result<Beside, Error> {
        let wanted = &self.order.application;
        let Some(group) = group_of(wanted, service) else { return Ok(Beside::Anywhere) };
        let first = || Beside::First(group.iter().map(|service| service.name.clone()).collect());
        // Some tokens may not see nodes. The services of their compose files must still reach each other.
        let nodes = unless(403, self.client.call(endpoint::ListNodes.at([])).await)?
            .map(|page| page.items)
            .unwrap_or_default();
        if nodes.len() == 1 || (nodes.is_empty() && !wanted.together) {
            return Ok(Beside::Anywhere);
        }
        let mut vms = self.vms().await?;
        vms.retain(|vm| !ignored.contains(&vm.id));
        if wanted.together {
            let mut node = self.node_of(&Vec::from_iter(&vms)).await?;
            let has_data = service.fresh_root || !service.attachments.mounts.is_empty();
            let volumes = self.volumes_if(has_data || (vms.is_empty() && !wanted.volumes.is_empty())).await?;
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
        let volumes = self.volumes_if(has_mounts).await?;
        // The cluster places a VM where its volume is, and a constraint could only contradict that.
        if node_of_volumes(&[service], &volumes).is_some() {
            return Ok(Beside::Anywhere);
        }
        let node = match node_of_volumes(&group, &volumes) {
            None => self.node_of(&members(&group, &vms)).await?,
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

    /// The volumes that can decide the node of a VM.
    async fn volumes_if(&self, are_needed: bool) -> Result<Vec<NamedVolume>, Error> {
        let mut all = if are_needed { survey::volumes(self.client, self.project).await? } else { vec![] };
        all.retain(|volume| volume.storage.is_none());
        Ok(all)
    }
}
