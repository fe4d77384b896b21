//! Derives the steps for a VM from its desired, recorded and observed state. Pure: no clock, no randomness,
//! no I/O.
//!
//! The steps are derived again after each one. So a completed step is no longer in the list, and a plan that
//! changes in between takes effect at the next step. Every step may be repeated.

mod arrival;
mod guest;
mod inputs;
mod saved;

use blixard_agent_api::Start;

use crate::record::Recorded;

pub use inputs::{Desired, Guest, Observed, Role, SnapshotState, StopProgress, Stopping};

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
    /// Start a VMM that receives the VM from another host.
    Receive,
    /// Clear the mark of an incoming VM, and publish its ports.
    Arrive {
        /// Also resume its guest.
        resume: bool,
    },
    /// Tell the VMM that its move has failed.
    CancelMove,
    /// Pause the guest.
    Pause,
    /// Resume the guest.
    Resume,
    /// Pause the guest, save its memory, and record that.
    Suspend,
    /// End the VMM of a VM whose memory is saved.
    CloseVmm,
    /// Handle the end of a VMM that is not the end of its start.
    ForgetVmm,
    /// Watch the TAPs of a sleeping VM.
    Listen,
    /// Record that a sleeping VM is suspended now, so that its memory stays if it cannot continue.
    KeepMemory,
    /// Start a VMM from the saved memory, with its guest paused.
    Wake,
    /// Record that the saved memory is invalid, because the guest is about to run.
    DropMemory,
    /// Delete the saved memory, and record that the start has ended.
    DiscardMemory,
    /// Delete saved memory that is invalid.
    RemoveMemory,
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
    /// Turn the volume into a kept disk, which has an identity of its own.
    KeepVolume,
    /// Return the volume that was kept when the VM left this host.
    ReturnVolume,
    /// Remove the folder of files.
    RemoveFiles,
    /// Record that nothing is left, which frees the slot.
    Forget,
}

impl Step {
    /// Whether the step starts a VMM.
    pub fn launches(&self) -> bool {
        matches!(self, Self::Launch | Self::Receive | Self::Wake)
    }

    /// Whether the step must wait while another thread copies the VM, which pauses and resumes it.
    pub fn needs_guest(&self) -> bool {
        matches!(self, Self::Pause | Self::Resume | Self::Suspend | Self::CloseVmm | Self::DropMemory)
    }

    /// Whether the step needs the host's lease, if the VM may be started elsewhere without one.
    pub fn needs_lease(&self) -> bool {
        self.launches() || matches!(self, Self::Begin(_) | Self::Arrive { resume: true } | Self::Resume)
    }

    /// Whether the step changes the VM's own disk.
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
    /// The memory of the VM was saved and is missing.
    MemoryMissing,
    /// Another host may have written to a volume since the memory was saved.
    MemoryOutdated,
    /// The volume is smaller than it was.
    VolumeSmaller {
        /// Size in bytes.
        observed: u64,
        /// Recorded size in bytes.
        recorded: u64,
    },
}

impl Fault {
    /// What is wrong with the VM's own disk.
    fn of_volume(desired: Desired, recorded: &Recorded, observed: &Observed) -> Option<Self> {
        let must_exist = desired.volume_bytes > 0 && (recorded.volume_bytes.is_some() || recorded.ran);
        match (recorded.volume_bytes, observed.volume_bytes) {
            (_, None) if must_exist => Some(Self::VolumeMissing),
            (Some(recorded), Some(observed)) if observed < recorded => {
                Some(Self::VolumeSmaller { observed, recorded })
            }
            _ => None,
        }
    }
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
            Self::MemoryOutdated => f.write_str(
                "its saved memory is outdated: another host may have used its volumes; start it again",
            ),
            Self::MemoryMissing => {
                f.write_str("its memory is missing: it was saved on this host and is gone")
            }
        }
    }
}

/// The steps for one VM, in order. An empty list means that the VM is as desired, or that it waits for an
/// event.
pub fn steps(desired: Option<Desired>, recorded: Option<&Recorded>, observed: &Observed) -> Vec<Step> {
    let Some(desired) = desired else {
        return if observed.departed { departure(observed) } else { removal(recorded, observed) };
    };
    let Some(recorded) = recorded else {
        if matches!(desired.role, Role::Incoming { .. }) {
            return vec![Step::Admit];
        }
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
    if let Some(steps) = arrival::steps(desired, recorded, observed) {
        return steps;
    }
    if observed.vmm {
        return guest::steps(desired, recorded, observed);
    }
    if let Some(memory) = &recorded.saved {
        return saved::without_vmm(desired, recorded, memory, observed);
    }
    let mut steps = Vec::new();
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
    if observed.memory {
        return vec![Step::RemoveMemory];
    }
    // Another host is reading its disks.
    if matches!(desired.role, Role::Outgoing { .. }) {
        return tidy(observed);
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
/// VM, else keep it. The original of an incoming one is on the other host.
fn part_with_volume(recorded: &Recorded, observed: &Observed) -> Step {
    let written = (recorded.ran || recorded.launch.is_some()) && recorded.arrival.is_none();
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
    if let Some(fault) = Fault::of_volume(desired, recorded, observed) {
        steps.push(Step::Fail(fault));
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
    if desired.volume_bytes > 0 && recorded.volume_bytes.is_none() {
        steps.push(Step::MakeVolume);
    }
    steps.extend(prepare_vmm(desired, observed, Step::Launch));
    steps
}

/// Creates what each VMM needs, and then takes the step that starts it.
fn prepare_vmm(desired: Desired, observed: &Observed, launch: Step) -> Vec<Step> {
    let mut steps = Vec::new();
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
    steps.push(launch);
    steps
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

/// Ends a VM that was handed over. Its data stays, in case the other host is lost before it has all of it.
fn departure(observed: &Observed) -> Vec<Step> {
    if observed.vmm {
        return kill(observed);
    }
    if observed.exited { vec![Step::ForgetVmm] } else { tidy(observed) }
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
