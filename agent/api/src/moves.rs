//! Moves of VMs and volumes between hosts.
//!
//! A move takes a group: VMs, their named volumes, and the snapshots of both. The nodes carry all bytes. An
//! agent describes the group as a list of parts, and opens each part for its node.

pub use blixard_netd_api::Connection;
use blixard_project::ProjectName;
use blixard_vmm_api::migration;
use blixard_vmm_api::{MoveId, VmId, VolumeId};
use serde::{Deserialize, Serialize};

/// Maximum number of ranges in one reply.
pub const RANGES_MAX: usize = 16_384;
/// Maximum number of parts of one move.
pub const PARTS_MAX: usize = 50_000;
/// Offsets, lengths and buffers for a disk are multiples of this, because it may have `O_DIRECT`.
pub const DIRECT_ALIGNMENT: u64 = 4096;

/// The moves in which one host takes part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MovesPlan {
    /// Groups that are being copied to another host. Their VMs and volumes are planned as always. The agent
    /// refuses requests that would change their disks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outgoing: Vec<MovePlan>,
    /// Groups that are being copied to this host. The plan lists their VMs and volumes as they will be after
    /// the handover. If a later plan has them without the move, they belong to this host. If it has neither,
    /// the agent deletes what it has received.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub incoming: Vec<MovePlan>,
    /// Groups that were handed over to another host, and that the plan no longer lists. The agent kills their
    /// VMMs, and leaves their disks as they are.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub departed: Vec<MovePlan>,
}

impl MovesPlan {
    /// Whether there is no move.
    pub fn is_empty(&self) -> bool {
        self.outgoing.is_empty() && self.incoming.is_empty() && self.departed.is_empty()
    }

    /// The outgoing move of a VM or volume.
    pub fn outgoing_of(&self, id: VmId) -> Option<&MovePlan> {
        self.outgoing.iter().find(|moved| moved.has(id))
    }

    /// The incoming move of a VM or volume.
    pub fn incoming_of(&self, id: VmId) -> Option<&MovePlan> {
        self.incoming.iter().find(|moved| moved.has(id))
    }

    /// The move with which a VM or volume has departed.
    pub fn departed_of(&self, id: VmId) -> Option<&MovePlan> {
        self.departed.iter().find(|moved| moved.has(id))
    }
}

/// One move and its group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MovePlan {
    /// Identity of the move.
    pub id: MoveId,
    /// Project of the group.
    pub project: ProjectName,
    /// Its VMs, including the live one and suspended forks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vms: Vec<VmId>,
    /// Its named volumes that are on the host, including snapshots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeId>,
    /// Its named volumes that are on a storage. They are never copied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stored: Vec<VolumeId>,
    /// The VM that keeps running during the move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub live: Option<VmId>,
}

impl MovePlan {
    /// The VMs and volumes of the group.
    pub fn ids(&self) -> impl Iterator<Item = VmId> + '_ {
        let volumes = self.volumes.iter().chain(&self.stored).map(|id| id.untyped());
        self.vms.iter().copied().chain(volumes)
    }

    /// Whether a VM or volume is in the group.
    pub fn has(&self, id: VmId) -> bool {
        self.ids().any(|own| own == id)
    }
}

