//! One VM of the host: what the agent's threads share about it, and the state of its VMM.

mod report;
mod resting;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::report::StepTime;
use blixard_agent_api::{Inactive, Run, Start, VmPlan, VmReport};
use blixard_vmm_api::control::{Phase as VmmPhase, Status};
use blixard_vmm_api::health::Health;
use blixard_vmm_api::migration::Stage;
use blixard_vmm_api::shortage::Shortage;
use blixard_vmm_api::{MoveId, VmId};

use crate::failure::{Cause, Failure};
use crate::launch::spare::SpareOrigin;
use crate::reason::Reason;
use crate::record::Recorded;
use crate::shape::Shape;
use crate::steps::{Guest, Observed, StopProgress};
use crate::system::monotonic_us;
use crate::vmm_watch::{Link, VmmProcess};

pub use report::Change;
pub use resting::{Receiving, Sleep, Usage};

/// Time for a guest to stop when a newer start replaces it, in milliseconds.
const REPLACE_GRACE_MS: u64 = 10_000;
/// Maximum time for a guest to stop, in milliseconds (one day).
const GRACE_MS_MAX: u64 = 86_400_000;
/// Minimum time between two changes of [`VolatileStatus`] in the report. Each change is replicated.
const STATUS_PAUSE: Duration = Duration::from_secs(1);
/// A start whose steps keep failing for this long has failed.
const GIVE_UP: Duration = Duration::from_secs(30);
/// The limit while another program still works on a step. After that, the program counts as hung.
const GIVE_UP_SLOW: Duration = Duration::from_secs(300);
/// In the report: the last wait in the start queue.
const QUEUE_STEP: &str = "queue";

/// One VM.
#[derive(Debug, Default)]
pub struct Vm {
    /// The recorded state.
    pub recorded: Option<Recorded>,
    /// The observed state. `Core::view` fills in what this process holds or
    /// computes.
    pub observed: Observed,
    /// The state of its VMM.
    pub vmm: VmmState,
    /// The TAPs of the nics until they are passed to the VMM.
    pub taps: Vec<OwnedFd>,
    /// Set while a step keeps failing.
    pub failing: Option<Failing>,
    /// Its snapshot is on disk and recorded, so it is suspended.
    pub suspended: bool,
    /// It may still be paused, with the limits of a VM that is being copied: an agent died while it copied
    /// the VM, or the VMM did not reply to the request to resume. The cgroup keeps these limits when the VMM
    /// ends, so this is not part of [`VmmState`].
    pub interrupted: bool,
    /// A worker is handling it, or it is queued for one.
    pub busy: bool,
    /// Set when the host shuts down: the time by which the VM has to end, even if a stop that was requested
    /// earlier allows more. See `shutdown.rs`.
    pub ends_by: Option<Instant>,
    /// Its newest start. The next one replaces this as a whole.
    pub start: StartProgress,
    /// How its plan keeps it from running.
    pub inactive: Option<Inactive>,
    /// Why its saved memory cannot continue on this processor.
    pub unfit: Option<String>,
    /// A worker is saving its memory.
    pub is_saving: bool,
    /// When a step that waits for another thread is checked again.
    pub waits_until: Option<Instant>,
    /// Its sleep.
    pub sleep: Sleep,
    /// Its move to this host.
    pub receiving: Receiving,
    volatile: VolatileStatus,
    /// When `volatile` last changed.
    volatile_changed_at: Option<Instant>,
    report: Option<VmReport>,
}

/// What this agent has seen of one start of a VM.
#[derive(Debug, Default)]
pub struct StartProgress {
    /// Durations of its steps.
    pub times: Vec<StepTime>,
    /// The shape of the template from which its VMM was started.
    pub(crate) template: Option<Shape>,
    /// Set if its VMM was a spare.
    pub(crate) spare: Option<SpareOrigin>,
    /// It is cold: there was no template for it, or that did not work.
    pub must_boot: bool,
    /// Why it waits for one of its volumes.
    pub volume_wait: Option<Reason>,
    /// Why it could not be suspended, and when to try again.
    pub not_suspended: Option<(String, Instant)>,
    /// When it entered the start queue, in microseconds of CLOCK_MONOTONIC; `None` while it is not queued.
    queued_since_us: Option<u64>,
    /// When it began to wait for content, in microseconds of CLOCK_MONOTONIC.
    waits_since_us: Option<u64>,
}

