//! All commands that can change the replicated state.
//!
//! A command is a request. Whether it is legal is decided when it is applied, by the same rules on every
//! replica. Commands are stored as JSON in the log, so variants and fields may only be added, and a logged
//! command never changes its meaning.

mod properties;

use std::fmt;
use std::sync::Arc;

use blixard_agent_api::{BlobRef, Digest, Inactive};
use blixard_api::application::KeepRevision;
use blixard_api::attachments::Attachments;
use blixard_api::expiry::RenewVm;
use blixard_api::project::Quota;
use blixard_api::removal::KeepDisk;
use blixard_api::sizes::Sizes;
use blixard_api::vm::VmSpec;
use blixard_api::{ProjectName, VmId};
use serde::{Deserialize, Serialize};

use crate::access::AccessCommand;
use crate::address::AddressCommand;
use crate::application::rollout::RolloutCommand;
use crate::mesh::MeshCommand;
use crate::recovery::RecoveryCommand;
use crate::secret::SecretCommand;
use crate::vm::fork::OwnSettings;
use crate::{
    Expected, ImageRecord, JobCommand, KeptResponse, KernelRecord, MemberCommand, NetworkCommand,
    NetworkRecord, NodeChange, NodeId, Observed, Resource, VmChange, VmUpdate, VolumeCommand,
};

/// A command in the log, together with the inputs that every replica must see alike.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The proposer's clock, in milliseconds of Unix time: applying reads no clock.
    pub now_ms: u64,
    /// Idempotency key of the client, if any.
    #[serde(default)]
    pub key: Option<Key>,
    /// Who has asked for it, for the audit log: a [`blixard_api::audit::Activity`] as JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The command.
    pub command: Command,
}

/// An idempotency key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// The client's text, at most 128 characters.
    pub text: String,
    /// Digest of the request.
    pub fingerprint: Digest,
}

