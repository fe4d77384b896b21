//! The observed state of a host.

use std::collections::{BTreeMap, BTreeSet};

use blixard_project::ProjectName;
use blixard_vmm_api::control::BootTimes;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::health::Health;
use blixard_vmm_api::share::Sharing;
use blixard_vmm_api::{ExitReason, MoveId, VmId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;
use crate::plan::{Epoch, Generation, Start};
use crate::standby::CopyReport;
use crate::storage::StorageState;

/// The observed state of one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    /// Increases with every change of this report. Starts again from the beginning when the agent starts.
    pub revision: u64,
    /// Random number that identifies this run of the agent.
    pub agent_instance: u64,
    /// Generation of the stored plan.
    pub generation: Generation,
    /// VMs on this host, planned or still being removed, ordered by id.
    pub vms: Vec<VmReport>,
    /// Content that is needed but missing. The node must send it.
    pub missing: Vec<BlobRef>,
    /// Content in the agent's store.
    pub blobs: Vec<BlobRef>,
    /// Resources of the host.
    pub capacity: Capacity,
    /// Problems of the host as a whole (netd unreachable, disk full), one sentence each.
    #[serde(default)]
    pub problems: Vec<String>,
    /// The one of these problems that says that netd cannot be reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netd_unreachable: Option<String>,
    /// The agent can write its records only with its [reserve](crate::reserve).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_full_disk: bool,
    /// The host has a lease and the agent enforces it. This is also true after the lease has ended.
    #[serde(default)]
    pub leased: bool,
    /// A copy of a disk takes neither time nor space, because the host has a thin pool or reflinks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_free_copies: bool,
    /// Named volumes that are planned on this host or still being removed, ordered by id. A volume that a
    /// plan no longer lists stays here until it is deleted or kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<VolumeReport>,
    /// Kept disks, which no longer belong to a VM of this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<KeptDisk>,
    /// What the host can share.
    #[serde(default, skip_serializing_if = "Sharing::is_empty")]
    pub sharing: Sharing,
    /// How many PCI devices of each kind the host offers to VMs, whether they are in use or not.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, u32>,
    /// For each kind with a device that the settings list but no VM can get: the cause for the first such
    /// device.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unusable_devices: BTreeMap<String, String>,
    /// The newest result for each planned storage. One is absent until this agent has checked its pool.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub storages: BTreeMap<String, StorageState>,
    /// The processor that this host can give to guests, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<CpuBaseline>,
    /// Moves of which something on this host is still marked as incoming.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub arriving: Vec<MoveId>,
    /// The names of the [keys](crate::memory_key) that the agent waits for. The node must send them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub wanted_keys: BTreeSet<String>,
    /// The copies of the disks of other hosts, by their own ids.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<VmId, CopyReport>,
}

/// The observed state of a named volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReport {
    /// Identity.
    pub id: VolumeId,
    /// Size in bytes; 0 while it does not exist. Once this is not 0, the volume is on disk, and later plans
    /// must say [`exists`](crate::plan::NamedVolumePlan::exists).
    pub size_bytes: u64,
    /// Why it does not exist, does not have its planned size, or is not removed yet. One sentence for people.
    /// The agent keeps trying, unless the volume is lost, or is a copy that has missed its moment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// It existed and is missing. If its storage comes back while the agent is stopped, so does the volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// When this run of the agent copied its data from the original, in milliseconds of Unix time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied_at_ms: Option<u64>,
}

/// A disk that was kept when its VM left this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptDisk {
    /// Identity of the volume, assigned when it was kept. One VM can leave several kept disks.
    pub id: VmId,
    /// The VM that it belonged to.
    pub vm: VmId,
    /// Name of that VM.
    pub name: String,
    /// Project of that VM; empty if no plan had named it.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub project: ProjectName,
    /// Placement of that VM.
    pub epoch: Epoch,
    /// Size in bytes.
    pub size_bytes: u64,
    /// When it was kept, in milliseconds of Unix time.
    pub since_ms: u64,
    /// Its VM continues on this host from a snapshot of its own instead ([`ForkPlan`](crate::ForkPlan)).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub went_back: bool,
    /// A user removed its VM ([`HostPlan::keep`](crate::plan::HostPlan::keep)).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vm_removed: bool,
    /// The image to which it holds the changes. Absent for a named volume, and if it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<BlobRef>,
    /// It was a shared volume, and can become one again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// Its standby was promoted, so it may have writes that exist nowhere else. It never expires, and only
    /// a user can give it to a VM or volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub diverged: bool,
}

impl KeptDisk {
    /// Whether the agent found it without any record. It still has the identity of its VM or named volume,
    /// and nothing else is known about that.
    pub fn is_stray(&self) -> bool {
        self.id == self.vm && self.project.is_empty()
    }
}

/// Resources that a host has for VMs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Processors.
    pub cpus: u32,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// Total disk space for volumes in bytes, as the file system or the thin pool reports it.
    pub disk_bytes: u64,
    /// Free disk space for volumes in bytes.
    pub disk_free_bytes: u64,
}