/// The state of a VM's VMM, as far as this agent has seen it.
#[derive(Debug, Default)]
pub enum VmmState {
    /// There is no process, and nothing of an earlier one is left to record.
    #[default]
    Absent,
    /// The process runs.
    Running(RunningVmm),
    /// The process has ended. The ledger does not say so yet.
    Exited(ExitedVmm),
}

/// A VMM that runs.
#[derive(Debug)]
pub struct RunningVmm {
    /// Its process.
    pub process: Arc<VmmProcess>,
    /// The control connection.
    pub link: Option<Arc<Link>>,
    /// After a connection has closed: when to connect again.
    pub connect_at: Option<Instant>,
    /// The newest status.
    pub status: Option<Status>,
    /// Set when the agent has begun to end it.
    pub stop: Option<StopRequest>,
    /// Whether it is frozen because the lease has ended. Unknown after a restart of the agent.
    pub frozen: Option<bool>,
    /// Its VM is paused for a moment, to be copied.
    pub copying: bool,
}

/// A VMM that has ended.
#[derive(Debug)]
pub struct ExitedVmm {
    /// The exit status and the last output, for people.
    pub outcome: String,
    /// The last status.
    pub status: Option<Status>,
    /// The agent killed it.
    pub killed: bool,
}

/// How the agent ends a VMM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopRequest {
    /// The VMM was asked to stop its guest.
    Graceful {
        /// When it is killed.
        deadline: Instant,
    },
    /// Its guest flushes its disks, and a thread kills it then. Or the VMM was asked to exit at once.
    Flushing {
        /// When it is killed in any case.
        deadline: Instant,
    },
    /// It was killed.
    Killed,
}

impl RunningVmm {
    /// A VMM that was just started or found.
    pub fn new(process: Arc<VmmProcess>, frozen: Option<bool>) -> Self {
        Self { process, link: None, connect_at: None, status: None, stop: None, frozen, copying: false }
    }

    /// Whether its guest runs.
    pub fn guest(&self) -> Guest {
        let answers = self.link.is_some() && self.frozen != Some(true) && !self.copying;
        // The VMM itself resumes a VM whose storage has failed.
        match self.status.as_ref().filter(|status| answers && status.storage_problem.is_none()) {
            Some(status) if status.phase == VmmPhase::Paused => Guest::Paused,
            Some(_) => Guest::Running,
            None => Guest::Unknown,
        }
    }

    /// The move for which it sends its VM.
    pub fn sends(&self) -> Option<MoveId> {
        self.status
            .as_ref()?
            .migration
            .filter(|it| it.stage != Stage::Received)
            .map(|it| MoveId::from_untyped(it.id))
    }
}

impl VmmState {
    /// The VMM, if it runs.
    pub fn running(&self) -> Option<&RunningVmm> {
        match self {
            Self::Running(vmm) => Some(vmm),
            Self::Absent | Self::Exited(_) => None,
        }
    }

    /// Like [`Self::running`], to change it.
    pub fn running_mut(&mut self) -> Option<&mut RunningVmm> {
        match self {
            Self::Running(vmm) => Some(vmm),
            Self::Absent | Self::Exited(_) => None,
        }
    }

    /// Whether the VMM runs.
    pub fn is_running(&self) -> bool {
        self.running().is_some()
    }

