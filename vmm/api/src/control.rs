//! Requests to a running VMM, its replies, and the events it sends.
//!
//! One request or event is one JSON SEQPACKET datagram of at most [`MESSAGE_BYTES_MAX`] bytes on a connection
//! to the control socket. Each request gets exactly one [`Reply`] on its connection, in order. After
//! [`Request::Subscribe`] the connection also carries [`Event`]s. Some requests carry descriptors
//! (`SCM_RIGHTS`), at most [`crate::snapshot::DESCRIPTORS_MAX`]. Any number of clients may connect and
//! disconnect without any effect on the VM.
//!
//! A VMM keeps running while its agent is upgraded. So fields are only added, with a default, and a reader
//! ignores fields that it does not know.

use serde::{Deserialize, Serialize};

use crate::changes::Changes;
use crate::cpu::CpuBaseline;
use crate::exit::ExitReason;
use crate::guest::WorkloadExit;
use crate::health::Health;
use crate::id::VmId;
use crate::migration::{self, Migration, Progress};
use crate::shortage::Shortage;
use crate::snapshot::{SnapshotKind, SnapshotMade};
use crate::standby::Tracking;
use crate::stats::Samples;

/// Longest message in bytes, either way.
pub const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// A request to a running VMM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Returns [`Reply::Status`].
    Status,
    /// Returns [`Reply::Status`], then sends an [`Event`] for each later change.
    Subscribe,
    /// Stops all vCPUs until [`Request::Resume`]. Refused while there is a [`Status::storage_problem`]. Has
    /// no effect on a paused VM.
    Pause,
    /// Lets all vCPUs run. On a running VM it only discards what [`Request::PreCopy`] has copied. Refused
    /// while the VM is [sealed](migration::Stage::Sealed).
    Resume,
    /// Ends a [`Request::Pause`] like [`Request::Resume`], but keeps what [`Request::PreCopy`] has copied and
    /// what [`Request::TakeWritten`] tracks. With short pauses a client slows a guest that writes faster than
    /// it is copied. Has no effect on a running VM. Refused while the VM is migrated.
    Proceed,
    /// Asks the guest over the guest link to end its workload and power off. Does not wait for it.
    Stop,
    /// Ends the VM at once with [`ExitReason::Killed`]. The reply may or may not arrive.
    Kill,
    /// Returns [`Reply::Stats`].
    Stats,
    /// Returns [`Reply::Cpu`].
    Cpu,
    /// Writes a snapshot to the two files that are passed with the request: state, then memory. Both must be
    /// regular files that are open for writing; their content is replaced. Returns [`Reply::Snapshot`].
    ///
    /// A running VM is paused for the snapshot and then resumed; a paused VM stays paused. To copy its disks
    /// at the same moment, send [`Request::Pause`], whose reply says that all I/O is at rest, copy the disks,
    /// then send this request.
    Snapshot(SnapshotKind),
    /// Copies a piece of memory while the VM runs, and returns [`Reply::PreCopied`]. Repeat it until little
    /// is left ([`crate::snapshot::pre_copy`]) to shorten the pause of the snapshot that follows.
    ///
    /// Pass the memory file of that [`Self::Snapshot`] with each of these requests. Another file starts the
    /// copy again. [`Self::Resume`] discards what was copied.
    PreCopy,
    /// Returns which pieces of a disk were written since the previous call ([`Reply::Written`]), at most a
    /// few thousand runs of them. Repeat it until the reply is empty. The first call starts the tracking and
    /// returns nothing; [`Self::Resume`] ends it. With this a client copies a disk while the VM runs, and
    /// during the pause only what has changed since.
    TakeWritten {
        /// The disk.
        id: String,
    },
    /// Returns which segments of a disk were changed since the previous call or the start of the VMM
    /// ([`Reply::Changes`]). Repeat it while the reply has [`RUNS_MAX`](crate::changes::RUNS_MAX) runs. A
    /// write in flight is also in the next reply. No other request affects this record.
    TakeChanges {
        /// The disk.
        id: String,
        /// A number other than 0, which the next reply or the exit record repeats.
        token: u64,
    },
    /// Writes the working set to the file that is passed with the request: the pages that were written since
    /// a restore with [`crate::snapshot::MemoryConfig::track_writes`], except whole blocks of 2 MiB. For a
    /// template it also lists the pages that were only read.
    WorkingSet,
    /// Reads the size of a disk's backing again and notifies the guest. If the backing has shrunk, the end of
    /// the disk is lost.
    ResizeDisk {
        /// The disk.
        id: String,
    },
    /// Replaces the backing of a disk by the descriptor that is passed with the request. Guest requests in
    /// flight finish on the old backing before the reply; all later ones go to the new backing.
    SwapDisk {
        /// The disk.
        id: String,
    },
    /// Sets the target size of the balloon. The guest follows as fast as it can; the counters of
    /// [`Self::Stats`] show how far it is.
    SetBalloon {
        /// Memory that the guest must give up, in MiB; less than all of it.
        mib: u32,
    },
    /// Asks the guest to report its free pages once, and releases them. This ends by itself; until then
    /// `balloon.hinting` of [`Self::Stats`] is 1.
    StartHinting,
    /// Ends free page hinting before the guest has reported all free pages.
    StopHinting,
    /// Returns [`Reply::Metrics`].
    Metrics {
        /// Index of the first sample wanted. Start at 0, then pass the number of samples received so far,
        /// until it equals [`Samples::total`].
        from: u32,
    },
    /// Stops the virtiofsd of a file system, and has it write its state to the descriptor that is passed with
    /// the request. The VM must be paused. Once all file systems are saved, the VM can be
    /// [sent](Self::Migrate). [`Self::Resume`] lets the daemons continue.
    SaveFileSystem {
        /// The tag of the device.
        tag: String,
    },
    /// A step of a live migration to another VMM.
    Migrate(migration::Request),
    /// Makes the SEQPACKET socket that is passed with the request the channel of the
    /// [standby](crate::standby), and closes the previous one.
    OpenStandby {
        /// The period that begins, unless the VMM records writes for a standby already.
        period: u64,
    },
    /// Like [`crate::standby::Request::Disarm`].
    Disarm {
        /// A committed claim.
        claim: u64,
    },
    /// The VM has no standby any more: disarms the VMM, closes the channel, and forgets the writes.
    EndStandby,
}

