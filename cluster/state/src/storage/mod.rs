//! Storages: Ceph pools that several nodes reach, and the volumes on them, which are called *stored*.
//!
//! * `command`, `refusal`, `apply`: storages themselves, and the default storage
//! * `access`: which nodes can use a storage
//! * `claims`: when a stored volume may change its node, and how it does
//! * `follow`: how a VM takes its volumes with it
//! * `idle`: what the leader does with volumes that no VM uses, and the removal of a node
//! * `vm`: what storages change in the record of a VM, and the volume that is its own disk
//! * `create`: storage and node of a new volume, and what becomes of a replaced one
//! * `storage_move`: moves between storages
//! * `plan`: what agents get

mod access;
mod apply;
mod claims;
mod command;
mod create;
mod follow;
mod idle;
pub(crate) mod invariants;
pub(crate) mod plan;
mod refusal;
pub(crate) mod storage_move;
#[cfg(test)]
pub(crate) mod tests;
mod vm;

use std::sync::Arc;

pub use blixard_agent_api::storage::{Pool, Space};
use blixard_api::ProjectStr;
pub use blixard_api::storage::disk_name as own_volume_name;
use blixard_api::storage::{LOCAL, named};
use serde::{Deserialize, Serialize};

pub use self::access::Access;
pub use self::command::{NewStorageMove, StorageCommand};
pub use self::refusal::{RefusalKind, StorageRefusal};
pub use self::vm::Stored;
use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{State, VolumeRecord};

owns!(StorageRecord);

/// A storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageRecord {
    /// Name.
    pub name: String,
    /// Its pool, which never changes.
    pub pool: Pool,
    /// When it was added, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// The revision at which it was added.
    pub revision: u64,
    /// Its space, to about one percent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space: Option<Space>,
}

impl Record for StorageRecord {
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

impl VolumeRecord {
    /// The name of its storage, or `local`.
    pub fn storage_name(&self) -> &str {
        self.storage.as_deref().unwrap_or(LOCAL)
    }

    /// The room that it takes on its node, in MiB.
    pub fn local_mib(&self) -> u64 {
        if self.storage.is_some() { 0 } else { self.size_mib }
    }

    /// What it counts for the quota, in MiB. A project with a full quota can move its volumes.
    pub(crate) fn quota_mib(&self) -> u64 {
        if self.is_move { 0 } else { self.size_mib }
    }
}

impl State {
    /// Storages in order of name.
    pub fn storages(&self) -> impl Iterator<Item = &Arc<StorageRecord>> {
        self.storages.values()
    }

    /// A storage.
    pub fn storage(&self, name: &str) -> Option<&Arc<StorageRecord>> {
        self.storages.get(name)
    }

    /// The volumes on a storage in all projects, also deleted and hidden ones.
    pub fn volumes_in<'a>(&'a self, storage: &'a str) -> impl Iterator<Item = &'a Arc<VolumeRecord>> {
        self.volumes.values().filter(move |volume| volume.storage.as_deref() == Some(storage))
    }

    /// The default storage that is set for a project, or with `None` for the cluster. It may be `local`.
    pub fn stated_storage(&self, project: Option<&ProjectStr>) -> Option<&str> {
        match project {
            Some(project) => self.projects.get(project)?.storage.as_deref(),
            None => self.cluster.one()?.storage.as_deref(),
        }
    }

    /// The storage of a project's new volumes and VMs. `None` stands for the hosts' own disks.
    pub fn default_storage(&self, project: &ProjectStr) -> Option<&str> {
        named(self.stated_storage(Some(project)).or_else(|| self.stated_storage(None)))
    }

    /// Checks that a storage exists. `None` stands for the hosts' own disks.
    pub(crate) fn check_storage(&self, storage: Option<&str>) -> Result<(), StorageRefusal> {
        let unknown = storage.filter(|name| !self.storages.contains_key(*name));
        unknown.map_or(Ok(()), |name| Err(StorageRefusal::Unknown(name.to_owned())))
    }
}