/// A request about one move. A `part` is an index into [`Manifest::parts`].
///
/// The source refuses with [`NotNow`](crate::ProblemKind::NotNow) until its plan lists the move and all but
/// the live VM are at rest. The target does so until its plan lists the move and it has what the VMs need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MoveRequest {
    /// Source: list the parts. Returns [`MoveReply::Manifest`], the same each time in one run of the agent.
    Describe,
    /// Source: returns [`MoveReply::Stream`] with a read-only regular file or block device. For
    /// [`PartName::Shared`] it is a socket with an archive of the files.
    Read {
        /// The part.
        part: u32,
    },
    /// Source: returns [`MoveReply::Ranges`] with the ranges that may have data. The rest reads as zeros.
    Used {
        /// The part.
        part: u32,
        /// Where to begin: 0, or `next` of the previous reply.
        from: u64,
    },
    /// Source: let the live VM's VMM begin to send, and to record writes to its disks. Returns
    /// [`MoveReply::Stream`] with the socket on which it sends.
    Send,
    /// Source: returns [`MoveReply::Ranges`] with ranges that the guest has written since `Send`, or since
    /// they were last returned. Repeat it until there is none.
    Written {
        /// A part that is [`Changes::Tracked`].
        part: u32,
    },
    /// Source: pass `Round`, `Status`, `Throttle` or `Finish` on to the live VM's VMM. Returns
    /// [`MoveReply::Progress`].
    Vmm(migration::Request),
    /// Source, also after the handover: returns [`MoveReply::Connections`] with those of the live VM.
    Connections,
    /// Target: check the room, create blank parts, and let the live VM's VMM start as a receiver. Returns
    /// [`MoveReply::Done`]. It can be repeated with the same manifest. A lack of room is refused with
    /// [`NoRoom`](crate::ProblemKind::NoRoom).
    Prepare(Manifest),
    /// Target: returns [`MoveReply::Stream`] with a regular file or block device to read and write. A part
    /// reads as zeros at first. For [`PartName::Shared`] it is a socket that takes the archive, and answers
    /// with a `Result<(), Problem>` in JSON when the files are on disk.
    Write {
        /// The part.
        part: u32,
    },
    /// Target: returns [`MoveReply::Stream`] with an archive of the files that it has stored. The archives of
    /// equal files are equal.
    ReadBack {
        /// A part that is [`PartName::Shared`].
        part: u32,
    },
    /// Target: returns [`MoveReply::Stream`] with the socket on which the live VM's VMM receives.
    Receive,
    /// Target, also after the handover: take over connections of the live VM. Returns [`MoveReply::Done`].
    Adopt(Vec<Connection>),
    /// Target: the node has flushed all parts. Make their names and sizes durable. Returns
    /// [`MoveReply::Done`].
    Complete,
}

/// The reply to a [`MoveRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveReply {
    /// The request was carried out.
    Done,
    /// The message carries a descriptor.
    Stream,
    /// The parts of the group.
    Manifest(Manifest),
    /// Ranges of a part.
    Ranges {
        /// Offset and length of each in bytes, in ascending order; at most [`RANGES_MAX`].
        ranges: Vec<(u64, u64)>,
        /// For [`MoveRequest::Used`]: the offset from which there may be more.
        next: Option<u64>,
    },
    /// How far the VMM has got.
    Progress(migration::Progress),
    /// Connections, as netd exports them.
    Connections(Vec<Connection>),
}

/// All that a group has on its host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The parts; at most [`PARTS_MAX`].
    pub parts: Vec<Part>,
    /// What the source's agent has recorded about the group, as JSON for the target's agent.
    pub facts: String,
}

/// A disk or a file that is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// What it is.
    pub name: PartName,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// About how many of these bytes are not in holes.
    pub used_bytes: u64,
    /// Whether it changes during the move.
    pub changes: Changes,
}

/// Whether a part changes during the move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Changes {
    /// It does not.
    Never,
    /// The guest writes to it, and [`MoveRequest::Written`] says where.
    Tracked,
    /// It is a small file that grows or is rewritten. The node compares it again in the pause, and sets its
    /// length.
    Log,
}

/// What a part is. The target's agent checks each name against its plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PartName {
    /// A named volume, or the disk of a VM.
    Disk(VmId),
    /// The files of a shared volume. Its blocks are not copied, because the target's kernel would mount them.
    Shared(VolumeId),
    /// A file.
    File {
        /// The VM, or the snapshot ([`ForkPlan::snapshot`](crate::ForkPlan::snapshot)).
        of: VmId,
        /// Which of its files.
        kind: FileKind,
    },
    /// The copy of a disk in the snapshot of a suspended fork.
    Saved {
        /// See [`ForkPlan::snapshot`](crate::ForkPlan::snapshot).
        snapshot: VmId,
        /// As [`SavedPlan::mount`](crate::SavedPlan::mount). Absent: the VM's own disk.
        mount: Option<usize>,
    },
}

/// The files that move with a VM or a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    /// What a VM has printed on its console.
    ConsoleLog,
    /// The recorded output of its workload.
    OutputLog,
    /// The processors and devices of a suspended VM.
    State,
    /// The memory of a suspended VM.
    Memory,
    /// The processors and devices in a snapshot.
    SnapshotState,
    /// The memory in a snapshot.
    SnapshotMemory,
}
