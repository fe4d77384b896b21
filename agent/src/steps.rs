//! Derives the steps for a VM from its desired, recorded and observed state. Pure: no clock, no randomness,
//! no I/O.
//!
//! The steps are derived again after each one. So a completed step is no longer in the list, and a plan that
//! changes in between takes effect at the next step. Every step may be repeated.

use blixard_agent_api::{Epoch, Run, Start, VmPlan};

use crate::record::Recorded;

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

/// One step for one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Record the placement and give the VM a slot.
    Admit,
    /// Record that this start begins.
    Begin(Start),
    /// Take the snapshot from which a fork continues.
    TakeSnapshot,
    /// Flush that snapshot to disk, and record it.
    FlushSnapshot,
    /// Create the volume if there is none, and record it. A fork gets a copy of its snapshot's volume.
    MakeVolume,
    /// Make the volume as large as planned.
    GrowVolume,
    /// Create the folders for sockets and files.
    MakeFolders,
    /// Create the nic and open its TAP.
    OpenNic,
    /// Create the cgroup with its limits.
    MakeCgroup,
    /// Start the VMM.
    Launch,
    /// Record that this start has failed.
    Fail(Fault),
    /// Ask the VMM to end gracefully.
    AskToStop,
    /// Kill the VMM. If a disk outlives it, its guest may flush first.
    Kill,
    /// Record how the VMM ended.
    RecordExit,
    /// Remove the nic.
    RemoveNic,
    /// Remove the cgroup.
    RemoveCgroup,
    /// Remove the folder of sockets.
    RemoveSockets,
    /// Delete the volume.
    RemoveVolume,
    /// Turn the volume into a kept volume, which has an identity of its own.
    KeepVolume,
    /// Return the volume that was kept when the VM left this host.
    ReturnVolume,
    /// Remove the folder of files.
    RemoveFiles,
    /// Record that nothing is left, which frees the slot.
    Forget,
}

impl Step {
    /// Whether the step changes the VM's own volume.
    pub fn uses_volume(&self) -> bool {
        matches!(
            self,
            Self::MakeVolume | Self::GrowVolume | Self::RemoveVolume | Self::KeepVolume | Self::ReturnVolume
        )
    }
}

/// Why a start must fail, as far as the agent can see without trying.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The volume was created earlier and is missing.
    VolumeMissing,
    /// The VM was suspended and its snapshot is missing.
    SnapshotMissing,
    /// The volume is smaller than it was.
    VolumeSmaller {
        /// Size in bytes.
        observed: u64,
        /// Recorded size in bytes.
        recorded: u64,
    },
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::VolumeMissing => f.write_str(
                "its volume is missing: it was made here and is gone (is the agent's state folder mounted?)",
            ),
            Self::VolumeSmaller { observed, recorded } => {
                write!(f, "its volume has {observed} bytes and had {recorded}: the end of it is missing")
            }
            Self::SnapshotMissing => f.write_str("its memory is missing: its snapshot on this host is gone"),
        }
    }
}

/// The steps for one VM, in order. An empty list means that the VM is as desired, or that it waits for an
/// event.
pub fn steps(desired: Option<Desired>, recorded: Option<&Recorded>, observed: &Observed) -> Vec<Step> {
    let Some(desired) = desired else { return removal(recorded, observed) };
    let Some(recorded) = recorded else {
        let ran = has_history(desired, observed);
        let mut steps = vec![Step::Admit];
        steps.extend(running(
            desired,
            &Recorded { epoch: desired.epoch, ran, ..Recorded::default() },
            observed,
        ));
        return steps;
    };
    if desired.epoch < recorded.epoch {
        return vec![];
    }
    if desired.epoch > recorded.epoch {
        // The VM has been placed again since. The new placement starts without anything of the older one.
        // Only a VM that returns to a snapshot keeps its logs, which show what went wrong.
        let mut steps = removal(Some(recorded), observed);
        steps.retain(|step| !(desired.fork && matches!(step, Step::RemoveFiles)));
        return steps;
    }
    let mut steps = Vec::new();
    if observed.vmm {
        let of = recorded.launch.as_ref().map(|l| l.start);
        // No record explains this VMM, so kill it without asking.
        if of.is_none() {
            steps.extend(kill(observed));
        } else if !desired.run || of < Some(desired.start) {
            steps.extend(end(observed));
        } else if is_small(desired, observed) {
            steps.push(Step::GrowVolume);
        }
        return steps;
    }
    if let Some(launch) = &recorded.launch
        && recorded.ended_start() < Some(launch.start)
    {
        // The VMM was launched, or it is unknown whether it was. Either way this start is over.
        if launch.process.is_some() || observed.launch_over {
            steps.push(Step::RecordExit);
            return steps;
        }
        // The agent died while it launched the VMM, and there is neither a process nor an exit record. So
        // carry out the start again.
    }
    if observed.kept
        && recorded.begun.is_none()
        && recorded.volume_bytes.is_none()
        && observed.volume_bytes.is_none()
    {
        return vec![Step::ReturnVolume];
    }
    if desired.run {
        steps.extend(running(desired, recorded, observed));
    } else {
        steps.extend(tidy(observed));
        if desired.fork && !recorded.ran && desired.start == Start(0) && recorded.end.is_none() {
            steps.extend(suspended(recorded, observed));
        }
    }
    steps
}

/// Whether a VM without a record has run in this placement before. Then it must start neither as a fork nor
/// with an empty volume. This happens when the ledger was lost, and when the VM had left this host for a
/// while.
pub fn has_history(desired: Desired, observed: &Observed) -> bool {
    desired.has_volume || observed.kept || observed.volume_bytes.is_some()
}

