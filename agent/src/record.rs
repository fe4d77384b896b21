//! The recorded state of a VM, and how each record of the ledger changes it. Pure functions.

use std::collections::BTreeMap;

use blixard_agent_api::{BlobRef, Digest, Epoch, Generation, HostPlan, ProjectName, ProjectStr, Start};
use blixard_vmm_api::control::BootTimes;
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::health::Health;
use blixard_vmm_api::{ExitReason, MoveId, VmId};
use serde::{Deserialize, Serialize};

use crate::disk::SpareDisk;

/// Number of a VM on its host. Its uid is the first uid for VMs plus this number, its context id is 3 plus
/// this number.
pub type Slot = u32;

/// Whether both projects are known and differ. That of a stray or an old disk is not known.
pub fn projects_differ(one: &ProjectStr, other: &ProjectStr) -> bool {
    !one.is_empty() && !other.is_empty() && one != other
}

/// One record of the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "record")]
pub enum Record {
    /// This host has accepted the VM in this placement and given it a slot.
    Admit {
        /// The VM.
        vm: VmId,
        /// Placement.
        epoch: Epoch,
        /// Its slot on this host. A start that takes over a spare VMM repeats the record with a new slot.
        slot: Slot,
        /// The VM has run here before, so its volume holds data.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        ran: bool,
        /// The project to which its volume belongs.
        #[serde(default, skip_serializing_if = "str::is_empty")]
        project: ProjectName,
        /// See [`Recorded::image`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        image: Option<BlobRef>,
        /// See [`Recorded::arrival`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        arrival: Option<Arrival>,
        /// See [`Recorded::saved`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        saved: Option<Box<SavedMemory>>,
    },
    /// The volume is complete and has its final name. From now on a missing volume counts as lost and is not
    /// created again.
    Volume {
        /// The VM.
        vm: VmId,
        /// Size in bytes.
        size_bytes: u64,
        /// See [`Recorded::spare_disk`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        spare: Option<SpareDisk>,
    },
    /// The snapshot from which the first start continues is on disk. From now on a missing snapshot counts as
    /// lost.
    Suspended {
        /// The VM.
        vm: VmId,
    },
    /// The volume is about to be removed from the VM. From now on a missing volume does not count as lost.
    Discard {
        /// The VM.
        vm: VmId,
    },
    /// netd may have a nic of the VM from now on, or no longer has one.
    Nic {
        /// The VM.
        vm: VmId,
        /// Whether the nic may exist.
        exists: bool,
    },
    /// A start begins. Nothing exists for it yet.
    Begin {
        /// The VM.
        vm: VmId,
        /// The start.
        start: Start,
        /// Unix time in milliseconds.
        at_ms: u64,
        /// See [`Recorded::begun_under`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        plan: Option<PlanMark>,
    },
    /// A VMM may exist from now on. This record is flushed before its guest runs.
    Launching {
        /// The VM.
        vm: VmId,
        /// The start.
        start: Start,
        /// Boot id of the host. After a reboot the VMM is certainly gone.
        boot: String,
        /// The volumes to which the VM writes. Empty: only its own.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        writes: Vec<VmId>,
    },
    /// The VMM runs.
    Launched {
        /// The VM.
        vm: VmId,
        /// The start.
        start: Start,
        /// Its process.
        process: ProcessId,
    },
    /// A start has ended or cannot be carried out.
    Ended {
        /// The VM.
        vm: VmId,
        /// How it ended.
        end: Box<StartOutcome>,
    },
    /// Nothing of the VM is left on this host.
    Gone {
        /// The VM.
        vm: VmId,
    },
}

/// Identifies a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanMark {
    cluster: u64,
    restored_at_ms: u64,
    generation: Generation,
}

impl PlanMark {
    /// The mark of this plan.
    pub fn of(&HostPlan { cluster, restored_at_ms, generation, .. }: &HostPlan) -> Self {
        Self { cluster, restored_at_ms, generation }
    }

    /// Whether it comes after this plan. Another cluster, or a restored one, will never send it.
    pub fn follows(self, plan: &HostPlan) -> bool {
        (self.cluster, self.restored_at_ms) == (plan.cluster, plan.restored_at_ms)
            && self.generation > plan.generation
    }
}

/// Marks a VM that is being copied to this host. Its data is not the only copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    /// The move.
    pub id: MoveId,
    /// The VM keeps running on the other host meanwhile.
    pub live: bool,
    /// Its blank disks exist, and the ledger has what the other host knows of its starts.
    pub prepared: bool,
}