/// The reply to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "a message lives only while it is handled")]
pub enum Reply {
    /// Done.
    Done,
    /// The state of the VM.
    Status(Status),
    /// Counters by name, for example `blk.root.read_bytes`. They only grow while the process lives, except
    /// for gauges such as `blk.root.in_flight` and the memory statistics that the guest reports through its
    /// balloon.
    Stats(std::collections::BTreeMap<String, u64>),
    /// The processor features that the guest has. A host needs them all to continue it from saved memory.
    Cpu(CpuBaseline),
    /// The snapshot is written.
    Snapshot(SnapshotMade),
    /// A piece of memory is copied.
    PreCopied {
        /// Bytes that a snapshot would have to write now: memory that was not copied yet, and memory that
        /// changed after it was copied. The latter is counted only when little of the former is left.
        left_bytes: u64,
    },
    /// The pieces of a disk that were written, of [`crate::snapshot::DISK_PIECE`] bytes each.
    Written {
        /// The first piece and the number of pieces of each run, in ascending order.
        runs: Vec<(u32, u32)>,
    },
    /// The segments of a disk that were changed.
    Changes(Changes),
    /// One page of all counters and histograms, by device and queue.
    Metrics(Samples),
    /// How far the migration is.
    Migrating(Progress),
    /// The request was refused.
    Refused {
        /// What is wrong with the request, or why it is not possible now.
        reason: String,
    },
}

/// State of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Identity, as configured.
    pub vm: VmId,
    /// Whether it runs.
    pub phase: Phase,
    /// The guest's init reported ready.
    #[serde(default)]
    pub guest_ready: bool,
    /// How the workload ended, once it has.
    #[serde(default)]
    pub workload: Option<WorkloadExit>,
    /// The problem that the guest's init reported, at most 512 bytes.
    #[serde(default)]
    pub guest_problem: Option<String>,
    /// What is wrong with the storage behind a disk, as one sentence. While that storage is full, the VM is
    /// paused; it resumes by itself when there is room again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_problem: Option<String>,
    /// Health of the workload, if the guest has a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Times of the boot.
    #[serde(default)]
    pub times: BootTimes,
    /// Version of the Landlock ABI that restricts the VMM in addition to its seccomp filters. Absent: the
    /// host's kernel has no Landlock.
    #[serde(default)]
    pub landlock: Option<u32>,
    /// The system's error number if a disk did not get io_uring. Requests to that disk block other devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io_uring_errno: Option<i32>,
    /// What the guest lacks.
    #[serde(default, skip_serializing_if = "Shortage::is_none")]
    pub shortage: Box<Shortage>,
    /// The migration that the VMM takes part in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    /// The VMM can send this VM while it runs. False for an older VMM, and for a VM with virtio-fs.
    #[serde(default)]
    pub can_migrate: bool,
    /// The guest has got secrets in this start. A change of this field causes no event.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_secrets: bool,
    /// How the VMM records writes for a standby, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Tracking>,
}

/// Whether the vCPUs of a VM run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// vCPUs run.
    Running,
    /// vCPUs are stopped until they are resumed.
    Paused,
}

/// Moments of a boot in microseconds of CLOCK_MONOTONIC of the host; absent when not reached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BootTimes {
    /// `main` of the VMM began.
    #[serde(default)]
    pub process_start_us: Option<u64>,
    /// The first vCPU was about to run its first instruction.
    #[serde(default)]
    pub vcpu_start_us: Option<u64>,
    /// First byte on the serial console.
    #[serde(default)]
    pub first_serial_us: Option<u64>,
    /// The guest's init connected to the guest link (it does so before it mounts the root).
    #[serde(default)]
    pub init_start_us: Option<u64>,
    /// The guest's init reported ready.
    #[serde(default)]
    pub guest_ready_us: Option<u64>,
    /// The guest wrote 123 to the boot timer.
    #[serde(default)]
    pub boot_timer_us: Option<u64>,
}

/// A notification to subscribers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "a message lives only while it is handled")]
pub enum Event {
    /// The [`Status`] after a change. One event may cover several changes.
    Changed(Status),
    /// The VM has ended; the process exits next and the connection closes.
    Exited(ExitReason),
}

/// A message that a client receives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FromVmm {
    /// Reply to the oldest request that has none yet.
    Reply(Reply),
    /// Notification, after [`Request::Subscribe`].
    Event(Event),
}
