//! Versions of resources, on which clients can make a change depend.
//!
//! The version of a VM, a volume or a secret is its generation. For other resources it is the revision of the
//! last command that configured them. A resource without a record of that has the version 1. What nodes
//! report about a resource does not change its version.
//! `list_version.rs` computes the versions of lists.

use std::fmt;
use std::sync::Arc;

use blixard_api::image::COMMON;
use blixard_api::{ProjectName, ProjectStr, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::list_version::{hash, id_key};
use crate::table::{KeyPart, Record, owns};
use crate::{NodeId, Refusal, State};

owns!(VersionRecord);

/// Something that users read and change as a whole.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    /// The settings and the authorities of the cluster.
    Cluster,
    /// A node with its policy.
    Node(NodeId),
    /// A VM.
    Vm(VmId),
    /// A named volume.
    Volume(VolumeId),
    /// A network by its full name.
    Network(String),
    /// A job by project and name.
    Job(ProjectName, String),
    /// A secret by project and name.
    Secret(ProjectName, String),
    /// An application by project and name.
    Application(ProjectName, String),
    /// The quota of a project. It exists if it has a limit.
    Quota(ProjectName),
    /// A policy by project and name. The project is empty for the cluster.
    Policy(ProjectName, String),
    /// An image by its [`crate::image_key`].
    Image(String),
    /// A kernel by name.
    Kernel(String),
    /// An API token by name.
    ApiToken(String),
    /// A join token by a prefix of its digest. It never changes.
    JoinToken(String),
    /// The list of the VMs of a project. A list always exists.
    Vms(ProjectName),
    /// The list of the named volumes of a project.
    Volumes(ProjectName),
    /// The list of the networks of a project.
    Networks(ProjectName),
    /// The list of the jobs of a project.
    Jobs(ProjectName),
    /// The list of the common images.
    Images,
    /// The list of the join tokens.
    JoinTokens,
    /// An address pool by name.
    AddressPool(String),
    /// The list of the addresses of a project.
    Addresses(ProjectName),
    /// The rollout of an application by project and name. Its version is its fence.
    Rollout(ProjectName, String),
    /// The list of the images that a project can use.
    ProjectImages(ProjectName),
    /// A service by project and name.
    Service(ProjectName, String),
    /// The list of the services of a project.
    Services(ProjectName),
    /// A target for backups by name.
    BackupTarget(String),
    /// A schedule by project and name.
    Schedule(ProjectName, String),
    /// The list of the backups of a project.
    Backups(ProjectName),
    /// The list of the restores of a project.
    BackupRestores(ProjectName),
    /// The list of the schedules of a project.
    Schedules(ProjectName),
    /// A storage by name.
    Storage(String),
    /// A notifier by name.
    Notifier(String),
}

impl Resource {
    /// The list of the images that a project can use, or of the common ones.
    pub fn images(project: &ProjectStr) -> Self {
        if project == COMMON { Self::Images } else { Self::ProjectImages(project.to_owned()) }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("cluster"),
            Self::AddressPool(name) => write!(f, "address-pool/{name}"),
            Self::Addresses(project) => write!(f, "addresses/{project}"),
            Self::Node(id) => write!(f, "node/{id}"),
            Self::Vm(id) => write!(f, "vm/{id}"),
            Self::Volume(id) => write!(f, "volume/{id}"),
            Self::Network(name) => write!(f, "network/{name}"),
            Self::Job(project, name) => write!(f, "job/{project}/{name}"),
            Self::Secret(project, name) => write!(f, "secret/{project}/{name}"),
            Self::Application(project, name) => write!(f, "application/{project}/{name}"),
            Self::Quota(project) => write!(f, "quota/{project}"),
            Self::Policy(project, name) => write!(f, "policy/{project}/{name}"),
            Self::Image(name) => write!(f, "image/{name}"),
            Self::Kernel(name) => write!(f, "kernel/{name}"),
            Self::ApiToken(name) => write!(f, "api-token/{name}"),
            Self::JoinToken(sha256) => write!(f, "join-token/{sha256}"),
            Self::Vms(project) => write!(f, "vms/{project}"),
            Self::Volumes(project) => write!(f, "volumes/{project}"),
            Self::Networks(project) => write!(f, "networks/{project}"),
            Self::Jobs(project) => write!(f, "jobs/{project}"),
            Self::Service(project, name) => write!(f, "service/{project}/{name}"),
            Self::Services(project) => write!(f, "services/{project}"),
            Self::BackupTarget(name) => write!(f, "backup-target/{name}"),
            Self::Schedule(project, name) => write!(f, "schedule/{project}/{name}"),
            Self::Backups(project) => write!(f, "backups/{project}"),
            Self::BackupRestores(project) => write!(f, "backup-restores/{project}"),
            Self::Schedules(project) => write!(f, "schedules/{project}"),
            Self::Storage(name) => write!(f, "storage/{name}"),
            Self::Notifier(name) => write!(f, "notifier/{name}"),
            Self::Images => f.write_str("images"),
            Self::ProjectImages(project) => write!(f, "images/{project}"),
            Self::JoinTokens => f.write_str("join-tokens"),
            Self::Rollout(project, name) => write!(f, "rollout/{project}/{name}"),
        }
    }
}

