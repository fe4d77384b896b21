//! The replicated state of a cluster: records in tables, and indexes that are derived from them.
//!
//! [`State::apply`] is the only way to change it. It is total: it returns an answer or a refusal, and never
//! fails halfway. It depends on nothing but the state and the command: no clock, no randomness, no I/O. Every
//! replica that has applied the same commands holds the same records.
//!
//! A table marks the key of each record that changes. The store takes the marked keys
//! ([`State::take_changed`]) and writes those records. [`State::from_records`] rebuilds the state from them.
//! `README.md` has a map of the folders, and the steps for adding a kind.
#![forbid(unsafe_code)]

pub mod access;
pub mod address;
pub mod application;
mod apply;
pub mod backup;
pub mod backup_restore;
pub mod changes;
mod command;
pub mod content;
mod devices;
mod dispatch;
pub mod events;
pub mod invariants;
pub mod job;
mod list_version;
pub mod loss;
pub mod member;
pub mod mesh;
pub mod moves;
mod needs;
pub mod network;
mod node;
pub mod notify;
mod outcome;
pub mod plan;
pub mod planner;
mod project;
pub mod recovery;
pub mod routing;
pub mod schedule;
pub mod scheduler;
pub mod scheduling;
pub mod secret;
pub mod selection;
pub mod service;
mod share;
pub mod standby;
pub mod state_backup;
pub mod storage;
mod table;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod upgrade;
pub mod version;
pub mod vm;
pub mod volume;

use std::collections::BTreeSet;
use std::net::IpAddr;

use blixard_api::{BackupId, JobId, MoveId, ProjectName, VmId, VolumeId};

pub use access::audit::Line;
pub use apply::{ANSWERS_MAX, KeptAnswer};
pub use blixard_api::cluster::DownLimit;
pub use blixard_api::placement::NodePolicy;
pub use command::{Command, Key, Proposal};
pub use content::image::{ImageRecord, image_key, split_image_key};
pub use content::kernel::{DEFAULT_KERNEL, KernelRecord, Pins};
pub use job::{JobCommand, JobRecord, JobRefusal, NewJob};
pub use member::cluster::{ClusterRecord, LEASE_MS, LEASES_MS};
pub use member::{ApiTokenRecord, Authority, JoinTokenRecord, MemberCommand, NodeFacts, TrustRecord};
pub use network::{DEFAULT_NETWORK, NO_NETWORK, NetworkCommand, NetworkRecord, NetworkRefusal, NicRecord};
pub use node::NodeRecord;
pub use node::anomalies::{ANOMALIES_MAX, AnomalyRecord};
pub use node::apply::LACKS_MAX;
pub use node::full_disk::FullDisk;
pub use node::offer::{AgentTrouble, Capacity, DiskRoom, NodeChange, NodeOffer, NodeStatus};
pub use node::silence::Silence;
pub use outcome::{Answer, KeptResponse, Outcome, Refusal};
pub use plan::PLAN_BYTES_MAX;
pub use project::ProjectRecord;
pub use scheduler::NodeId;
pub use share::ShareRefusal;
pub use table::RecordError;
pub use upgrade::level::feature_level;
pub use version::{Expected, Resource};
pub use vm::update::{UpdateRefusal, VmUpdate};
pub use vm::upkeep::{Departure, Leaving, Upkeep, VmChange};
pub use vm::{Fork, NODE_VMS_MAX, Observed, VMS_MAX, VmRecord, labels_match};
pub use volume::kept::KeptRecord;
pub use volume::mounts::MountNeeds;
pub use volume::{NewVolume, VolumeCommand, VolumeRecord, VolumeRefusal};

pub use crate::secret::SecretRecord;
pub use crate::service::ServiceRecord;