/// The memory of a guest that has not run since it was saved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedMemory {
    /// The agent has saved it because the VM was idle.
    pub asleep: bool,
    /// The volumes that are its disks, each with whether it is read-only.
    pub disks: Vec<(VmId, bool)>,
    /// The claims of those on a storage. After a claim has changed, another host may have written.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<VmId, u64>,
    /// Identifies its processors, memory and devices, for a comparison with the plan of a later start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<Digest>,
    /// The last result of its health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// Present if the files hold a stream instead of a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streamed: Option<Streamed>,
    /// The processor features of the guest, if its VMM has told them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Baseline>,
}

/// How the memory of a VM with secrets or virtio-fs is saved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Streamed {
    /// The name of the key with which it is encrypted, if the VM has secrets.
    pub key: Option<String>,
    /// The random part of its nonces.
    pub salt: [u8; 16],
    /// The guest has files open in a share or shared volume.
    pub has_open_files: bool,
    /// The guest sends its file locks to the host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_locks: bool,
}

/// Identifies a process even after its number has been used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// Process id.
    pub pid: i32,
    /// Time of its start in clock ticks since boot (`proc_pid_stat(5)`, field 22).
    pub started: u64,
}

/// Stands for the process of a VMM whose launch was recorded but whose process was never observed.
pub const UNSEEN_PROCESS: ProcessId = ProcessId { pid: 0, started: 0 };

/// How a start ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartOutcome {
    /// The start.
    pub start: Start,
    /// Unix time in milliseconds.
    pub at_ms: u64,
    /// The reason that the VMM recorded, or [`ExitReason::Killed`] if the agent ended it.
    #[serde(default)]
    pub exit: Option<ExitReason>,
    /// How the workload ended.
    #[serde(default)]
    pub workload: Option<WorkloadExit>,
    /// What failed; absent after a normal end.
    #[serde(default)]
    pub fault: Option<String>,
    /// It failed because of the host, not the VM.
    #[serde(default)]
    pub refused: bool,
    /// It ended because the host went down, or could not wake it from its sleep.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interrupted: bool,
    /// It slept because it was idle, and could not wake.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub not_woken: bool,
    /// The guest was ready during this start.
    #[serde(default)]
    pub guest_ready: bool,
    /// When the VM reached each stage of its boot.
    #[serde(default)]
    pub boot: BootTimes,
    /// The workload ended for lack of memory in the guest.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub out_of_memory: bool,
}

/// The recorded state of one VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recorded {
    /// Placement.
    pub epoch: Epoch,
    /// Its slot.
    pub slot: Slot,
    /// The project to which its volume belongs; empty if no plan has named it.
    pub project: ProjectName,
    /// The image with which its volume was last used. The plan may name another one for the next start.
    pub image: Option<BlobRef>,
    /// Size of its volume in bytes, once the volume is complete.
    pub volume_bytes: Option<u64>,
    /// The spare disk that has become its volume. After a power failure the file may have that name again.
    pub spare_disk: Option<SpareDisk>,
    /// A VMM of it has run, or may have, so the volume holds its own data. Until then a fork can start over.
    pub ran: bool,
    /// The snapshot from which its first start continues is on disk.
    pub suspended: bool,
    /// netd may have a nic of it.
    pub nic: bool,
    /// The newest start: number and Unix time in milliseconds.
    pub begun: Option<(Start, u64)>,
    /// The plan that was in effect when it began, and may not have been flushed.
    pub begun_under: Option<PlanMark>,
    /// The VMM of the newest start, once it may exist.
    pub launch: Option<Launch>,
    /// How the newest start ended.
    pub end: Option<Box<StartOutcome>>,
    /// Set until the move that brings it to this host is handed over.
    pub arrival: Option<Arrival>,
    /// Set while the newest start can continue from the files in its folder.
    pub saved: Option<Box<SavedMemory>>,
}

/// A VMM that may exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launch {
    /// The start.
    pub start: Start,
    /// Boot id of the host.
    pub boot: String,
    /// Its process, if the agent saw it run.
    pub process: Option<ProcessId>,
    /// See [`Record::Launching`].
    pub writes: Vec<VmId>,
}

impl Recorded {
    /// The record that admits the VM as it is recorded here.
    pub fn admission(&self, vm: VmId) -> Record {
        let Self { epoch, slot, ran, image, arrival, .. } = *self;
        let (project, saved) = (self.project.clone(), self.saved.clone());
        Record::Admit { vm, epoch, slot, ran, project, image, arrival, saved }
    }