impl KeyPart for Resource {}

/// What a client expects of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// It exists.
    Exists,
    /// It has this version. 0 means that it does not exist.
    Version(u64),
}

/// When a resource was last configured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRecord {
    /// The resource.
    pub resource: Resource,
    /// Revision of the command.
    pub revision: u64,
}

impl Record for VersionRecord {
    type Key = Resource;

    fn key(&self) -> Resource {
        self.resource.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

impl State {
    /// The version of a resource, or 0 if it does not exist.
    pub fn version(&self, resource: &Resource) -> u64 {
        let exists = match resource {
            Resource::Vm(id) => return self.vm(*id).map_or(0, |vm| vm.generation),
            Resource::Volume(id) => return self.volume_version(*id),
            Resource::Secret(project, name) => {
                return self.secret(project, name).map_or(0, |secret| secret.generation);
            }
            Resource::Rollout(project, name) => {
                return self.rollout(project, name).map_or(0, |record| record.fence);
            }
            Resource::Vms(project) => return self.vms_version(project),
            Resource::Volumes(project) => return self.volumes_version(project),
            Resource::Networks(project) => return self.networks_version(project),
            Resource::Jobs(project) => return self.jobs_version(project),
            Resource::Services(project) => return self.services_version(project),
            Resource::Images => return self.images_version(COMMON),
            Resource::ProjectImages(project) => return self.images_version(project),
            Resource::JoinTokens => return self.join_tokens_version(),
            Resource::Addresses(project) => return self.addresses_version(project),
            Resource::Backups(project) => {
                return hash(self.backups_of(project, None).map(|it| (id_key(it.id.untyped()), 1)));
            }
            Resource::BackupRestores(project) => {
                return hash(self.backup_restores_of(project).map(|it| (id_key(it.request.id), 1)));
            }
            Resource::Schedules(project) => {
                let version =
                    |name: &str| self.configured_at(&Resource::Schedule(project.clone(), name.into()));
                return hash(self.schedules_of(project, None).map(|it| (&it.name, version(&it.name))));
            }
            Resource::Storage(name) => self.storages.contains_key(name),
            Resource::Notifier(name) => self.notifiers.contains_key(name),
            Resource::BackupTarget(name) => self.backup_targets.contains_key(name),
            Resource::Schedule(project, name) => self.schedule(project, name).is_some(),
            Resource::AddressPool(name) => self.address_pools.contains_key(name),
            Resource::Cluster => self.cluster.one().is_some(),
            Resource::Node(id) => self.nodes.contains_key(id),
            Resource::Network(name) => self.networks.contains_key(name),
            Resource::Job(project, name) => self.job_named(project, name).is_some(),
            Resource::Service(project, name) => self.service(project, name).is_some(),
            Resource::Application(project, name) => self.applied(project, name).next().is_some(),
            Resource::Quota(project) => self.projects.get(project).is_some_and(|record| record.has_limits()),
            Resource::Policy(project, name) => {
                self.policies().get(project).is_some_and(|record| record.policies.contains_key(name))
            }
            Resource::Image(name) => self.images.contains_key(name),
            Resource::Kernel(name) => self.kernels.contains_key(name),
            Resource::ApiToken(name) => self.api_tokens.contains_key(name),
            Resource::JoinToken(prefix) => {
                self.join_tokens.keys().any(|key| key.starts_with(prefix.as_str()))
            }
        };
        if exists { self.configured_at(resource) } else { 0 }
    }

    /// The version of a resource that exists and has no generation.
    pub(crate) fn configured_at(&self, resource: &Resource) -> u64 {
        self.versions.get(resource).map_or(1, |record| record.revision)
    }

    /// Checks whether a resource is as a client expects it.
    ///
    /// # Errors
    /// [`Refusal::Version`].
    pub fn check_version(&self, resource: &Resource, expected: Expected) -> Result<(), Refusal> {
        let now = self.version(resource);
        let holds = match expected {
            Expected::Exists => now > 0,
            Expected::Version(version) => now == version,
        };
        if holds { Ok(()) } else { Err(Refusal::Version { now }) }
    }

    /// Records that the command of this revision has configured or removed a resource.
    pub(crate) fn note_version(&mut self, resource: Resource) {
        if self.version(&resource) == 0 {
            self.forget_version(resource);
        } else {
            self.versions.put(VersionRecord { resource, revision: self.revision });
        }
    }

    /// Removes the version of a resource that is gone. Kernels, jobs and applications are also removed by
    /// commands about something else, so the code that removes them calls this.
    pub(crate) fn forget_version(&mut self, resource: Resource) {
        self.versions.remove(&resource);
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::project::Quota;

    use blixard_api::application::KeepRevision;

    use super::*;
    use crate::testing::{Cluster, blob, create, image, kernel, network};
    use crate::{Command, KernelRecord, NetworkCommand, RecordKey};

    fn versions(state: &State) -> Vec<String> {
        let keys = state.keys().into_iter().filter(|key| matches!(key, RecordKey::Version(_)));
        keys.map(|key| key.to_string()).collect()
    }

    #[test]
    fn of_two_changes_that_expect_the_same_version_only_the_first_is_applied() {
        let mut cluster = Cluster::new(16);
        let resource = Resource::Quota("shop".into());
        let set = |vms, expected| {
            let quota = Quota { vms: Some(vms), ..Quota::default() };
            let command = Box::new(Command::SetQuota { project: "shop".into(), quota });
            Command::If { resource: resource.clone(), expected, command }
        };
        assert_eq!(cluster.run(set(1, Expected::Exists)), Err(Refusal::Version { now: 0 }));
        cluster.run(set(2, Expected::Version(0))).unwrap();
        let now = cluster.state.revision();
        assert_eq!(cluster.run(set(3, Expected::Version(0))), Err(Refusal::Version { now }));
        cluster.run(set(4, Expected::Version(now))).unwrap();
        assert!(cluster.run(set(5, Expected::Version(now))).is_err());
        assert_eq!(cluster.state.quota("shop".into()).vms, Some(4));
    }

    #[test]
    fn a_new_vm_changes_the_version_of_neither_its_node_nor_its_network() {
        let mut cluster = Cluster::new(16);
        cluster.run(create(1, "a")).unwrap();
        for resource in [Resource::Node(NodeId(1)), Resource::Network("default".into())] {
            assert_eq!(cluster.state.version(&resource), 1, "{resource}");
        }
    }

    #[test]
    fn a_network_gets_a_new_version_when_one_that_it_allows_is_removed() {
        let mut cluster = Cluster::new(16);
        let (name, from) = ("a/default".to_owned(), "b/default".to_owned());
        let resource = Resource::Network(name.clone());
        let allow = Command::Network(NetworkCommand::Allow { name, from: from.clone(), allowed: true });
        let delete = Command::Network(NetworkCommand::Delete { name: from });
        for command in [network("a"), network("b"), allow, delete] {
            cluster.run(command).unwrap();
        }
        assert_eq!(cluster.state.version(&resource), cluster.state.revision());
    }

    #[test]
    fn no_version_is_left_of_what_is_removed_together_with_something_else() {
        let mut cluster = Cluster::new(16);
        let own = KernelRecord { kernel: blob(8), image: Some(image("img").blob.digest), ..kernel("img") };
        cluster.run(Command::PutKernel(Box::new(own))).unwrap();
        cluster.run(Command::DeleteImage { name: "img".into() }).unwrap();
        // The second application takes the room of the first.
        for application in ["a", "b"] {
            let revision = Some(KeepRevision { complete: true, content: "x".repeat(600 << 10) });
            let (project, application) = ("shop".to_owned(), application.to_owned());
            cluster.run(Command::KeepRevision { project: project.into(), application, revision }).unwrap();
        }
        assert_eq!(versions(&cluster.state), ["version/application/shop/b", "version/kernel/default"]);
    }
}