table::define_state! {
    // A line has the variant of `RecordKey`, the prefix of the stored keys, the field, and the record.
    // After `as` comes the struct that has the table and its indexes, if there is one.
    // Snapshots and the changes of one revision have this order, so a new table goes at the end.
    tables {
        /// The cluster.
        Cluster(()) = "cluster" in cluster: ClusterRecord,
        /// A node.
        Node(NodeId) = "node" in nodes: NodeRecord,
        /// A network by name.
        Network(String) = "network" in networks: NetworkRecord,
        /// An image by its [`image_key`].
        Image(String) = "image" in images: ImageRecord,
        /// A kernel by name.
        Kernel(String) = "kernel" in kernels: KernelRecord,
        /// A VM.
        Vm(VmId) = "vm" in vms: VmRecord as vm::Vms,
        /// A kept answer by idempotency key.
        Answer(String) = "answer" in answers: KeptAnswer,
        /// The authorities that nodes trust.
        Trust(()) = "trust" in trust: TrustRecord,
        /// A join token by the digest of its secret.
        JoinToken(String) = "join-token" in join_tokens: JoinTokenRecord,
        /// An API token by name.
        ApiToken(String) = "api-token" in api_tokens: ApiTokenRecord,
        /// The policies of a project, or of the cluster.
        Policies(ProjectName) = "policies" in policies: access::PoliciesRecord,
        /// The newest line of the audit log.
        Audit(()) = "audit" in audit: blixard_api::audit::Head,
        /// A project by name.
        Project(ProjectName) = "project" in projects: ProjectRecord,
        /// A named volume.
        Volume(VolumeId) = "volume" in volumes: VolumeRecord as volume::Volumes,
        /// A secret by project and name.
        Secret((ProjectName, String)) = "secret" in secrets: secret::SecretRecord,
        /// A job.
        Job(JobId) = "job" in jobs: JobRecord,
        /// The output of a run by job and number.
        JobOutput((JobId, u64)) = "job-output" in job_outputs: job::OutputRecord,
        /// The version of a resource.
        Version(Resource) = "version" in versions: version::VersionRecord,
        /// The newest rollout of an application by project and name.
        Rollout((ProjectName, String)) = "rollout" in rollouts: application::rollout::RolloutRecord,
        /// The newest recovery.
        Recovery(()) = "restore" in recovery: recovery::RecoveryRecord,
        /// A host that was not compared with the recovered state.
        Unheard(NodeId) = "unheard" in unheard: recovery::UnheardRecord,
        /// How an object differs between the recovered state and the hosts.
        Difference(recovery::Subject) = "difference" in differences: recovery::DifferenceRecord,
        /// A kept disk by node and id.
        Kept((NodeId, VmId)) = "kept" in kept: KeptRecord as volume::kept::KeptDisks,
        /// A service by project and name.
        Service((ProjectName, String)) = "service" in services: service::ServiceRecord,
        /// An address pool by name.
        AddressPool(String) = "address-pool" in address_pools: address::AddressPoolRecord,
        /// An address of a pool that a project has.
        Address(IpAddr) = "address" in addresses: address::AddressRecord,
        /// The node whose host may have an address.
        Holder(IpAddr) = "holder" in holders: address::HolderRecord,
        /// The settings of the mesh.
        Mesh(()) = "mesh" in mesh: mesh::MeshRecord,
        /// A node's place in the mesh.
        Peer(NodeId) = "peer" in peers: mesh::PeerRecord,
        /// The name of the recovery key.
        RecoveryKey(()) = "recovery-key" in recovery_key: backup::RecoveryKeyRecord,
        /// A target for backups by name.
        BackupTarget(String) = "backup-target" in backup_targets: backup::TargetRecord,
        /// A backup.
        Backup(BackupId) = "backup" in backups: backup::BackupRecord,
        /// A restore of a backup by project and id.
        BackupRestore((ProjectName, String)) = "backup-restore" in backup_restores: backup_restore::BackupRestoreRecord,
        /// A schedule of backups or snapshots by project and name.
        Schedule((ProjectName, String)) = "schedule" in schedules: schedule::ScheduleRecord,
        /// How the state itself is backed up.
        StateBackup(()) = "state-backup" in state_backup: state_backup::StateBackupRecord,
        /// A storage by name.
        Storage(String) = "storage" in storages: storage::StorageRecord,
        /// A move to another node.
        Move(MoveId) = "move" in moves: moves::MoveRecord,
        /// A converted record by its stored key, until it replaces the present one.
        Handed(String) = "handed" in handed: upgrade::handover::HandedRecord,
        /// A standby copy.
        Standby(standby::StandbyId) = "standby" in standbys: standby::StandbyRecord as standby::store::Standbys,
        /// A notifier by name.
        Notifier(String) = "notifier" in notifiers: notify::NotifierRecord,
        /// One occurrence of a problem.
        Incident(u64) = "incident" in incidents: notify::IncidentRecord,
        /// The removal of a lost node.
        Removal(NodeId) = "removal" in removals: loss::RemovalRecord,
    }
    compared {
        /// Index of the newest applied log entry.
        revision: u64,
        reserved: network::Reserved,
        /// Published ports.
        ports: network::ports::PortIndex,
        usage: project::Usages,
        answer_ages: apply::AnswerAges,
        plan_bytes: vm::plan_size::PlanBytes,
        address_targets: address::Targets,
        held: address::Held,
        edges: mesh::edges::Edges,
        backup_index: backup::BackupIndex,
        move_index: moves::MoveIndex,
        job_index: job::JobIndex,
        service_index: service::index::ServiceIndex,
        shared_policies: access::SharedPolicies,
    }
    not_compared {
        /// The scheduler's view of the nodes and their free room.
        view: scheduler::View,
        removed: vm::store::Removed,
        standby_due: standby::follow::Due,
        audit_lines: access::audit::NewLines,
        /// The time of the command that is being applied, in milliseconds of Unix time.
        now_ms: u64,
    }
}

/// Unit tests use the node's allocator, because musl's makes the model tests slow.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