/// Everything that can change the replicated state. A command about a VM changes only that VM, so that its
/// revision is one event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Creates the cluster, its default network and its first node. Legal once.
    InitCluster {
        /// Initial feature level.
        feature_level: u32,
        /// The default network.
        network: NetworkRecord,
        /// Number of the first node.
        node: NodeId,
        /// Its name.
        node_name: String,
        /// How long a lease lasts, in milliseconds
        /// ([`ClusterRecord::lease_ms`](crate::ClusterRecord::lease_ms)).
        #[serde(
            default = "crate::member::cluster::default_lease_ms",
            skip_serializing_if = "crate::member::cluster::is_default_lease"
        )]
        lease_ms: u64,
        /// See [`ClusterRecord::automatic_sizes`](crate::ClusterRecord::automatic_sizes).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        automatic_sizes: bool,
    },
    /// Renames a node. Legal for a known node.
    RenameNode {
        /// The node.
        node: NodeId,
        /// The name.
        name: String,
    },
    /// Creates a VM, assigns its addresses and places it on a node. Legal if id and name are free, and image,
    /// kernel, network and node are known. Repeating it with the same id, name and spec returns that VM.
    CreateVm {
        /// Identity.
        id: VmId,
        /// Project.
        project: ProjectName,
        /// Name.
        name: String,
        /// Its specification, checked by the proposer.
        spec: Box<VmSpec>,
        /// The node on which it is placed.
        node: NodeId,
        /// There is no room for it yet, so it waits and is placed later.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        waits: bool,
        /// Ports, names and volumes, checked by the proposer.
        #[serde(default, skip_serializing_if = "Attachments::is_empty")]
        attachments: Box<Attachments>,
    },
    /// Like [`Self::CreateVm`], but the VM does not run before [`Self::StartVm`].
    CreateStoppedVm {
        /// Identity.
        id: VmId,
        /// Project.
        project: ProjectName,
        /// Name.
        name: String,
        /// Its specification, checked by the proposer.
        spec: Box<VmSpec>,
        /// The node on which it is placed.
        node: NodeId,
        /// Ports, names and volumes, checked by the proposer.
        #[serde(default, skip_serializing_if = "Attachments::is_empty")]
        attachments: Box<Attachments>,
    },
    /// Creates a VM that continues from the current state of another one, on the same node. Legal if id and
    /// name are free, the other VM is in the same project and runs or is suspended, and its node has room.
    /// Repeating it with the same id, name and `of` returns the existing VM.
    ForkVm {
        /// Identity.
        id: VmId,
        /// Project of both VMs.
        project: ProjectName,
        /// Name.
        name: String,
        /// The parent VM.
        of: VmId,
        /// Use the snapshot of this sibling fork; the VM's own id takes a new one. Ignored if the parent is
        /// suspended, since it has only one snapshot.
        with: VmId,
        /// It stays suspended until it is started.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        suspended: bool,
        /// What it does not get from the parent, checked by the proposer.
        #[serde(default, skip_serializing_if = "OwnSettings::is_empty")]
        own: Box<OwnSettings>,
    },
    /// Asks a VM to run. Legal unless it is being deleted. Begins a new start if the newest one has ended or
    /// a stop was requested. Otherwise it only ends a pause or a suspension.
    StartVm {
        /// The VM.
        id: VmId,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Changes name, specification and attachments of a VM. Legal unless it is being deleted. Labels, disk,
    /// restart policy, placement and ports change at once. Everything else takes effect at the next start.
    UpdateVm {
        /// The VM.
        id: VmId,
        /// What is wanted from now on.
        update: Box<VmUpdate>,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Asks a VM to stop cleanly and to start again. Like [`Self::StartVm`] if it does not run.
    RestartVm {
        /// The VM.
        id: VmId,
        /// Time that the guest has to shut down, in milliseconds.
        grace_ms: u64,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Starts a VM without its workload and its health check. Legal if it does not run, and has a disk or was
    /// never started.
    RescueVm {
        /// The VM.
        id: VmId,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Has a VM continue from a snapshot with its memory: a suspended fork of it, which stays as it is. Legal
    /// if the VM does not run, is on the node of the snapshot, and has the same mounts as then. Its disk and
    /// its named volumes become kept disks.
    RestoreVm {
        /// The VM.
        id: VmId,
        /// The suspended fork.
        snapshot: VmId,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Asks a VM to stop. Legal unless it is being deleted. Repeating it can change the grace time.
    StopVm {
        /// The VM.
        id: VmId,
        /// Time that the guest has to shut down, in milliseconds.
        grace_ms: u64,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Asks for a VM to be deleted. Legal if it does not run, or with `force`. Repeating it changes nothing.
    DeleteVm {
        /// The VM.
        id: VmId,
        /// Delete the VM even if it is running.
        force: bool,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Like [`Self::DeleteVm`], but the VM's node keeps its disk. The first removal of a VM decides that.
    DeleteVmKeepingDisk {
        /// The VM.
        id: VmId,
        /// Delete the VM even if it is running.
        force: bool,
        /// For how long the disk is kept.
        keep: KeepDisk,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Removes the record of a VM whose node confirmed that nothing of it is left, and frees its addresses
    /// and name. Has no effect if the VM is unknown, is not being deleted, or has been placed again since.
    ForgetVm {
        /// The VM.
        id: VmId,
        /// The placement of which nothing is left.
        epoch: u64,
    },
    /// Records what a node reports about a VM. Has no effect if the report is about another placement or an
    /// older start.
    RecordReport {
        /// The VM.
        id: VmId,
        /// The reporting node.
        node: NodeId,
        /// The placement that the report is about.
        epoch: u64,
        /// The report.
        observed: Box<Observed>,
    },
    /// Registers an image by name. An existing name refers to the new content from then on.
    PutImage(Box<ImageRecord>),
    /// Gives an image a further name. An existing name refers to this content from then on.
    TagImage {
        /// The [`image_key`](crate::image_key) of its name or digest. The further name gets the same owner.
        image: String,
        /// The further name.
        name: String,
    },
    /// Records the same files as ext4 for all images with this content.
    ConvertImage {
        /// Digest of the content.
        digest: Digest,
        /// The ext4 file system.
        ext4: BlobRef,
    },
    /// Removes an image by name or digest. Legal if nothing needs it, or if its content has another name.
    DeleteImage {
        /// The [`image_key`](crate::image_key) of its name or digest.
        name: String,
    },
    /// Registers a kernel by name. An existing name refers to the new content from then on.
    PutKernel(Box<KernelRecord>),
    /// Removes a kernel by name. Legal if no VM was created with it.
    DeleteKernel {
        /// Name.
        name: String,
    },
    /// Sets how much the VMs of a project may use together. Legal if they do not use more already.
    SetQuota {
        /// The project.
        project: ProjectName,
        /// The limits. Without any, the project has no quota.
        quota: Quota,
    },
    /// Sets how much the images of a project may have together. Legal if they do not have more already.
    SetImageQuota {
        /// The project.
        project: ProjectName,
        /// The limit in MiB, if any.
        mib: Option<u64>,
    },
    /// Sets the default sizes of a project or of the cluster.
    SetDefaults {
        /// The project. Absent: the cluster.
        project: Option<ProjectName>,
        /// The sizes, checked by the proposer.
        sizes: Sizes,
    },
    /// Replaces the outbound rules of a project.
    SetOutbound {
        /// The project.
        project: ProjectName,
        /// The rules, checked by the proposer. Absent: everything is allowed.
        rules: Option<Vec<blixard_api::outbound::Rule>>,
    },
    /// Keeps what was applied of an application, so that its users can go back.
    KeepRevision {
        /// The project.
        project: ProjectName,
        /// Name of the application.
        application: String,
        /// The revision. Without one, all revisions of the application are removed.
        revision: Option<KeepRevision>,
    },
    /// Changes the cluster itself.
    Member(Box<MemberCommand>),
    /// Changes the tunnels between hosts.
    Mesh(MeshCommand),
    /// Changes policies, or records requests.
    Access(AccessCommand),
    /// Changes address pools and their addresses.
    Address(Box<AddressCommand>),
    /// Changes what a node offers, or its status. Legal for a known node; see [`NodeChange`].
    Node {
        /// The node.
        node: NodeId,
        /// The change.
        change: NodeChange,
    },
    /// Moves, restarts or removes a VM. Legal only for its current placement; see [`VmChange`].
    Vm {
        /// The VM.
        id: VmId,
        /// The placement that the command is about.
        epoch: u64,
        /// The change.
        change: VmChange,
    },
    /// Changes named volumes.
    Volume(VolumeCommand),
    /// Changes a secret.
    Secret(Box<SecretCommand>),
    /// Changes networks.
    Network(NetworkCommand),
    /// Changes a service.
    Service(Box<crate::service::ServiceCommand>),
    /// Changes jobs.
    Job(JobCommand),
    /// Changes the rollout of an application.
    Rollout(Box<RolloutCommand>),
    /// Adopts what a host runs in a recovery, or ends the recovery.
    #[serde(rename = "restore")]
    Recovery(Box<RecoveryCommand>),
    /// Changes backups and their targets.
    Backup(Box<crate::backup::BackupCommand>),
    /// Changes the restore of a backup.
    BackupRestore(Box<crate::backup_restore::BackupRestoreCommand>),
    /// Changes a schedule of backups or snapshots.
    Schedule(Box<crate::schedule::ScheduleCommand>),
    /// Changes how the state itself is backed up.
    StateBackup(Box<crate::state_backup::StateBackupCommand>),
    /// Changes notifiers, or records problems for them.
    Notify(Box<crate::notify::NotifyCommand>),
    /// Begins or advances the removal of a lost node.
    Loss(Box<crate::loss::LossCommand>),
    /// Changes storages, or where volumes are.
    Storage(Box<crate::storage::StorageCommand>),
    /// Begins, continues or ends a move to another node.
    Move(crate::moves::MoveCommand),
    /// Changes a standby copy, or the bound of a volume.
    Standby(crate::standby::StandbyCommand),
    /// Pauses or suspends a running VM, or lets it continue. Resuming is legal if its node has room.
    SetInactive {
        /// The VM.
        id: VmId,
        /// What is wanted. Absent: the VM continues.
        inactive: Option<Inactive>,
    },
    /// Begins the time to live of a VM again. Legal unless it is being deleted.
    RenewVm {
        /// The VM.
        id: VmId,
        /// What changes about its expiry, checked by the proposer.
        renewal: RenewVm,
        /// Refuse the command if the VM has another generation.
        #[serde(default)]
        if_generation: Option<u64>,
    },
    /// Applies another command if a resource is as the client expects it.
    If {
        /// The resource.
        resource: Resource,
        /// What the client expects.
        expected: Expected,
        /// The other command.
        command: Box<Command>,
    },
    /// Applies a command that resumes, restores or forks a VM with its memory. If its node has no room, the
    /// VM stays suspended until the leader has moved it to another one.
    Anywhere {
        /// The other nodes. The first one that has room holds it for the VM.
        nodes: Vec<NodeId>,
        /// The other command.
        command: Box<Command>,
    },
    /// Changes nothing and returns this response, so that it is kept for the proposal's idempotency key.
    KeepResponse(Arc<KeptResponse>),
    /// A step in which the leader gives all members its converted state.
    Handover(Box<crate::upgrade::handover::Handover>),
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.command.kind())
    }
}