/// Whether the volume is there and must grow.
fn is_small(desired: Desired, observed: &Observed) -> bool {
    observed.volume_bytes.is_some_and(|bytes| bytes < desired.volume_bytes)
}

/// How to take the volume from its VM: delete it if no VMM can have written to it or if a user removed the
/// VM, else keep it.
fn part_with_volume(recorded: &Recorded, observed: &Observed) -> Step {
    let written = recorded.ran || recorded.launch.is_some();
    if written && !observed.removed { Step::KeepVolume } else { Step::RemoveVolume }
}

/// The next step toward a suspended VM, which can continue at any time.
fn suspended(recorded: &Recorded, observed: &Observed) -> Option<Step> {
    match observed.snapshot {
        SnapshotState::Absent if recorded.suspended => Some(Step::Fail(Fault::SnapshotMissing)),
        // This volume belongs to a snapshot that is gone.
        SnapshotState::Absent if recorded.volume_bytes.is_some() => {
            Some(part_with_volume(recorded, observed))
        }
        SnapshotState::Absent => Some(Step::TakeSnapshot),
        SnapshotState::Complete => Some(Step::FlushSnapshot),
        SnapshotState::Flushed if !recorded.suspended => Some(Step::FlushSnapshot),
        SnapshotState::Busy | SnapshotState::Flushed => None,
    }
}

/// Steps toward a running VMM, when there is none.
fn running(desired: Desired, recorded: &Recorded, observed: &Observed) -> Vec<Step> {
    let over = recorded.begun_start() > desired.start || recorded.ended_start() >= Some(desired.start);
    if !desired.run || over || desired.start == Start(0) {
        return tidy(observed);
    }
    let fork = desired.fork && !recorded.ran;
    // An agent may have died while it launched a VMM. That VMM may have changed the volume, which then no
    // longer fits the memory.
    let touched = recorded.launch.is_some();
    let lost = observed.snapshot == SnapshotState::Absent;
    // A suspended VM keeps its volume even when its memory is lost.
    let there = recorded.volume_bytes.is_some() || observed.volume_bytes.is_some();
    if fork && there && (touched || lost) && !(lost && recorded.suspended) {
        return vec![part_with_volume(recorded, observed)];
    }
    let mut steps = Vec::new();
    if recorded.begun_start() != desired.start || (fork && touched) {
        steps.push(Step::Begin(desired.start));
    }
    let needs_volume = desired.volume_bytes > 0;
    if needs_volume && (recorded.volume_bytes.is_some() || recorded.ran) && observed.volume_bytes.is_none() {
        steps.push(Step::Fail(Fault::VolumeMissing));
        return steps;
    }
    if let (Some(recorded), Some(observed)) = (recorded.volume_bytes, observed.volume_bytes)
        && observed < recorded
    {
        steps.push(Step::Fail(Fault::VolumeSmaller { observed, recorded }));
        return steps;
    }
    // The first start of a fork needs the disk as it was in the snapshot.
    if !fork && is_small(desired, observed) {
        steps.push(Step::GrowVolume);
    }
    if !observed.content || (fork && observed.snapshot == SnapshotState::Busy) {
        return steps;
    }
    if fork && lost {
        if recorded.suspended {
            // Another snapshot would be from another moment.
            steps.push(Step::Fail(Fault::SnapshotMissing));
            return steps;
        }
        steps.push(Step::TakeSnapshot);
    }
    if needs_volume && recorded.volume_bytes.is_none() {
        steps.push(Step::MakeVolume);
    }
    if !observed.sockets || !observed.files {
        steps.push(Step::MakeFolders);
    }
    if !observed.cgroup {
        steps.push(Step::MakeCgroup);
    }
    if desired.nic && !observed.network {
        return steps;
    }
    if desired.nic && !observed.tap {
        steps.push(Step::OpenNic);
    }
    steps.push(Step::Launch);
    steps
}

/// Ends a VMM: asks, waits, kills.
fn end(observed: &Observed) -> Vec<Step> {
    match observed.stop {
        StopProgress::NotAsked => vec![Step::AskToStop],
        StopProgress::Asked | StopProgress::Killed => vec![],
        StopProgress::Overdue => vec![Step::Kill],
    }
}

fn kill(observed: &Observed) -> Vec<Step> {
    if observed.stop == StopProgress::Killed { vec![] } else { vec![Step::Kill] }
}

/// Removes what a VM needs only while it has a VMM.
fn tidy(observed: &Observed) -> Vec<Step> {
    let mut steps = Vec::new();
    if observed.nic || observed.tap {
        steps.push(Step::RemoveNic);
    }
    if observed.cgroup {
        steps.push(Step::RemoveCgroup);
    }
    if observed.sockets {
        steps.push(Step::RemoveSockets);
    }
    steps
}

/// Removes everything of a VM.
fn removal(recorded: Option<&Recorded>, observed: &Observed) -> Vec<Step> {
    if observed.vmm {
        return kill(observed);
    }
    let mut steps = tidy(observed);
    // A volume without a record may hold a user's data, so it stays.
    if let Some(recorded) = recorded.filter(|_| observed.storage) {
        steps.push(part_with_volume(recorded, observed));
    }
    if observed.files {
        steps.push(Step::RemoveFiles);
    }
    if recorded.is_some() {
        steps.push(Step::Forget);
    }
    steps
}
