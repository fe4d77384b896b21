//! The arguments that operations take besides their path and their body.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::Duration;

pub use crate::telemetry::text::Format;
use blixard_api::health::HealthState;
use blixard_api::removal::KeepDisk;
use blixard_api::vm::Phase;
use blixard_api::watch::Kind;
use blixard_api::{PAGE_ITEMS_MAX, ProjectName};
use blixard_vmm_api::output::OutputStream;

/// No options. Releases have accepted any query for these operations, so REST still does.
#[derive(Debug, Clone, Copy, Default)]
pub struct IgnoredOptions;

/// How new the state of a read must be.
#[derive(Debug, Clone, Copy, Default)]
pub struct Freshness {
    /// It must have all changes that any node has acknowledged.
    pub linearizable: bool,
    /// A revision that it must have, and the longest wait for that.
    pub min_revision: Option<(u64, Duration)>,
}

/// A page of a list.
#[derive(Debug, Clone)]
pub struct Listing {
    /// How new the state must be.
    pub freshness: Freshness,
    /// Maximum number of items.
    pub limit: usize,
    /// The name after which the page begins.
    pub after: Option<String>,
    /// Labels that all items must have, if the list is [`Labelled`].
    pub labels: Vec<(String, String)>,
}

impl Default for Listing {
    fn default() -> Self {
        Self { freshness: Freshness::default(), limit: PAGE_ITEMS_MAX, after: None, labels: Vec::new() }
    }
}

/// A page of a list whose items have labels.
#[derive(Debug, Clone, Default)]
pub struct Labelled(pub Listing);

/// The nodes that are drained together with that of the path.
#[derive(Debug, Clone, Default)]
pub struct OtherNodes(pub Vec<String>);

/// Whether a request only says what it would do.
#[derive(Debug, Clone, Copy, Default)]
pub struct DryRun(pub bool);

/// For creating a VM.
#[derive(Debug, Clone, Copy, Default)]
pub struct NewVm {
    /// Only say where it would be placed.
    pub dry_run: bool,
    /// Do not start it.
    pub stopped: bool,
}

/// For reading a VM.
#[derive(Debug, Clone, Default)]
pub struct ReadVm {
    /// Conditions of which the VM must meet one, and the longest wait for that.
    pub wait: Option<(Vec<Condition>, Duration)>,
    /// Delay the automatic removal of the VM during the wait.
    pub hold: bool,
    /// How new the state must be.
    pub freshness: Freshness,
}

/// For changing a VM.
#[derive(Debug, Clone, Copy, Default)]
pub struct PatchVm {
    /// Only say what would change.
    pub dry_run: bool,
    /// Restart the VM with this grace time, if a change needs that.
    pub restart: Option<blixard_api::vm::StopVm>,
}

/// For removing a VM.
#[derive(Debug, Clone, Copy, Default)]
pub struct RemoveVm {
    /// Also if it runs.
    pub force: bool,
    /// Leave a kept disk.
    pub keep: Option<KeepDisk>,
    /// Delete its anonymous volumes.
    pub volumes: bool,
}

/// Whether a node is removed even if content is lost with it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Forced(pub bool);

/// For the log of a VM.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadLog {
    /// Continue with new lines.
    pub follow: bool,
    /// Only lines from this time on, in milliseconds of Unix time.
    pub since_ms: Option<u64>,
    /// Only lines before this time.
    pub until_ms: Option<u64>,
    /// Begin with this many of the last lines.
    pub tail: Option<u64>,
    /// Which output to read. The default is that of the workload, or else the console.
    pub stream: Option<LogStream>,
    /// Begin each line with its time.
    pub timestamps: bool,
}

/// A part of the output of a VM.
#[derive(Debug, Clone, Copy)]
pub enum LogStream {
    /// One stream of the workload.
    Only(OutputStream),
    /// The serial console.
    Console,
    /// The console and the workload.
    All,
}

impl LogStream {
    pub(crate) const ALL: [Self; 4] =
        [Self::Only(OutputStream::Stdout), Self::Only(OutputStream::Stderr), Self::Console, Self::All];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Only(OutputStream::Stdout) => "stdout",
            Self::Only(OutputStream::Stderr) => "stderr",
            Self::Console => "console",
            Self::All => "all",
        }
    }
}

/// For the output of a job.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadJobOutput {
    /// The number of the run. The default is the newest one with output.
    pub run: Option<u64>,
    /// How new the state must be.
    pub freshness: Freshness,
}