    /// The newest status, also of a VMM that has ended.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Absent => None,
            Self::Running(vmm) => vmm.status.as_ref(),
            Self::Exited(vmm) => vmm.status.as_ref(),
        }
    }

    /// Notes that this process has ended. Does nothing if it is not the process of this VMM.
    pub fn set_exited(&mut self, process: &Arc<VmmProcess>, outcome: String) {
        *self = match std::mem::take(self) {
            Self::Running(vmm) if Arc::ptr_eq(&vmm.process, process) => {
                let killed = matches!(vmm.stop, Some(StopRequest::Flushing { .. } | StopRequest::Killed));
                Self::Exited(ExitedVmm { outcome, status: vmm.status, killed })
            }
            other => other,
        };
    }

    /// Notes that the agent has killed the VMM, whose end may have been noticed already.
    pub fn set_killed(&mut self) {
        match self {
            Self::Absent => {}
            Self::Running(vmm) => vmm.stop = Some(StopRequest::Killed),
            Self::Exited(vmm) => vmm.killed = true,
        }
    }

    fn stop_progress(&self, now: Instant) -> StopProgress {
        match self.running().and_then(|vmm| vmm.stop) {
            None => StopProgress::NotAsked,
            Some(StopRequest::Graceful { deadline } | StopRequest::Flushing { deadline })
                if deadline <= now =>
            {
                StopProgress::Overdue
            }
            Some(StopRequest::Graceful { .. }) => StopProgress::Asked,
            Some(StopRequest::Flushing { .. } | StopRequest::Killed) => StopProgress::Killed,
        }
    }
}

/// The values of a VMM's status that can change again and again, as last reported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct VolatileStatus {
    /// The VM is paused, and not only for a moment.
    paused: bool,
    problem: Option<String>,
    health: Option<Health>,
    shortage: Box<Shortage>,
}

/// A step that keeps failing.
#[derive(Debug, Clone)]
pub struct Failing {
    /// Why the last attempt failed.
    pub reason: String,
    /// Whether another attempt may succeed.
    pub cause: Cause,
    /// The time from the first attempt to the last one whose cause was [`Cause::Slow`].
    slow_for: Duration,
    /// When the first attempt failed.
    pub since: Instant,
    /// How often it was tried again.
    pub tries: u32,
    /// When to try again.
    pub retry_at: Instant,
}

impl Failing {
    /// The state after another attempt has failed, now.
    pub fn again(before: Option<&Self>, failure: Failure) -> Self {
        let Failure { reason, cause, .. } = failure;
        let now = Instant::now();
        let (since, tries) = before.map_or((now, 0), |f| (f.since, f.tries.saturating_add(1)));
        let slow_for = match cause {
            Cause::Slow => now.saturating_duration_since(since),
            Cause::Temporary | Cause::Permanent => before.map_or(Duration::ZERO, |f| f.slow_for),
        };
        Self { reason, cause, slow_for, since, tries, retry_at: now + retry_pause(tries) }
    }
}

/// How long to wait before the next attempt: 100 ms, doubled each time, at most 5 s.
fn retry_pause(tries: u32) -> Duration {
    Duration::from_millis(100u64.saturating_mul(1 << tries.min(6))).min(Duration::from_secs(5))
}

/// How long a guest has to stop, according to the plan of its VM.
pub fn stop_grace(plan: Option<&VmPlan>) -> Duration {
    let ms = match plan.map(|p| (p.run, p.replace_grace_ms)) {
        Some((Run::Stopped { grace_ms }, _) | (Run::Running, Some(grace_ms))) => grace_ms.min(GRACE_MS_MAX),
        _ => REPLACE_GRACE_MS,
    };
    Duration::from_millis(ms)
}

impl Vm {
    /// Progress of ending the VMM. A VM that freezes while the host shuts down cannot react, and may run
    /// elsewhere by now, so its time is over.
    pub fn stop_progress(&self, now: Instant) -> StopProgress {
        let is_frozen = self.vmm.running().is_some_and(|vmm| vmm.frozen == Some(true));
        let is_over = self.ends_by.is_some_and(|until| is_frozen || until <= now);
        match self.vmm.stop_progress(now) {
            StopProgress::Asked if is_over => StopProgress::Overdue,
            progress => progress,
        }
    }

    /// Notes that a step failed. Returns true if the start must be given up.
    pub fn failed(&mut self, failure: Failure) -> bool {
        let failing = Failing::again(self.failing.as_ref(), failure);
        let limit = GIVE_UP_SLOW.min(failing.slow_for + GIVE_UP);
        let given_up = failing.cause == Cause::Permanent || failing.since.elapsed() > limit;
        self.failing = Some(failing);
        given_up
    }

    /// Notes that the VM has a complete volume of this size.
    pub fn got_volume(&mut self, size_bytes: u64) {
        self.observed.volume_bytes = Some(size_bytes);
        self.observed.storage = true;
    }

