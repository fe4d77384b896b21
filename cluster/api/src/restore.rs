//! The state of a cluster after `--force-new-cluster`.

use serde::{Deserialize, Serialize};

use crate::ProjectName;
use crate::cluster::TokenView;

/// What an operator must check after a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreStatus {
    /// When the cluster was last restored, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at_ms: Option<u64>,
    /// The operator has yet to finish the restore, so nothing is deleted without a request. A host that
    /// answers later and differs sets this again.
    pub unfinished: bool,
    /// Schedules, retries, rollouts, the replacement of replicas, automatic removals and failover are paused.
    pub paused: bool,
    /// Hosts that were not compared with the state yet.
    pub unheard_hosts: Vec<Difference>,
    /// The differences, those that need a decision first.
    pub differences: Vec<Difference>,
    /// The API tokens from before an unfinished restore, and all that are suspended.
    pub tokens: Vec<TokenView>,
    /// The join tokens from before an unfinished restore.
    pub join_tokens: Vec<TokenView>,
}

/// A difference between the restored state and the hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Difference {
    /// The kind of the object, such as `vm`, `volume` or `host`.
    pub kind: String,
    /// Its project, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub project: Option<ProjectName>,
    /// Its name.
    pub name: String,
    /// What differs, for people.
    pub found: String,
    /// What the operator can do, for people.
    pub next_step: String,
    /// The field of the request to finish that accepts this difference. Absent: it needs no decision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needs: Option<String>,
}

/// Body of a request that finishes a restore. Each field accepts one kind of open decision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FinishRestore {
    /// Names of hosts to wait for no longer. Their VMs may start elsewhere with empty disks.
    pub without: Vec<String>,
    /// Remove the records of VMs and volumes that their hosts no longer have. Kept disks stay.
    pub forget_missing: bool,
    /// Leave the VMs that could not be adopted completely as they are, and allow their starts.
    pub accept_vms: bool,
    /// Send running guests the restored values of their secrets.
    pub old_secrets: bool,
    /// Delete newer images and kernels that no VM or kept disk needs.
    pub delete_images: bool,
    /// Keep the services that the hosts of their VMs no longer list, with their ports.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep_services: bool,
}
