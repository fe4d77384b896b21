//! Events of a watch, which reports changes as they happen.

use serde::{Deserialize, Serialize};

use crate::ProjectName;
use crate::cluster::{ClusterStatus, NodeView, TokenView};
use crate::image::{ImageView, KernelView};
use crate::job::JobView;
use crate::network::NetworkView;
use crate::policy::PolicyView;
use crate::project::QuotaView;
use crate::secret::SecretView;
use crate::service::ServiceView;
use crate::tolerant::open_enum;
use crate::vm::VmView;
use crate::volume::NamedVolume;

/// One line of a watch. Events arrive in order of revision, and none is skipped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = WatchEvent))]
pub struct Event {
    /// Revision after the change. A new watch with `?after=` this revision continues from here. If one
    /// revision has several events, only the last of them has it, and the others have the one before. A
    /// client that is interrupted between them gets all of them again.
    pub revision: u64,
    /// What happened.
    pub change: Change,
}

/// What happened. A variant with a view means that the resource was created or changed. Fields of the view
/// that follow from other resources, such as the number of VMs of a node, have their present values and cause
/// no event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Change {
    /// A VM was created or changed. This is its new state.
    Vm(Box<VmView>),
    /// A VM is gone.
    VmGone {
        /// Its project.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        project: ProjectName,
        /// Its name.
        name: String,
        /// Its id.
        id: blixard_vmm_api::VmId,
    },
    /// A named volume or a snapshot.
    Volume(Box<NamedVolume>),
    /// A network.
    Network(Box<NetworkView>),
    /// A service, or the state of one of its VMs.
    Service(Box<ServiceView>),
    /// A job, or one of its runs.
    Job(Box<JobView>),
    /// A secret.
    Secret(Box<SecretView>),
    /// An application has a new revision.
    Application(Box<ApplicationChange>),
    /// The limits of a project.
    Quota(Box<QuotaView>),
    /// An image.
    Image(Box<ImageView>),
    /// A kernel.
    Kernel(Box<KernelView>),
    /// A node. Another role in Raft causes no event.
    Node(Box<NodeView>),
    /// A policy.
    Policy(Box<PolicyView>),
    /// An API token. Its use causes no event.
    Token(Box<TokenView>),
    /// A join token.
    JoinToken(Box<TokenView>),
    /// The feature level, the limit of nodes that are down, or the authorities. This is the present status.
    Cluster(Box<ClusterStatus>),
    /// A resource was created or changed, and the event has no view of it. Read the resource or its list.
    /// This applies to backups, their targets and restores, schedules, moves, rollouts, kept disks and
    /// anomalies.
    Updated {
        /// Its kind.
        kind: Kind,
        /// Its project, if it has one.
        #[serde(default, skip_serializing_if = "str::is_empty")]
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        project: ProjectName,
        /// Its name, or its id if its path has that. A rollout has the name of its application.
        name: String,
    },
    /// A resource other than a VM is gone. A quota is gone when it has no limits any more.
    Gone {
        /// Its kind.
        kind: Kind,
        /// Its project, if it has one.
        #[serde(default, skip_serializing_if = "str::is_empty")]
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        project: ProjectName,
        /// Its name. A quota has none.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        name: String,
    },
    /// Nothing happened. Sent at least every 15 s to show that the connection works.
    Beat,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(serde_json::Value),
}
open_enum!(Change);

/// The newest revision of an application, without its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApplicationChange {
    /// The project.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub project: ProjectName,
    /// Name of the application.
    pub name: String,
    /// See [`Revision::at_ms`](crate::application::Revision::at_ms).
    pub at_ms: u64,
    /// See [`Revision::complete`](crate::application::Revision::complete).
    pub complete: bool,
}

/// A kind of resource that can be watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = ResourceKind))]
pub enum Kind {
    /// VMs.
    Vm,
    /// Named volumes and snapshots.
    Volume,
    /// Networks.
    Network,
    /// Services.
    Service,
    /// Jobs.
    Job,
    /// Secrets.
    Secret,
    /// Applications.
    Application,
    /// Quotas.
    Quota,
    /// Images.
    Image,
    /// Kernels.
    Kernel,
    /// Nodes.
    Node,
    /// Policies.
    Policy,
    /// API tokens.
    Token,
    /// Join tokens.
    JoinToken,
    /// The cluster.
    Cluster,
    /// Targets of backups.
    BackupTarget,
    /// Backups.
    Backup,
    /// Restores of backups.
    BackupRestore,
    /// Schedules.
    Schedule,
    /// Moves, with their progress.
    Move,
    /// Rollouts, with their steps.
    Rollout,
    /// Kept disks.
    KeptDisk,
    /// Anomalies. Their name is the id of their VM, or the name of their node.
    Anomaly,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 23] = [
        Self::Vm,
        Self::Volume,
        Self::Network,
        Self::Service,
        Self::Job,
        Self::Secret,
        Self::Application,
        Self::Quota,
        Self::Image,
        Self::Kernel,
        Self::Node,
        Self::Policy,
        Self::Token,
        Self::JoinToken,
        Self::Cluster,
        Self::BackupTarget,
        Self::Backup,
        Self::BackupRestore,
        Self::Schedule,
        Self::Move,
        Self::Rollout,
        Self::KeptDisk,
        Self::Anomaly,
    ];

    /// Its name in `?kinds=` and in events.
    pub fn name(self) -> &'static str {
        match self {
            Self::Vm => "vm",
            Self::Volume => "volume",
            Self::Network => "network",
            Self::Service => "service",
            Self::Job => "job",
            Self::Secret => "secret",
            Self::Application => "application",
            Self::Quota => "quota",
            Self::Image => "image",
            Self::Kernel => "kernel",
            Self::Node => "node",
            Self::Policy => "policy",
            Self::Token => "token",
            Self::JoinToken => "join_token",
            Self::Cluster => "cluster",
            Self::BackupTarget => "backup_target",
            Self::Backup => "backup",
            Self::BackupRestore => "backup_restore",
            Self::Schedule => "schedule",
            Self::Move => "move",
            Self::Rollout => "rollout",
            Self::KeptDisk => "kept_disk",
            Self::Anomaly => "anomaly",
        }
    }
}