/// The observed state of one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmReport {
    /// Identity.
    pub vm: VmId,
    /// Placement it belongs to.
    pub epoch: Epoch,
    /// The newest start that has begun; 0 before the first.
    pub start: Start,
    /// Phase of its life cycle.
    pub phase: Phase,
    /// Why it is in this phase: what it waits for, or what failed. One sentence for people.
    #[serde(default)]
    pub reason: Option<String>,
    /// What kind of reason it is, if the cluster acts on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<ReasonKind>,
    /// The guest reported ready in this start.
    #[serde(default)]
    pub guest_ready: bool,
    /// Process id of its VMM, while there is one.
    #[serde(default)]
    pub vmm_pid: Option<i32>,
    /// When this start began, in milliseconds of Unix time.
    #[serde(default)]
    pub started_at_ms: Option<u64>,
    /// When this start ended, in milliseconds of Unix time.
    #[serde(default)]
    pub ended_at_ms: Option<u64>,
    /// Why the VMM ended, when this start has ended.
    #[serde(default)]
    pub exit: Option<ExitReason>,
    /// How the workload ended, when it has.
    #[serde(default)]
    pub workload: Option<WorkloadExit>,
    /// Health of the workload, while the VMM runs and if the plan has a health check. It changes at most once
    /// a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// When the VM reached each stage of its boot, in microseconds of the host's CLOCK_MONOTONIC.
    #[serde(default)]
    pub boot: BootTimes,
    /// Duration of the agent's steps for this start.
    #[serde(default)]
    pub steps: Vec<StepTime>,
    /// Memory charged to the VM's cgroup in bytes, when known.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    /// This start failed because of the host, not the VM. Another host may be able to run it.
    #[serde(default)]
    pub refused: bool,
    /// This start ended because the host went down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interrupted: bool,
    /// Those of [`VmPlan::growing`](crate::VmPlan::growing) that the guest says are getting full, each with
    /// the capacity of its file system in MiB. It changes at most once a second.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filling: Vec<(VmId, u32)>,
    /// The space in MiB that those disks take on the host, if it is known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stored_mib: Vec<(VmId, u64)>,
    /// See [`Shortage::memory_permille`](blixard_vmm_api::shortage::Shortage::memory_permille).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_permille: Option<u16>,
    /// The agent has suspended it because it was idle. Its phase is still [`Phase::Running`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub asleep: bool,
    /// It can move to another host while it runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_migrate: bool,
}

/// The reasons of a VM that programs tell apart. Records of the cluster contain them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReasonKind {
    /// It waits behind other starts of its host.
    Queued,
    /// Its host lacks its image or kernel.
    AwaitsContent,
    /// It waits for a volume, which has a problem.
    VolumeProblem,
    /// One of its processes was killed for lack of memory.
    ProcessKilled,
    /// Its workload has ended for lack of memory.
    WorkloadKilled,
    /// It could not write to a shared database that was open elsewhere. Only stored reasons have it.
    DatabaseInUse,
    /// It keeps running, because its host could not suspend it.
    SuspensionFailed,
    /// It is suspended, and the processor of its host lacks features that its saved memory needs.
    UnfitProcessor,
    /// It slept because it was idle, and has failed because it could not wake.
    NotWoken,
}

impl VmReport {
    /// The report of a VM in this placement before any start.
    pub fn pending(vm: VmId, epoch: Epoch) -> Self {
        Self {
            vm,
            epoch,
            start: Start(0),
            phase: Phase::Pending,
            reason: None,
            cause: None,
            guest_ready: false,
            vmm_pid: None,
            started_at_ms: None,
            ended_at_ms: None,
            exit: None,
            workload: None,
            health: None,
            boot: BootTimes::default(),
            steps: Vec::new(),
            memory_bytes: None,
            refused: false,
            interrupted: false,
            filling: Vec::new(),
            stored_mib: Vec::new(),
            memory_permille: None,
            asleep: false,
            can_migrate: false,
        }
    }
}

/// Phase of a VM's life cycle on one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// Planned, but nothing has been done yet.
    Pending,
    /// Content, volume, nic and cgroup are being prepared. `reason` says what the VM waits for.
    Preparing,
    /// The VMM runs, but the guest is not ready yet.
    Starting,
    /// The guest is ready.
    Running,
    /// Its vCPUs are paused and will resume.
    Paused,
    /// Its snapshot is on disk, and it can continue from there.
    Suspended,
    /// It is being stopped or removed.
    Stopping,
    /// It has ended or was never started. It can be started.
    Stopped,
    /// It could not be started, or a fault ended it. `reason` describes the fault.
    Failed,
}

/// How long one step took.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepTime {
    /// Name of the step, for example `volume`.
    pub step: String,
    /// Begin in microseconds of CLOCK_MONOTONIC.
    pub begin_us: u64,
    /// End in microseconds of CLOCK_MONOTONIC.
    pub end_us: u64,
}
