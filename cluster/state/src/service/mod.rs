//! Services: their records, the commands that change them, and why those are refused.

mod apply;
mod backends;
pub(crate) mod index;
mod replicas;
mod withdrawal;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use blixard_api::attachments::Port;
use blixard_api::service::{ServiceConfig, UpdateService};
use blixard_api::{ProjectName, ProjectStr, VmId};
use serde::{Deserialize, Serialize};

pub use self::withdrawal::Withdrawal;
use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{NicRecord, Refusal, Resource, State, list_version};

owns!(ServiceRecord);

/// A service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// Identity. It owns ports like that of a VM, so no VM has the same one.
    pub id: VmId,
    /// Its project.
    pub project: ProjectName,
    /// Name, unique in the project.
    pub name: String,
    /// Its settings, with the ports that the cluster has chosen.
    pub spec: Arc<ServiceConfig>,
    /// Its network and addresses.
    pub nic: NicRecord,
    /// The revision at which its backends last changed. So hosts and watchers need to follow only this
    /// record.
    pub touched: u64,
}

impl Record for ServiceRecord {
    type Key = (ProjectName, String);

    fn key(&self) -> (ProjectName, String) {
        (self.project.clone(), self.name.clone())
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        vec![Item::Service(Arc::clone(self))]
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.service_index.add(self);
        state.ports.add_owner(self.id, &self.project, &self.spec.ports);
        state.reserve_address(&self.nic);
    }
}

/// Changes a service. The proposer has checked the form of its settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceCommand {
    /// The project.
    pub project: ProjectName,
    /// Name of the service.
    pub name: String,
    /// What happens to it.
    pub change: ServiceChange,
    /// The VMs that give ports to it or take some from it, unless it is removed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vms: BTreeMap<VmId, VmPorts>,
}

/// The ports that a VM has after a change of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmPorts {
    /// The generation that the VM must have.
    pub generation: u64,
    /// All its ports, checked by the proposer.
    pub ports: Vec<Port>,
}

/// What happens to a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceChange {
    /// It is created. Legal if its name and ports are free, and its network has a free address.
    Create(ServiceConfig),
    /// It gets other settings.
    Update(UpdateService),
    /// It is removed.
    Delete,
}

impl ServiceChange {
    /// The command that makes this change.
    pub fn of(self, project: &ProjectStr, name: &str) -> crate::Command {
        self.with_vms(project, name, BTreeMap::new())
    }

    /// The command that makes this change, and changes the ports of VMs with it.
    pub fn with_vms(self, project: &ProjectStr, name: &str, vms: BTreeMap<VmId, VmPorts>) -> crate::Command {
        let (project, name) = (project.to_owned(), name.to_owned());
        crate::Command::Service(Box::new(ServiceCommand { project, name, change: self, vms }))
    }
}

impl ServiceCommand {
    /// Name of the change, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self.change {
            ServiceChange::Create(_) => "create_service",
            ServiceChange::Update(_) => "update_service",
            ServiceChange::Delete => "delete_service",
        }
    }
}

/// Why a command is refused because of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ServiceRefusal {
    /// The project has no such service.
    #[error("there is no service {0:?}")]
    Unknown(String),
    /// A service of the project has the name.
    #[error("there is a service {0:?} already")]
    NameTaken(String),
    /// A VM of the project has the name.
    #[error("a VM has the name {0:?}, and a name cannot lead to both a VM and a service")]
    NameOfVm(String),
    /// Project or cluster have as many services as possible.
    #[error("the limit of {0} services is reached")]
    TooMany(usize),
    /// The services of the project select too many VMs.
    #[error("the services of a project can have {0} backends together")]
    TooManyBackends(usize),
}

impl From<ServiceRefusal> for Refusal {
    fn from(refusal: ServiceRefusal) -> Self {
        Self::Service(refusal)
    }
}

impl State {
    /// All services in order of project and name.
    pub fn services(&self) -> impl Iterator<Item = &Arc<ServiceRecord>> {
        self.services.values()
    }

    /// A service.
    pub fn service(&self, project: &ProjectStr, name: &str) -> Option<&Arc<ServiceRecord>> {
        self.services.get(&(project.to_owned(), name.to_owned()))
    }

    /// The services of a project in order of name, beginning after `after`.
    pub fn services_of_project<'a>(
        &'a self,
        project: &'a ProjectStr,
        after: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<ServiceRecord>> + use<'a> {
        let begin = Bound::Excluded((project.to_owned(), after.unwrap_or_default().to_owned()));
        let rest = self.services.range((begin, Bound::Unbounded)).map(|(_, service)| service);
        rest.take_while(move |service| service.project == project)
    }

    /// The version of the services of a project.
    pub(crate) fn services_version(&self, project: &ProjectStr) -> u64 {
        list_version::hash(self.services_of_project(project, None).map(|service| {
            (&service.name, self.configured_at(&Resource::Service(project.to_owned(), service.name.clone())))
        }))
    }
}

#[cfg(test)]
mod tests;