    /// Whether the newest launch was in another boot of the host than `boot`.
    pub fn launched_before(&self, boot: &str) -> bool {
        self.launch.as_ref().is_some_and(|launch| launch.boot != boot)
    }

    /// Whether a VM with a disk of this size, and with or without saved memory, has less than is recorded.
    pub fn lacks_data(&self, volume_bytes: Option<u64>, has_memory: bool) -> bool {
        volume_bytes < self.volume_bytes || (self.saved.is_some() && !has_memory)
    }

    /// The newest start that has begun.
    pub fn begun_start(&self) -> Start {
        self.begun.map_or(Start(0), |(start, _)| start)
    }

    /// The newest start that has ended.
    pub fn ended_start(&self) -> Option<Start> {
        self.end.as_ref().map(|end| end.start)
    }
}

impl Record {
    /// The VM that the record is about.
    pub fn vm(&self) -> VmId {
        match self {
            Self::Admit { vm, .. }
            | Self::Volume { vm, .. }
            | Self::Suspended { vm }
            | Self::Discard { vm }
            | Self::Nic { vm, .. }
            | Self::Begin { vm, .. }
            | Self::Launching { vm, .. }
            | Self::Launched { vm, .. }
            | Self::Ended { vm, .. }
            | Self::Gone { vm } => *vm,
        }
    }

    /// The recorded state of the VM after this record.
    pub fn apply(self, recorded: Option<Recorded>) -> Option<Recorded> {
        let mut now = recorded.unwrap_or_default();
        match self {
            Self::Admit { epoch, slot, ran, project, image, arrival, saved, .. } => {
                now.ran |= ran;
                now.epoch = epoch;
                now.slot = slot;
                now.project = project;
                now.image = image;
                now.arrival = arrival;
                now.saved = saved;
            }
            Self::Volume { size_bytes, spare, .. } => {
                (now.volume_bytes, now.spare_disk) = (Some(size_bytes), spare.or(now.spare_disk));
            }
            Self::Suspended { .. } => now.suspended = true,
            Self::Discard { .. } => (now.volume_bytes, now.spare_disk) = (None, None),
            Self::Nic { exists, .. } => now.nic = exists,
            Self::Begin { start, at_ms, plan, .. } => {
                (now.begun, now.begun_under) = (Some((start, at_ms)), plan);
                now.launch = None;
                now.end = None;
                now.saved = None;
            }
            Self::Launching { start, boot, writes, .. } => {
                now.launch = Some(Launch { start, boot, process: None, writes });
            }
            Self::Launched { start, process, .. } => {
                let (boot, writes) = now.launch.take().map(|l| (l.boot, l.writes)).unwrap_or_default();
                now.launch = Some(Launch { start, boot, process: Some(process), writes });
                now.ran = true;
            }
            Self::Ended { end, .. } => (now.end, now.saved) = (Some(end), None),
            Self::Gone { .. } => return None,
        }
        Some(now)
    }

    /// The shortest list of records that results in `recorded`.
    pub fn of(vm: VmId, recorded: &Recorded) -> Vec<Self> {
        let mut records = vec![recorded.admission(vm)];
        let spare = recorded.spare_disk;
        records.extend(recorded.volume_bytes.map(|size_bytes| Self::Volume { vm, size_bytes, spare }));
        records.extend(recorded.suspended.then_some(Self::Suspended { vm }));
        records.extend(recorded.nic.then_some(Self::Nic { vm, exists: true }));
        let plan = recorded.begun_under;
        records.extend(recorded.begun.map(|(start, at_ms)| Self::Begin { vm, start, at_ms, plan }));
        if let Some(Launch { start, boot, process, writes }) = &recorded.launch {
            records.push(Self::Launching { vm, start: *start, boot: boot.clone(), writes: writes.clone() });
            records.extend(process.map(|process| Self::Launched { vm, start: *start, process }));
        }
        records.extend(recorded.end.clone().map(|end| Self::Ended { vm, end }));
        // `Begin` has cleared it.
        records.extend(recorded.saved.is_some().then(|| recorded.admission(vm)));
        records
    }
}

/// The recorded state of all VMs after these records.
pub fn fold(records: impl IntoIterator<Item = Record>) -> BTreeMap<VmId, Recorded> {
    let mut recorded = BTreeMap::new();
    for record in records {
        let vm = record.vm();
        match record.apply(recorded.remove(&vm)) {
            Some(now) => recorded.insert(vm, now),
            None => None,
        };
    }
    recorded
}
