//! Storages: Ceph pools for volumes that do not depend on one host.

use serde::{Deserialize, Serialize};

use crate::VmId;
use crate::tolerant::{UnknownName, open_enum};

/// Stands for the hosts' own disks wherever a storage can be named. No storage can have this name.
pub const LOCAL: &str = "local";
/// The Ceph user of a storage for which none is given.
pub const DEFAULT_USER: &str = "blixard";
/// The Ceph cluster of a storage for which none is given.
pub const DEFAULT_CLUSTER: &str = "ceph";

/// The storage that `name` stands for, or `None` for the hosts' own disks.
pub fn named(name: Option<&str>) -> Option<&str> {
    name.filter(|name| *name != LOCAL)
}

/// The name of the volume that is the disk of a VM on a storage. Users see it only if it outlives the VM.
pub fn disk_name(vm: VmId) -> String {
    format!("disk-{vm}")
}

/// The reverse of [`disk_name`].
pub fn vm_of_disk(name: &str) -> Option<VmId> {
    name.strip_prefix("disk-")?.parse().ok()
}

/// Body of a request that adds a storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PutStorage {
    /// Name of the Ceph pool.
    pub pool: String,
    /// The Ceph user, without `client.`. Absent: `blixard`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Name of the Ceph cluster, whose settings each host has in `/etc/ceph/CLUSTER.conf`. Absent: `ceph`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
}

/// A storage. A caller without the right `node:read` gets only its name, state and default flag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StorageView {
    /// Name.
    pub name: String,
    /// The best state that a node which is up reports.
    pub state: StorageState,
    /// It is the default storage of the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub default: bool,
    /// Its pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ceph: Option<CephPool>,
    /// Bytes of data in the pool, as a node last reported them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Bytes that the pool can still take, as a node last reported them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub available_bytes: Option<u64>,
    /// Number of volumes, snapshots and disks of VMs on it, in all projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<u64>,
    /// What each node last reported.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<StorageNode>,
}

/// A Ceph pool, and how hosts reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CephPool {
    /// Name of the Ceph cluster.
    pub cluster: String,
    /// The Ceph user, without `client.`.
    pub user: String,
    /// Name of the pool.
    pub pool: String,
}

/// What one node reports about a storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StorageNode {
    /// Name of the node.
    pub node: String,
    /// Whether it can use the storage.
    pub state: StorageState,
    /// Why it cannot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The node is down, so its report may be out of date.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub down: bool,
}

/// Whether a node can use a storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum StorageState {
    /// It can.
    Ready,
    /// Ceph does not answer, or has another problem that may pass.
    Away,
    /// The host lacks a program, a setting or a right, or the pool does not exist.
    Unusable,
    /// The node has not reported a result yet.
    Unchecked,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(StorageState);

impl StorageState {
    /// All states of this version, the best first.
    pub const ALL: [Self; 4] = [Self::Ready, Self::Away, Self::Unusable, Self::Unchecked];

    /// Its name in responses and metrics.
    pub fn name(&self) -> &str {
        match self {
            Self::Ready => "ready",
            Self::Away => "away",
            Self::Unusable => "unusable",
            Self::Unchecked => "unchecked",
            Self::Unknown(name) => name.as_str(),
        }
    }
}

/// Body of a request that sets the default storage of a project or of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DefaultStorage {
    /// Name of a storage, or `local`. Absent: a project follows the cluster, and the cluster has `local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
}

/// The default storage of a project or of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StorageDefaults {
    /// What is set for the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// What is set for the project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Where new VMs and volumes go. Absent: to the hosts' own disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effective: Option<String>,
}

/// Body of a request that moves a volume or the disk of a VM to another storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveVolume {
    /// Name of a storage, or `local`.
    pub storage: String,
    /// For a move to `local`: the node that gets the data. Absent: the node that has the volume now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// A move to another storage that has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Moving {
    /// Name of the storage that gets the data, or `local`.
    pub storage: String,
    /// When it began, in milliseconds of Unix time.
    pub started_at_ms: u64,
    /// Why the copy does not advance, or has failed. The original is unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