/// For reading a rollout.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadRollout {
    /// A version that it must have passed, and the longest wait for that.
    pub wait: Option<(u64, Duration)>,
    /// The number of steps to leave out.
    pub from: usize,
    /// How new the state must be.
    pub freshness: Freshness,
}

/// For reading a named volume.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadVolume {
    /// The longest wait until its node has created it.
    pub wait: Option<Duration>,
    /// How new the state must be.
    pub freshness: Freshness,
}

/// Whether the snapshots of a volume are removed with it.
#[derive(Debug, Clone, Default)]
pub struct WithSnapshots(pub bool);

/// For the list of kept disks.
#[derive(Debug, Clone, Default)]
pub struct ListKept {
    /// Only those of this node.
    pub node: Option<String>,
    /// Wait while the list has this version.
    pub after: Option<String>,
    /// The longest wait.
    pub time: Duration,
}

/// The name of a new image or kernel.
#[derive(Debug, Clone, Default)]
pub struct UploadName(pub String);

/// The images of an archive.
#[derive(Debug, Clone, Default)]
pub struct ImageNames(pub Vec<String>);

/// For a watch.
#[derive(Debug, Clone, Default)]
pub struct WatchChanges {
    /// Begin after this revision. The default is the present one.
    pub after: Option<u64>,
    /// The kinds of resources.
    pub kinds: BTreeSet<Kind>,
}

/// For events.
#[derive(Debug, Clone, Default)]
pub struct ReadEvents {
    /// Continue with new lines.
    pub follow: bool,
    /// Only lines from this time on, in milliseconds of Unix time.
    pub since_ms: Option<u64>,
    /// Only lines before this time.
    pub until_ms: Option<u64>,
    /// Begin after this revision.
    pub after: u64,
    /// Leave out the VMs of other projects.
    pub project: Option<ProjectName>,
}

/// For what VMs and hosts use.
#[derive(Debug, Clone, Default)]
pub struct ReadStats {
    /// Only the VMs of this project.
    pub project: Option<ProjectName>,
    /// Only this node and its VMs.
    pub node: Option<String>,
    /// The nodes may return only processor time.
    pub cpu_only: bool,
}

/// For the history of a VM or a host.
#[derive(Debug, Clone, Default)]
pub struct ReadUsage {
    /// The project of the VM.
    pub project: Option<ProjectName>,
    /// The VM.
    pub vm: Option<String>,
    /// The node, instead of a VM.
    pub node: Option<String>,
}

/// For the rights of the caller.
#[derive(Debug, Clone, Default)]
pub struct ReadCaller {
    /// The project in which they apply.
    pub project: Option<ProjectName>,
    /// The VM to which they apply.
    pub vm: Option<String>,
}

/// For the audit log.
#[derive(Debug, Clone, Default)]
pub struct ReadAudit {
    /// Continue with new lines.
    pub follow: bool,
    /// Only lines from this time on, in milliseconds of Unix time.
    pub since_ms: Option<u64>,
    /// Only lines before this time.
    pub until_ms: Option<u64>,
    /// Begin after the line with this number.
    pub after: u64,
    /// Only lines of this caller.
    pub by: Option<String>,
    /// Only lines with this action, or about this kind of resource.
    pub action: Option<String>,
    /// Only lines about the resource with this name.
    pub name: Option<String>,
    /// Only lines with this outcome.
    pub outcome: Option<String>,
}

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The VM is in this phase, in its newest start.
    In(Phase),
    /// It runs, and its guest has its secrets.
    Ready,
    /// Its workload has this health, in its newest start.
    Health(HealthState),
    /// No service waits for it to listen.
    Warm,
    /// It sleeps because it was idle.
    Asleep,
    /// No request to pause or suspend it stands.
    Active,
    /// The VM is gone.
    Gone,
}

impl FromStr for Condition {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        Ok(match text {
            "gone" => Self::Gone,
            "ready" => Self::Ready,
            "warm" => Self::Warm,
            "asleep" => Self::Asleep,
            "active" => Self::Active,
            "running" => Self::In(Phase::Running),
            "healthy" => Self::Health(HealthState::Healthy),
            "unhealthy" => Self::Health(HealthState::Unhealthy),
            "pending" => Self::In(Phase::Pending),
            "preparing" => Self::In(Phase::Preparing),
            "starting" => Self::In(Phase::Starting),
            "paused" => Self::In(Phase::Paused),
            "suspended" => Self::In(Phase::Suspended),
            "stopping" => Self::In(Phase::Stopping),
            "stopped" => Self::In(Phase::Stopped),
            "failed" => Self::In(Phase::Failed),
            _ => return Err(()),
        })
    }
}
