//! What applying a command returns: an answer, or why the command was refused.
//!
//! Outcomes travel between members, and answers are stored for idempotency keys. So variants and fields may
//! only be added.

use std::sync::Arc;

use blixard_api::{ProjectName, VmId};
use serde::{Deserialize, Serialize};

use crate::access::AccessRefusal;
use crate::address::{AddressPoolRecord, AddressRecord, AddressRefusal};
use crate::mesh::MeshRefusal;
use crate::recovery::RecoveryRefusal;
use crate::secret::SecretRefusal;
use crate::{
    ImageRecord, JobRecord, JobRefusal, KernelRecord, NetworkRecord, NetworkRefusal, NodeId, NodeRecord,
    UpdateRefusal, VmRecord, VolumeRecord, VolumeRefusal,
};

/// What applying a command returns.
pub type Outcome = Result<Answer, Refusal>;

/// What a command did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The command has been applied.
    Done,
    /// The VM as it is now.
    Vm {
        /// The VM.
        vm: Arc<VmRecord>,
        /// Whether this command created it.
        created: bool,
    },
    /// The image as it is now, or as it was before its removal.
    Image(Arc<ImageRecord>),
    /// The kernel as it is now, or as it was before its removal.
    Kernel(Arc<KernelRecord>),
    /// The node as it is now, or as it was before its removal.
    Node(Arc<NodeRecord>),
    /// An address pool.
    AddressPool(Arc<AddressPoolRecord>),
    /// An address of a pool.
    Address(Arc<AddressRecord>),
    /// The volume as it is now, or as it was before its removal.
    Volume(Arc<VolumeRecord>),
    /// The network as it is now, or as it was before its removal.
    Network(Arc<NetworkRecord>),
    /// The service as it is now, or as it was before its removal.
    Service(Arc<crate::service::ServiceRecord>),
    /// The job as it is now, or as it was before its removal.
    Job(Arc<JobRecord>),
    /// The move as it is now.
    Move(Arc<crate::moves::MoveRecord>),
    /// The response to a change that is not one command.
    Response(Arc<KeptResponse>),
}

/// A response with the status 200.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptResponse {
    /// Its body, which is JSON.
    pub body: String,
    /// Its `ETag`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

