//! The desired and the observed state of a VM, from which its steps follow.

use blixard_agent_api::{Epoch, Inactive, Run, Start, VmPlan};
use blixard_vmm_api::MoveId;

/// The desired state of a VM: the parts of its plan that determine the steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Desired {
    /// Placement.
    pub epoch: Epoch,
    /// Start.
    pub start: Start,
    /// True to run, false to be stopped.
    pub run: bool,
    /// It has a nic.
    pub nic: bool,
    /// Size of its volume in bytes; 0 if it needs none.
    pub volume_bytes: u64,
    /// It is a fork, which continues from a snapshot of another VM in its first start.
    pub fork: bool,
    /// The cluster knows that a volume was created for this placement.
    pub has_volume: bool,
    /// Its part in a move.
    pub role: Role,
    /// A user has paused or suspended it.
    pub inactive: Option<Inactive>,
    /// It sleeps when it is idle.
    pub may_sleep: bool,
    /// How its guest ends when it is stopped or gets a new start.
    pub stopping: Stopping,
}

/// The part that a VM has in a move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// None.
    #[default]
    Resident,
    /// It is being copied to another host.
    Outgoing {
        /// The move.
        id: MoveId,
        /// It keeps running meanwhile.
        live: bool,
    },
    /// It is being copied to this host.
    Incoming {
        /// The move.
        id: MoveId,
        /// It keeps running meanwhile.
        live: bool,
    },
    /// It was handed over to another host.
    Departed,
}

/// How a VM is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopping {
    /// Its guest has time to shut down.
    Graceful,
    /// It is killed.
    AtOnce,
    /// The host shuts down. Saved memory survives that.
    WithHost,
}

/// Whether the guest in a VMM runs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Guest {
    /// The VMM has not said it, or the agent cannot change it now.
    #[default]
    Unknown,
    /// It runs.
    Running,
    /// It stands still until the agent resumes it.
    Paused,
}

impl Desired {
    /// The desired state in a plan.
    pub fn of(plan: &VmPlan) -> Self {
        Self {
            epoch: plan.epoch,
            start: plan.start,
            run: plan.run == Run::Running,
            nic: plan.nic.is_some(),
            volume_bytes: plan.volume.size_bytes,
            fork: plan.fork.is_some(),
            has_volume: plan.has_volume,
            role: Role::Resident,
            inactive: plan.inactive,
            may_sleep: plan.idle_suspend_ms.is_some(),
            stopping: match (plan.run, plan.replace_grace_ms) {
                (Run::Stopped { grace_ms: 0 }, _) | (Run::Running, Some(0)) => Stopping::AtOnce,
                _ => Stopping::Graceful,
            },
        }
    }
}

/// The observed state of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is one independent thing that is there or not")]
pub struct Observed {
    /// Its VMM is alive.
    pub vmm: bool,
    /// Progress of ending the VMM.
    pub stop: StopProgress,
    /// The newest launch is over, even if no process was recorded for it: the host has rebooted since, or
    /// this agent saw the VMM end, or the launch must not be repeated.
    pub launch_over: bool,
    /// Size of its volume in bytes.
    pub volume_bytes: Option<u64>,
    /// Its volume may exist, complete or unfinished.
    pub storage: bool,
    /// Its nic exists, or may exist.
    pub nic: bool,
    /// The nic's TAP is open, ready to be passed to a VMM.
    pub tap: bool,
    /// Its cgroup exists.
    pub cgroup: bool,
    /// Its folder of sockets exists.
    pub sockets: bool,
    /// Its folder of files (console log, exit record) exists.
    pub files: bool,
    /// All content that it needs is here.
    pub content: bool,
    /// The network of its nic exists.
    pub network: bool,
    /// The snapshot from which it continues.
    pub snapshot: SnapshotState,
    /// A volume of this placement was kept when the VM left this host.
    pub kept: bool,
    /// A user removed the VM, so its volume is no longer needed.
    pub removed: bool,
    /// It was handed over to another host, which may still need what is here.
    pub departed: bool,
    /// Its VMM has ended, and no step has handled that yet.
    pub exited: bool,
    /// Whether its guest runs.
    pub guest: Guest,
    /// Its guest is ready.
    pub ready: bool,
    /// The move for which its VMM sends it.
    pub sends: Option<MoveId>,
    /// The last step has failed.
    pub failing: bool,
    /// It has files with saved memory, valid or not.
    pub memory: bool,
    /// One of its volumes has got another claim since that memory was saved.
    pub reclaimed: bool,
    /// The plan has a newer start than that memory, with the same processors, memory and devices.
    pub same_machine: bool,
    /// An attempt to suspend it has failed a short time ago.
    pub not_suspended: bool,
    /// The VMM that receives it cannot be launched.
    pub not_received: bool,
    /// It has not been used for long enough to sleep.
    pub idle: bool,
    /// A packet or a request waits for it to wake.
    pub wanted: bool,
    /// A packet on its TAPs would wake it.
    pub listening: bool,
}

/// State of the snapshot of a fork.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SnapshotState {
    /// There is none.
    #[default]
    Absent,
    /// A worker is busy with it, or with another snapshot of the same VM.
    Busy,
    /// It is complete, but does not survive a reboot of the host.
    Complete,
    /// It is complete and flushed to disk.
    Flushed,
}

/// Progress of ending a VMM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StopProgress {
    /// It was not asked to end.
    #[default]
    NotAsked,
    /// It was asked to end, and still has time.
    Asked,
    /// Its time to end is over.
    Overdue,
    /// It was killed, or will be when its guest has flushed its disks.
    Killed,
}
