//! The commands of restores, and why they are refused.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use blixard_api::application::Revision;
use blixard_api::attachments::Attachments;
use blixard_api::backup::{BackupSubject, BytesDone};
use blixard_api::backup_restore::RestorePhase;
use blixard_api::service::CreateService;
use blixard_api::vm::VmSpec;
use blixard_api::{ProjectName, VmId};
use blixard_vmm_api::guest::Command as Workload;
use blixard_vmm_api::health::HealthCheck;
use serde::{Deserialize, Serialize};

use super::BackupRestoreRecord;
use crate::application::Applied;
use crate::application::rollout::Baseline;
use crate::content::disk_image::DiskImage;
use crate::{Command, NewJob, NodeId, Pins, Refusal};

/// Changes a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRestoreCommand {
    /// The project.
    pub project: ProjectName,
    /// The restore.
    pub id: VmId,
    /// The change.
    pub change: RestoreChange,
}

/// A change of a restore. Each is legal in one phase, so the state refuses late and repeated ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreChange {
    /// Adds the record. Repeating it has no further effect.
    Begin(Box<BackupRestoreRecord>),
    /// Creates the staged VMs and volumes.
    Stage(Stage),
    /// A node has downloaded so much.
    Progress(NodeId, BytesDone),
    /// An item has lost data, as the text says.
    Damaged(VmId, String),
    /// Puts everything in place.
    Swap(Box<Swap>),
    /// Ends it after the swap. The texts say what was refused since.
    Finish(Vec<String>),
    /// Ends it for this reason, if it is still in this phase.
    Fail(RestorePhase, String),
    /// A user ends it before the swap.
    Cancel,
}

/// What the items of a restore need before they can get their data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    /// The VMs by their ids.
    pub vms: BTreeMap<VmId, StagedVm>,
    /// The sizes in MiB of the volumes with data.
    pub volumes: BTreeMap<VmId, u64>,
    /// See [`BackupRestoreRecord::notes`].
    pub notes: Vec<String>,
}

/// A staged VM. It keeps its image and its kernel in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedVm {
    /// Size of its disk in MiB.
    pub disk_mib: u64,
    /// Its content.
    pub pins: Pins,
}

/// The final configuration of the items of a restore, and what is restored with them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Swap {
    /// The VMs by their ids.
    pub vms: BTreeMap<VmId, RestoredVm>,
    /// The volumes by their ids.
    pub volumes: BTreeMap<VmId, RestoredVolume>,
    /// Jobs. They get no run.
    pub jobs: Vec<RestoredJob>,
    /// Revisions of applications, the oldest first. The node encrypts them because of this field's name.
    pub applied: Vec<Applied>,
    /// The replicas that the leader maintains from now on, for each application of which all are back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub baselines: Vec<Baseline>,
    /// See [`BackupRestoreRecord::services`].
    pub services: Vec<CreateService>,
    /// See [`BackupRestoreRecord::notes`].
    pub notes: Vec<String>,
}

impl Swap {
    /// Adds the revisions of an application, which are given with the newest first.
    pub fn add_revisions(&mut self, application: &str, revisions: &[Revision]) {
        let applied = |it: &Revision| Applied { application: application.to_owned(), revision: it.clone() };
        self.applied.extend(revisions.iter().rev().map(applied));
    }
}

/// The configuration of a restored VM, checked by the proposer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredVm {
    /// See [`VmRecord::spec`](crate::VmRecord::spec).
    pub spec: VmSpec,
    /// Ports, names and volumes.
    pub attachments: Attachments,
    /// What it runs.
    pub workload: Option<Workload>,
    /// Its health check.
    pub health: Option<HealthCheck>,
    /// The addresses that it gets if they are free, by the names of their networks.
    pub addresses: BTreeMap<String, Ipv4Addr>,
    /// Its time to live begins with its first start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_start: bool,
}

/// The settings of a restored volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredVolume {
    /// Size in MiB.
    pub size_mib: u64,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// It grows when it gets full.
    pub grows: bool,
    /// It is shared. That counts only for a volume without data.
    pub shared: bool,
    /// The image to which it holds the changes.
    pub root_image: Option<DiskImage>,
}

/// A restored job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredJob {
    /// Its configuration.
    pub job: NewJob,
    /// Its schedule is paused.
    pub paused: bool,
}

impl RestoreChange {
    /// The command that makes this change to a restore.
    pub fn of(self, record: &BackupRestoreRecord) -> Command {
        let (project, id) = (record.project.clone(), record.request.id);
        Command::BackupRestore(Box::new(BackupRestoreCommand { project, id, change: self }))
    }
}

impl BackupRestoreCommand {
    /// Name of the change, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self.change {
            RestoreChange::Begin(_) => "begin_backup_restore",
            RestoreChange::Stage(_) => "stage_backup_restore",
            RestoreChange::Progress(..) | RestoreChange::Damaged(..) => "report_backup_restore",
            RestoreChange::Swap(_) => "swap_backup_restore",
            RestoreChange::Finish(_) | RestoreChange::Fail(..) => "end_backup_restore",
            RestoreChange::Cancel => "cancel_backup_restore",
        }
    }

    /// See [`Command::may_be_repeated`].
    pub fn may_be_repeated(&self) -> bool {
        !matches!(self.change, RestoreChange::Stage(_) | RestoreChange::Swap(_) | RestoreChange::Finish(_))
    }
}

/// Why a restore is not possible.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum BackupRestoreRefusal {
    /// The project has no such restore.
    #[error("there is no restore {0:?}")]
    Unknown(String),
    /// The id belongs to another request.
    #[error("the id {0} belongs to another restore")]
    IdTaken(VmId),
    /// The backup is gone, or has no data.
    #[error("the backup has nothing that can be restored")]
    NoData,
    /// The change is for another phase.
    #[error("the restore is {0} already")]
    Phase(RestorePhase),
    /// A VM or volume has the name.
    #[error("{0} exists already")]
    Exists(BackupSubject),
    /// Another restore creates the same VM or volume.
    #[error("{subject} is being restored already, by the restore {restore}")]
    Busy {
        /// The VM or volume.
        subject: BackupSubject,
        /// The other restore.
        restore: VmId,
    },
    /// A VM that would be replaced may run.
    #[error("the VM {0:?} is not stopped")]
    NotStopped(String),
    /// The same on a node that cannot report its end.
    #[error("the VM {vm:?} may still run on node {node}, which is down")]
    MayRun {
        /// Name of the VM.
        vm: String,
        /// Name of its node.
        node: String,
    },
    /// A VM that is not restored needs a replaced volume on its own node.
    #[error("the VM {vm:?} has the volume {volume:?}, and is not on the node of the restored one")]
    Elsewhere {
        /// Name of the volume.
        volume: String,
        /// Name of the VM.
        vm: String,
    },
    /// The rollout would change the restored VMs.
    #[error("a rollout of the application {0:?} is under way")]
    Rollout(String),
    /// A restore is filling this VM or volume.
    #[error("{0:?} is a temporary part of a restore")]
    Staged(String),
    /// A staged VM or volume is gone or changed, or lacks its data.
    #[error("{0:?}, a temporary part of the restore, was removed or changed")]
    Disturbed(String),
    /// A limit is reached.
    #[error("the limit of {0} is reached")]
    TooMany(String),
}

impl From<BackupRestoreRefusal> for Refusal {
    fn from(refusal: BackupRestoreRefusal) -> Self {
        Self::BackupRestore(refusal)
    }
}
