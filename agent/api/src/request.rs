//! Requests and replies. Each is one message on a connection to `agent.sock`.

use blixard_netd_api::routing::{RoutingStatus, RoutingUpdate};
use blixard_project::ProjectName;
use blixard_vmm_api::outbound::Admission;
use blixard_vmm_api::stats::Sample;
use blixard_vmm_api::{MoveId, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::blob::{BlobRef, Digest};
use crate::capture::{CaptureReply, WantedDisk};
use crate::changes::{PlanChange, ReportChange, ReportVersion};
use crate::memory_key::MemoryKey;
use crate::moves::{MoveReply, MoveRequest};
use crate::plan::{Generation, HostPlan};
use crate::report::HostReport;
use crate::standby::{StandbyReply, StandbyRequest};
use crate::usage::HostUsage;

/// Longest time that [`Request::Observe`] waits, in milliseconds.
pub const OBSERVE_WAIT_MS_MAX: u64 = 60_000;

/// A request of the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Store this plan and make the host match it. Returns [`Reply::Report`] at once.
    Apply(HostPlan),
    /// Like [`Self::Apply`], for the difference from the stored plan. Returns [`Reply::Changes`]. Refused
    /// with [`ProblemKind::NotNow`] if the agent needs the whole plan.
    Change {
        /// The difference.
        change: PlanChange,
        /// The newest report that the node has seen.
        seen: ReportVersion,
    },
    /// Like [`Self::Observe`]. Returns [`Reply::Changes`].
    ObserveChanges {
        /// The newest report that the node has seen.
        seen: ReportVersion,
        /// Longest wait, at most [`OBSERVE_WAIT_MS_MAX`].
        wait_ms: u64,
    },
    /// Returns [`Reply::Plan`].
    StoredPlan,
    /// Returns [`Reply::Report`] as soon as the report is newer than (`agent_instance`, `revision`), or after
    /// `wait_ms`. The progress of a start within its phase may be reported up to a second late.
    Observe {
        /// `agent_instance` of the newest report that the node has seen; 0 for none.
        agent_instance: u64,
        /// `revision` of that report.
        revision: u64,
        /// Longest wait, at most [`OBSERVE_WAIT_MS_MAX`].
        wait_ms: u64,
    },
    /// Renew the lease: VMs with [`OnLeaseEnd::Freeze`](crate::plan::OnLeaseEnd) may run until this moment.
    /// Refused with [`ProblemKind::NotNow`] while the stored plan is older than `generation`. Also refused if
    /// the stored plan names its cluster and another process of the node sent it. Returns [`Reply::Done`].
    Renew {
        /// End of the lease in milliseconds of CLOCK_BOOTTIME, which node and agent share. An earlier end
        /// than the current one changes nothing. Absent: this host no longer has leases.
        until_ms: Option<u64>,
        /// Oldest plan with which the lease is valid.
        generation: Generation,
    },
    /// Pass a change of the routing on to netd. Refused with [`ProblemKind::NotNow`] until the agent has a
    /// plan from this process of the node. Returns [`Reply::Routing`].
    Route(RoutingUpdate),
    /// Store the content of the passed descriptor, a readable regular file. The agent copies and hashes it,
    /// and refuses it if size or digest differ. Returns [`Reply::Done`].
    PutBlob(BlobRef),
    /// Open content that the agent has for reading. Returns [`Reply::Stream`] with a read-only regular file.
    OpenBlob {
        /// Digest of the content.
        digest: Digest,
    },
    /// Open a stream to the exec port of a guest. Returns [`Reply::Stream`] with one connected stream socket.
    OpenExec {
        /// The VM. Its guest must be ready.
        vm: VmId,
    },
    /// Open the console of a VM. Returns [`Reply::Stream`] with one connected stream socket.
    OpenConsole {
        /// The VM. Its VMM must run.
        vm: VmId,
    },
    /// Open the console log of a VM for reading. Returns [`Reply::Stream`] with a read-only file.
    OpenLog {
        /// The VM.
        vm: VmId,
    },
    /// Open the recorded output of a workload for reading ([`blixard_vmm_api::output`]). Returns
    /// [`Reply::Stream`] with a read-only file. Refused if the workload has the console as its terminal.
    OpenOutput {
        /// The VM.
        vm: VmId,
    },
    /// Read the metrics of a VM from its VMM. Returns [`Reply::Metrics`].
    Metrics {
        /// The VM. Its VMM must run.
        vm: VmId,
    },
    /// Read what the kernel counts for all VMs of the host. Returns [`Reply::Usage`]. Agents without cgroups
    /// refuse it.
    Usage,
    /// Like [`Request::Usage`], but read only processor time.
    CpuUsage,
    /// Pass the addresses of an allowed name on to netd. Returns [`Reply::Done`].
    Admit(Admission),
    /// Check the host. Returns [`Reply::Findings`].
    Doctor,
    /// The host shuts down: stop all VMs, and begin no start any more. Returns [`Reply::Done`] when all have
    /// ended. The only request that root may send too. It needs no [protocol number](crate::protocol).
    StopAll {
        /// Time that the VMs have before they are killed, in milliseconds.
        within_ms: u64,
    },
    /// Delete a kept disk. Returns [`Reply::Done`].
    DropVolume {
        /// Identity of the kept disk.
        id: VmId,
    },
    /// Attach a kept disk to a VM that does not run. The VM's current disk becomes a kept one instead.
    /// Returns [`Reply::Done`].
    AttachVolume {
        /// Identity of the kept disk.
        id: VmId,
        /// The VM, which must be planned on this host.
        vm: VmId,
    },
    /// Move a kept disk to another project, so that a named volume of that project can get it. Returns
    /// [`Reply::Done`].
    AssignVolume {
        /// Identity of the kept disk.
        id: VmId,
        /// Its new project.
        project: ProjectName,
    },
    /// Copy a volume and open the copy for reading. Returns [`Reply::Stream`] with a read-only regular file
    /// or block device that contains the whole disk. The copy is removed when the descriptor is closed. It is
    /// consistent as described at [`copy_of`](crate::plan::NamedVolumePlan::copy_of).
    ///
    /// Without a thin pool and without reflinks this takes as long as copying the used blocks.
    ExportVolume {
        /// The volume or kept disk, or the VM with the disk.
        id: VmId,
    },
    /// Fill a planned volume with the content of the passed descriptor: a readable regular file with an ext4
    /// file system, which the agent copies without looking at it. The file may be smaller than the volume,
    /// and its file system grows when it is mounted. Refused unless the plan lists the volume with
    /// [`import`](crate::plan::NamedVolumePlan::import) and it does not exist yet. Returns [`Reply::Done`]
    /// when the volume is on disk.
    ImportVolume {
        /// The volume.
        id: VolumeId,
    },
    /// Put a copy of a volume in the place of the disk of a VM that does not run. The VM's current disk
    /// becomes a kept disk. The start of the VM that follows boots from the copy. Returns [`Reply::Done`].
    RestoreVolume {
        /// The volume or kept disk, which stays as it is.
        id: VmId,
        /// The VM, which must be planned on this host.
        vm: VmId,
    },
    /// Copy disks for a backup, and open the copies. Returns [`Reply::Captured`]. The disks to which a
    /// running VM writes are from one instant; disks of two running VMs are refused. Without a thin pool and
    /// without reflinks this takes as long as copying the changed segments.
    Capture {
        /// At most [`CAPTURED_DISKS_MAX`](crate::capture::CAPTURED_DISKS_MAX) different disks.
        disks: Vec<WantedDisk>,
    },
    /// Create an empty file without a name beside the volumes. Returns [`Reply::Stream`] with one descriptor
    /// to write it and one to read it. If the first one is closed by then, an import of the second one takes
    /// the file instead of copying it. Refused on a host with a thin pool.
    OpenImport,
    /// Like [`Request::RestoreVolume`], with a copy of the passed descriptor: a readable regular file with an
    /// ext4 file system, which the agent does not look at. Returns [`Reply::Done`].
    ImportDisk {
        /// The VM, which must be planned on this host. It need not have run before.
        vm: VmId,
    },
    /// Keep this key in memory. Returns [`Reply::Done`].
    PutKey {
        /// The entry of [`HostReport::wanted_keys`] for which it is sent.
        wanted: String,
        /// The key.
        key: MemoryKey,
    },
    /// Carry out a step of a move. Returns [`Reply::Move`].
    Move {
        /// The move, which the plan lists.
        id: MoveId,
        /// The step.
        request: MoveRequest,
    },
    /// Open disks for a standby. Returns [`Reply::Standby`].
    Standby(StandbyRequest),
}

