//! Storages: Ceph pools that all hosts can reach, and the named volumes on them.

use std::collections::{BTreeMap, BTreeSet};

pub use blixard_rbd_api::{Pool, Space, check_word};
use blixard_vmm_api::{VmId, VolumeId};
use serde::{Deserialize, Serialize};

/// Maximum number of storages.
pub const STORAGES_MAX: usize = 32;

/// The part of a plan about storages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoragePlan {
    /// The pool of each storage, by its name. The agent checks each and reports the result.
    pub pools: BTreeMap<String, Pool>,
    /// Those of [`HostPlan::volumes`](crate::HostPlan::volumes) and
    /// [`HostPlan::removed`](crate::HostPlan::removed) that are on a storage.
    ///
    /// The agent treats them like other named volumes, with these differences. It uses an image that exists
    /// as it is. It leaves the image alone when the volume leaves the plan, so there is no kept disk. It
    /// deletes the image of a removed volume even if the volume was never on this host, and reports the
    /// volume until then. Such a volume cannot be shared, or be part of a snapshot with memory.
    pub volumes: BTreeMap<VolumeId, Claim>,
    /// VMs that always have a named volume at `/`. The agent creates no disk for them.
    pub diskless: BTreeSet<VmId>,
}

impl StoragePlan {
    /// Whether it says nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The right of one host to use a volume on a storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Claim {
    /// Name of the storage.
    pub storage: String,
    /// A fencing token, which increases each time that a host gets the volume. Before the host uses the
    /// volume, it has Ceph refuse all clients with lower numbers. That includes its own, so the number must
    /// not change while a VM uses the volume.
    pub number: u64,
}

/// Whether a host can use a storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StorageState {
    /// It can.
    Ready(Space),
    /// Ceph does not answer, or has another problem that may pass. One sentence for people.
    Away(String),
    /// The host lacks a program, a setting or a right, or the pool does not exist. One sentence for people.
    Unusable(String),
}