/// Why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// There is a cluster already.
    #[error("the cluster exists already")]
    Initialised,
    /// A hand-over of the state is under way.
    #[error("the cluster is converting its state to the format of the new version")]
    Converting,
    /// The records of a hand-over do not make a state.
    #[error("the converted state is not valid: {0}")]
    NotConverted(String),
    /// There is no such node.
    #[error("there is no node {0}")]
    NoNode(NodeId),
    /// There is no such VM.
    #[error("there is no such VM")]
    NoVm,
    /// There is no such image.
    #[error("there is no image {0:?}")]
    NoImage(String),
    /// There is no such kernel.
    #[error("there is no kernel {0:?}")]
    NoKernel(String),
    /// During an upgrade: the init in the VM's kernel would ignore this setting. A job stores the text, so it
    /// is that of the last release.
    #[error("the kernel was imported before feature level 18, so its guests cannot have {0}")]
    OldInit(String),
    /// There is no such network.
    #[error("there is no network {0:?}")]
    NoNetwork(String),
    /// Another VM of the project has this name.
    #[error("a VM named {name:?} exists already ({id})")]
    NameTaken {
        /// The name.
        name: String,
        /// The VM that has it.
        id: VmId,
    },
    /// The id belongs to a VM with another name or spec.
    #[error("the id {0} belongs to a VM with another name or spec")]
    IdTaken(VmId),
    /// All addresses of the network are in use.
    #[error("network {0:?} has no free address")]
    NetworkFull(String),
    /// The cluster or the node has the maximum number of VMs.
    #[error("the limit of {0} VMs is reached")]
    TooMany(usize),
    /// All VMs of a node together must fit one message to its agent.
    #[error("the commands, environments and outbound rules of this node's VMs are too long together")]
    PlanFull,
    /// The VM has changed since the client read it.
    #[error("the VM has changed: its generation is now {now}")]
    Generation {
        /// The current generation.
        now: u64,
    },
    /// A resource is not as the client expects it.
    #[error("{}", version(*now))]
    Version {
        /// Its version; 0 if it does not exist.
        now: u64,
    },
    /// The VM runs.
    #[error("the VM {0:?} is not stopped")]
    Runs(String),
    /// Only VMs that run or are suspended can be forked.
    #[error("the VM {0:?} is not running, or its guest is not ready")]
    NotRunning(String),
    /// The VM is being deleted.
    #[error("the VM {0:?} is being deleted")]
    Leaving(String),
    /// VMs or other records still need it.
    #[error("in use by {}", names(vms, *more))]
    InUse {
        /// Some of their names.
        vms: Vec<String>,
        /// How many more there are.
        more: usize,
        /// The command that removes the first one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        step: Option<String>,
    },
    /// There is no such token, or it was used.
    #[error("there is no such token: it was mistyped, used or revoked")]
    NoToken,
    /// The token has expired.
    #[error("the token has expired")]
    TokenExpired,
    /// The maximum number of tokens is reached.
    #[error("the limit of {0} tokens is reached")]
    TooManyTokens(usize),
    /// The maximum number of nodes is reached.
    #[error("the limit of {0} nodes is reached")]
    TooManyNodes(usize),
    /// Another node has this name.
    #[error("a node named {0:?} exists already")]
    NodeNameTaken(String),
    /// A cluster must keep at least one node.
    #[error("the only node of a cluster cannot be removed")]
    LastNode,
    /// The version of the joining node is too old.
    #[error("the cluster has feature level {needs}, the node supports only levels up to {has}")]
    Level {
        /// The feature level of the cluster.
        needs: u32,
        /// The highest level that the node supports.
        has: u32,
    },
    /// The version of some node is too old.
    #[error("node {name:?} supports only up to feature level {knows}, but {wanted} is requested")]
    NodeBehind {
        /// Its name.
        name: String,
        /// The highest level that it supports.
        knows: u32,
        /// The requested level.
        wanted: u32,
    },
    /// The VM would exceed the project's quota.
    #[error("project {project:?} may have {limit} {what}, with this one there would be {total}")]
    OverQuota {
        /// Its name.
        project: ProjectName,
        /// The limited resource.
        what: String,
        /// The limit.
        limit: u64,
        /// How much the project would use.
        total: u64,
    },
    /// The image would exceed the project's quota.
    #[error("project {project:?} may have {limit} MiB of images, with this one there would be {total}")]
    OverImageQuota {
        /// Its name.
        project: ProjectName,
        /// The limit.
        limit: u64,
        /// How much the project would use.
        total: u64,
    },
    /// The name for an image is the digest of other content.
    #[error("{0} is the digest of another image")]
    DigestAsName(String),
    /// The maximum number of images is reached.
    #[error("the limit of {limit} images of {of} is reached")]
    TooManyImages {
        /// Whose limit it is, in words.
        of: String,
        /// The limit.
        limit: usize,
    },
    /// The project already uses more than the requested quota allows.
    #[error("project {project:?} already has {total} {what}, more than the requested limit of {limit}")]
    QuotaBelowUse {
        /// Its name.
        project: ProjectName,
        /// The limited resource.
        what: String,
        /// The requested limit.
        limit: u64,
        /// How much the project uses.
        total: u64,
    },
    /// The maximum number of projects with quotas is reached.
    #[error("the limit of {0} projects with quotas is reached")]
    TooManyProjects(usize),
    /// The revisions of all applications together have the maximum size.
    #[error("the stored revisions of all applications have reached the limit of {0} bytes")]
    TooMuchApplied(usize),
    /// Rollouts have reached this limit.
    #[error("rollouts have reached the limit of {0}")]
    TooManyRollouts(String),
    /// The object changed before the command was applied.
    #[error("{0} changed in the meantime")]
    Changed(String),
    /// The VM has been placed again since.
    #[error("the VM has been placed again: its epoch is now {now}")]
    Epoch {
        /// The current epoch.
        now: u64,
    },
    /// The VM may still be on its node.
    #[error("the node of the VM {0:?} has not released it")]
    NotReleased(String),
    /// The node cannot take the VM, or not any more.
    #[error("node {node} cannot take the VM: {why}")]
    NoRoom {
        /// Name of the node.
        node: String,
        /// The constraint that refuses it.
        why: String,
    },
    /// Only a suspected node can be declared down.
    #[error("node {0} is not suspected")]
    NotSuspected(NodeId),
    /// The host of a node reboots, as an operator has announced.
    #[error("the host of node {0} reboots, and the time for that is not over")]
    Reboots(NodeId),
    /// Too many nodes were declared down recently, so the cause is more likely elsewhere.
    #[error("{recent} nodes were declared down recently, at most {most} may be without an operator")]
    TooManyDown {
        /// How many nodes were declared down.
        recent: usize,
        /// How many may be declared down without an operator.
        most: usize,
    },
    /// The idempotency key was used for another request before.
    #[error("this idempotency key was used for another request")]
    KeyReused,
    /// A policy cannot be changed like this.
    #[error("{0}")]
    Access(AccessRefusal),
    /// A command about address pools or their addresses is refused.
    #[error("{0}")]
    Address(AddressRefusal),
    /// A volume does not allow it.
    #[error("{0}")]
    Volume(VolumeRefusal),
    /// The tunnels between hosts do not allow it.
    #[error("{0}")]
    Mesh(MeshRefusal),
    /// A network, an address or a port is not possible.
    #[error("{0}")]
    Network(NetworkRefusal),
    /// A service does not allow it.
    #[error("{0}")]
    Service(crate::service::ServiceRefusal),
    /// A secret does not allow it.
    #[error("{0}")]
    Secret(SecretRefusal),
    /// The VM cannot be changed like this.
    #[error("{0}")]
    Update(UpdateRefusal),
    /// It is not possible for this job.
    #[error("{0}")]
    Job(JobRefusal),
    /// It is not possible for this backup or target.
    #[error("{0}")]
    Backup(crate::backup::BackupRefusal),
    /// It is not possible for this restore of a backup.
    #[error("{0}")]
    BackupRestore(crate::backup_restore::BackupRestoreRefusal),
    /// It is not possible for this schedule.
    #[error("{0}")]
    Schedule(crate::schedule::ScheduleRefusal),
    /// It is not possible for the backups of the state.
    #[error("{0}")]
    StateBackup(crate::state_backup::StateBackupRefusal),
    /// It is not possible for this notifier.
    #[error("{0}")]
    Notify(crate::notify::NotifyRefusal),
    /// The node cannot be removed as lost.
    #[error("{0}")]
    Loss(crate::loss::LossRefusal),
    /// A storage does not allow it.
    #[error("{0}")]
    Storage(crate::storage::StorageRefusal),
    /// A move, a pause or a suspension is not possible.
    #[error("{0}")]
    Move(crate::moves::MoveRefusal),
    /// A refusal about a standby copy.
    #[error("{0}")]
    Standby(crate::standby::StandbyRefusal),
    /// This must wait for the recovery of the cluster.
    #[error("{0}")]
    #[serde(rename = "Restore")]
    Recovery(RecoveryRefusal),
}

fn version(now: u64) -> String {
    if now == 0 {
        "the resource does not exist".to_owned()
    } else {
        format!("the resource has changed: its version is now {now}")
    }
}

fn names(vms: &[String], more: usize) -> String {
    let named = vms.join(", ");
    if more == 0 { named } else { format!("{named} and {more} more") }
}