    /// Notes that the VM has no volume any more.
    pub fn lost_volume(&mut self) {
        self.observed.volume_bytes = None;
        self.observed.storage = false;
    }

    /// Measures how long the VM waits for content.
    pub fn note_waiting(&mut self, waits: bool) {
        if waits {
            self.start.waits_since_us.get_or_insert_with(monotonic_us);
        } else if let Some(begin_us) = self.start.waits_since_us.take() {
            self.start.times.push(StepTime { step: "blobs".into(), begin_us, end_us: monotonic_us() });
        }
    }

    /// Measures how long the VM is in the start queue. That time does not count against a failing step.
    pub fn note_queued(&mut self, is_queued: bool, now_us: u64) {
        if is_queued {
            self.start.queued_since_us.get_or_insert(now_us);
        } else if let Some(begin_us) = self.start.queued_since_us.take() {
            self.start.times.retain(|time| time.step != QUEUE_STEP);
            self.start.times.push(StepTime { step: QUEUE_STEP.into(), begin_us, end_us: now_us });
            if let Some(failing) = &mut self.failing {
                failing.since += Duration::from_micros(now_us.saturating_sub(begin_us));
            }
        }
    }

    /// Whether this start has waited in the queue, and no launch of it is recorded yet.
    pub fn comes_from_queue(&self, start: Start) -> bool {
        let is_new = |k: &Recorded| k.begun_start() == start && k.launch.is_none() && k.end.is_none();
        self.recorded.as_ref().is_some_and(is_new) && self.start.times.iter().any(|t| t.step == QUEUE_STEP)
    }

    /// The volumes to which its VMM writes, if some of them are named ones.
    pub fn named_volumes(&self) -> &[VmId] {
        let launch = self.recorded.as_ref().and_then(|recorded| recorded.launch.as_ref());
        launch.filter(|_| self.vmm.is_running()).map_or(&[], |launch| &launch.writes)
    }

    /// Whether the agent has saved its memory because it was idle.
    pub fn is_asleep(&self) -> bool {
        self.recorded
            .as_ref()
            .and_then(|recorded| recorded.saved.as_ref())
            .is_some_and(|memory| memory.asleep)
    }

    /// Whether the VMM runs and the agent has no connection to it.
    pub fn lacks_link(&self) -> bool {
        self.vmm.running().is_some_and(|vmm| vmm.link.is_none())
    }

    /// Whether the agent must connect to the VMM now.
    pub fn must_connect(&self, now: Instant) -> bool {
        let due = |vmm: &RunningVmm| vmm.link.is_none() && vmm.connect_at.is_none_or(|at| at <= now);
        self.vmm.running().is_some_and(due)
    }

    /// Updates the volatile values from the newest status. If it is too early for that, returns when it will
    /// be possible.
    pub fn update_volatile(&mut self, now: Instant) -> Option<Instant> {
        let Some((vmm, status)) = self.vmm.running().and_then(|vmm| Some((vmm, vmm.status.as_ref()?))) else {
            self.volatile = VolatileStatus::default();
            return None;
        };
        // Copies, moves and suspensions pause a VM too. Reporting that would take it out of its services.
        let lasts = match self.inactive {
            Some(Inactive::Paused) => true,
            _ if self.volatile.paused => true,
            _ => {
                !vmm.copying
                    && (status.storage_problem.is_some() || self.interrupted || self.failing.is_some())
            }
        };
        let newest = VolatileStatus {
            paused: status.phase == VmmPhase::Paused && lasts,
            problem: status.storage_problem.clone().or_else(|| status.guest_problem.clone()),
            health: status.health.clone(),
            shortage: status.shortage.clone(),
        };
        // The end of a pause is reported at once, because it can happen only once for each reported pause.
        self.volatile.paused &= newest.paused;
        if self.volatile == newest {
            return None;
        }
        let possible = self.volatile_changed_at.map_or(now, |at| at + STATUS_PAUSE);
        // A VM that is ready and has no health looks like one without a check.
        let is_first_health = self.volatile.health.is_none() && newest.health.is_some();
        if possible > now && !is_first_health {
            return Some(possible);
        }
        self.volatile = newest;
        self.volatile_changed_at = Some(now);
        None
    }
}

#[cfg(test)]
mod tests;