/// The reply to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The request was carried out.
    Done,
    /// The observed state of the host.
    Report(Box<HostReport>),
    /// What has changed in it.
    Changes(Box<ReportChange>),
    /// The stored plan; an empty one before the first.
    Plan(Box<HostPlan>),
    /// The message carries a descriptor.
    Stream,
    /// The message carries one descriptor for each disk.
    Captured(CaptureReply),
    /// The metrics of a VM.
    Metrics(Vec<Sample>),
    /// The use of all VMs of the host.
    Usage(HostUsage),
    /// The results of the checks.
    Findings(Vec<Finding>),
    /// The state of the routing.
    Routing(RoutingStatus),
    /// The result of a step of a move.
    Move(MoveReply),
    /// The result of a request about standbys, which may carry descriptors.
    Standby(StandbyReply),
    /// The request was refused.
    Refused(Problem),
}

/// Why a request was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Problem {
    /// Kind, for programs.
    pub kind: ProblemKind,
    /// What happened and why, for people.
    pub message: String,
}

/// Kinds of problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The request itself is wrong; repeating it does not help.
    Invalid,
    /// An older plan than the stored one.
    Stale,
    /// The VM or volume is not on this host.
    NotFound,
    /// The VM is not in a phase in which this is possible.
    NotNow,
    /// The host has a problem. Repeating the request may help.
    Host,
    /// The agent makes as many copies as it can.
    Busy,
    /// The host lacks the disk space for a move.
    NoRoom,
    /// The processor lacks features that saved memory of a move needs.
    UnfitProcessor,
}

/// The result of one check of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// Name of the check, for example `cgroup v2`.
    pub check: String,
    /// How serious it is.
    pub state: FindingState,
    /// What was found.
    pub found: String,
    /// How to fix it, if something must be fixed.
    #[serde(default)]
    pub fix: Option<String>,
    /// What was found, if programs act on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<FindingCode>,
}

/// The findings that programs tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingCode {
    /// The host runs small guests, but no Linux.
    SmallGuestsOnly,
    /// The settings switch templates off, so no VM starts warm.
    TemplatesOff,
    /// A template is being made or checked, so a later start may be warm.
    TemplatesBusy,
    /// The template that was last asked for does not fit.
    TemplatesFull,
}

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingState {
    /// Good.
    Ok,
    /// VMs can run, with restrictions.
    Warning,
    /// VMs cannot run like this.
    Bad,
}
