//! Waits for a VM to reach a state.

use std::time::{Duration, Instant};

use blixard_api::client::{Client, ClientError, WAIT_SLACK, Wait};
use blixard_api::vm::{Desired, Phase, ReasonCode, VmView};
use blixard_api::volume::NamedVolume;
use blixard_api::{ProjectStr, endpoint};

use crate::error::{Error, Kind};
use crate::exit::{ended, exit_code, failed, unknown};
use crate::standstill::{Standstill, activity, is_queued};

/// Longest wait of one request. A longer wait takes several requests.
pub const ONE_WAIT: Duration = Duration::from_secs(300);
/// Time between two checks of a VM while a progress line is shown.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Without a progress line, checks only detect a stuck VM. A ready VM still ends the wait at once.
const QUIET_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The interval for a queued VM. It is longer because hundreds of queued VMs may each have a client. A phase
/// change still ends the wait at once.
const QUEUED_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// After this time the user is told that no node has begun to start the VM.
const PENDING_TIME: Duration = Duration::from_secs(5);
/// How long the workload of a ready guest may wait for its secrets, unless the user gives a time.
const SECRETS_TIME: Duration = Duration::from_secs(60);

/// Default for the longest time until a VM is removed, or has stopped after its grace time.
pub const DONE_TIME: Duration = Duration::from_secs(60);

/// Shows how far the start of a VM is. `()` shows nothing.
pub trait Observer: Sync {
    /// Whether a user sees the steps.
    fn is_shown(&self) -> bool {
        false
    }

    /// The VM does this now.
    fn step(&self, _name: &str) {}

    /// The VM is delayed for this reason.
    fn note(&self, _text: &str) {}
}

impl Observer for () {}

/// A VM of a project, as it is named in requests.
#[derive(Clone, Copy)]
pub struct VmRef<'a> {
    /// The node that gets the requests.
    pub client: &'a Client,
    /// The project.
    pub project: &'a ProjectStr,
    /// Its name or id.
    pub name: &'a str,
}

impl VmRef<'_> {
    /// Waits until the VM is in one of these states; without a `time`, for as long as it takes.
    pub async fn wait(&self, until: &[&str], time: Option<Duration>) -> Result<VmView, Error> {
        let begin = Instant::now();
        loop {
            let left = time.map(|t| t.saturating_sub(begin.elapsed()));
            let one = left.map_or(ONE_WAIT, |l| l.min(ONE_WAIT));
            let wait = Wait { until: until.iter().map(|u| (*u).to_owned()).collect(), time: one };
            match self.client.wait_vm(self.project, self.name, &wait).await {
                Err(error) if error.status() == Some(408) && left.is_none_or(|l| l > ONE_WAIT) => {}
                Err(error) if error.status() == Some(408) => {
                    return Err(self.late(until, time.unwrap_or(begin.elapsed())).await);
                }
                // The node may just be busy. If time is left, keep waiting as long as it answers a read.
                Err(ClientError::NoAnswer { .. }) if left.is_none_or(|l| l > ONE_WAIT + WAIT_SLACK) => {
                    self.client.call(endpoint::GetVm.at((self.project, self.name))).await?;
                }
                other => return Ok(other?),
            }
        }
    }

    /// Waits until the guest is ready. A VM that has already ended counts as ready, because its work may be
    /// short, unless its guest ended abnormally and reported no exit code.
    ///
    /// Without a `time` it waits for as long as the VM makes progress.
    pub async fn wait_ready(&self, time: Option<Duration>, progress: &dyn Observer) -> Result<VmView, Error> {
        self.wait_ready_from(None, time, progress).await
    }

    async fn wait_ready_from(
        &self,
        known: Option<VmView>,
        time: Option<Duration>,
        progress: &dyn Observer,
    ) -> Result<VmView, Error> {
        let begin = Instant::now();
        let mut view = match known {
            Some(view) => view,
            None => self.client.call(endpoint::GetVm.at((self.project, self.name))).await?,
        };
        let usual_interval = if progress.is_shown() { POLL_INTERVAL } else { QUIET_POLL_INTERVAL };
        let mut standstill = Standstill::new(&view, begin);
        let (mut shown, mut is_told) = (None, false);
        loop {
            progress.step(activity(&view));
            let is_delayed = view.phase == Phase::Preparing && !is_queued(&view) && progress.is_shown();
            if let Some(reason) = view.reason.as_ref().filter(|_| is_delayed && view.reason != shown) {
                progress.note(&format!("{}: {reason}", view.name));
                shown = Some(reason.clone());
            }
            let is_untold = !is_told && (view.phase == Phase::Pending || view.unknown.is_some());
            if is_untold && begin.elapsed() >= PENDING_TIME {
                progress.note(&unplaced(&view));
                is_told = true;
            }
            match view.phase {
                _ if view.unknown.is_some() => {}
                _ if view.has_reason(ReasonCode::NotResumed) => return Err(not_resumed(&view)),
                Phase::Failed => return Err(failed(&view)),
                Phase::Paused | Phase::Suspended if view.inactive.is_some() => return Err(held(&view)),
                // Its host has not resumed it yet.
                Phase::Suspended if view.desired == Desired::Running => {}
                // A full disk or an expired lease may pause the VM before its guest is ready.
                Phase::Pending | Phase::Preparing | Phase::Starting | Phase::Paused | Phase::Unknown(_) => {}
                Phase::Stopped => return exit_code(&view).map_err(|_| failed(&view)).map(|_| view),
                _ => return Ok(view),
            }
            let left = time.map(|time| time.saturating_sub(begin.elapsed()));
            if let (Some(time), Some(Duration::ZERO)) = (time, left) {
                return Err(self.late(&["ready"], time).await);
            }
            if let Some(stands) = standstill.too_long(&view, Instant::now()).filter(|_| time.is_none()) {
                return Err(unknown(&view).unwrap_or_else(|| self.stuck(&view, stands)));
            }
            // A quick start needs a single wait. A slow one shows its phase at the next check.
            let is_on_the_way =
                |phase| matches!(phase, Phase::Preparing | Phase::Starting) && !is_queued(&view);
            let is_news = |phase| view.unknown.is_some() || (phase != view.phase && !is_on_the_way(phase));
            let awaited = PHASES.iter().filter(|(phase, _)| is_news(*phase));
            let until: Vec<String> = awaited.map(|(_, name)| (*name).to_owned()).collect();
            let interval = match view.phase {
                Phase::Suspended => POLL_INTERVAL,
                _ if is_untold && !is_told => usual_interval.min(PENDING_TIME),
                _ if is_queued(&view) => QUEUED_POLL_INTERVAL,
                _ => usual_interval,
            };
            // Leave time to notice a silent node before the timeout.
            let longest = left.map(|left| left.saturating_sub(WAIT_SLACK).max(POLL_INTERVAL).min(left));
            let wait = Wait { until, time: longest.map_or(interval, |longest| longest.min(interval)) };
            let sent = Instant::now();
            view = match self.client.wait_vm(self.project, self.name, &wait).await {
                Err(error) if error.status() == Some(408) => {
                    self.client.call(endpoint::GetVm.at((self.project, self.name))).await?
                }
                // A burst of starts can keep a node from replying for a while. A read has a longer timeout.
                Err(error @ ClientError::NoAnswer { .. }) => {
                    let left = time.map_or(ONE_WAIT, |time| time.saturating_sub(begin.elapsed()));
                    let read = self.client.call(endpoint::GetVm.at((self.project, self.name)));
                    tokio::time::timeout(left, read).await.unwrap_or(Err(error))?
                }
                other => other?,
            };
            standstill.exclude_delay(wait.time, sent.elapsed());
        }
    }

    /// Like [`Self::wait_ready`], and then waits until the guest has its secrets. The VM runs before that,
    /// because it gets them over an exec stream.
    ///
    /// `known` is the VM as the caller has just received it, which saves a request.
    pub async fn wait_started(
        &self,
        known: Option<VmView>,
        time: Option<Duration>,
        progress: &dyn Observer,
    ) -> Result<VmView, Error> {
        let view = self.wait_ready_from(known, time, progress).await?;
        // A guest whose program cannot be started may be seen on its way down.
        let may_fail = view.phase == Phase::Stopping && view.desired == Desired::Running;
        if !(view.phase == Phase::Running || may_fail) || view.secrets.is_empty() {
            return Ok(view);
        }
        let limit = time.unwrap_or(SECRETS_TIME);
        match self.wait(&["ready", "stopped", "failed"], Some(limit)).await {
            // `wait_ready` distinguishes a short workload from a failed start.
            Ok(view) if ended(&view) => self.wait_ready(time, progress).await,
            Err(Error::State { kind: Kind::Timeout, .. }) => {
                let view = self.client.call(endpoint::GetVm.at((self.project, self.name))).await?;
                let reason = view.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
                Err(Error::State {
                    message: format!(
                        "the workload of VM {:?} has not started with its secrets within {}{reason}",
                        view.name,
                        show_short(limit)
                    ),
                    suggestion: format!("blixard secret ls; blixard logs {}", view.name),
                    kind: Kind::Timeout,
                })
            }
            other => other,
        }
    }

    /// Waits until the old guest of a restarted VM has shut down. The VM shows no progress until then.
    pub async fn wait_for_shutdown(&self, grace: Duration) -> Result<(), Error> {
        let begun = ["preparing", "starting", "running", "paused", "stopped", "failed"];
        self.wait(&begun, Some(DONE_TIME + grace)).await.map(drop)
    }

    /// Waits until the VM is removed.
    pub async fn wait_gone(&self, time: Duration) -> Result<(), Error> {
        match self.wait(&["gone"], Some(time)).await {
            Ok(_) => Ok(()),
            Err(Error::Client(error)) if error.status() == Some(404) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The error for a VM that makes no progress.
    fn stuck(&self, view: &VmView, stands: Duration) -> Error {
        let reason = view.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
        Error::State {
            message: format!(
                "VM {:?} is not ready and has made no progress for {}: {}{reason}",
                view.name,
                show_short(stands),
                activity(view)
            ),
            suggestion: format!(
                "blixard logs {0}; to wait without a limit: blixard wait --for ready {0}",
                view.name
            ),
            kind: Kind::Timeout,
        }
    }

    async fn late(&self, until: &[&str], time: Duration) -> Error {
        let now = match self.client.call(endpoint::GetVm.at((self.project, self.name))).await {
            Ok(VmView { unknown: Some(unknown), .. }) => format!("it is {unknown}"),
            Ok(view) => {
                let reason = view.reason.map(|r| format!(" ({r})")).unwrap_or_default();
                format!("it is {}{reason}", view.phase)
            }
            Err(_) => "its state is unknown now".into(),
        };
        Error::State {
            message: format!(
                "VM {:?} was not {} within {}: {now}",
                self.name,
                until.join(" or "),
                show_short(time)
            ),
            suggestion: format!("blixard logs {0}; blixard inspect {0}; a longer --timeout", self.name),
            kind: Kind::Timeout,
        }
    }
}

/// Says what a pending VM waits for.
fn unplaced(view: &VmView) -> String {
    let node =
        view.node.as_ref().map_or_else(|| "a node with room".into(), |node| format!("the node {node}"));
    let reason = view.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    format!("{} waits for {node}{reason}", view.name)
}

/// The error for a VM that does not become ready, because a user has paused or suspended it.
fn held(view: &VmView) -> Error {
    Error::State {
        message: format!("VM {:?} is not ready: it is {}", view.name, view.phase),
        suggestion: format!("blixard resume {}", view.name),
        kind: Kind::Conflict,
    }
}

/// The error for a VM whose node had no room, and that no other node has taken.
fn not_resumed(view: &VmView) -> Error {
    let reason = view.reason.as_deref().unwrap_or_default();
    Error::State {
        message: format!("VM {:?} stays {}, because {reason}", view.name, view.phase),
        suggestion: "its saved memory is kept; make room (blixard node ls), and try again".into(),
        kind: Kind::NoCapacity,
    }
}

const PHASES: [(Phase, &str); 9] = [
    (Phase::Pending, "pending"),
    (Phase::Preparing, "preparing"),
    (Phase::Starting, "starting"),
    (Phase::Running, "running"),
    (Phase::Paused, "paused"),
    (Phase::Suspended, "suspended"),
    (Phase::Stopping, "stopping"),
    (Phase::Stopped, "stopped"),
    (Phase::Failed, "failed"),
];

/// Fails if a request to stop or remove the VM has cut its start short. Succeeds if the workload has reported
/// an exit, because then the VM did start.
pub fn check_not_cancelled(view: &VmView) -> Result<(), Error> {
    let is_ending = matches!(view.phase, Phase::Stopping | Phase::Stopped);
    let (what, suggestion) = match view.desired {
        _ if !is_ending || view.workload.is_some() => return Ok(()),
        Desired::Running => return Ok(()),
        Desired::Stopped => ("stopped", format!("blixard events; blixard start {}", view.name)),
        Desired::Unknown(_) => ("changed", "blixard events".into()),
        Desired::Gone => ("removed", "blixard events".into()),
    };
    let message = format!("VM {:?} is not ready: another command has {what} it", view.name);
    Err(Error::State { message, suggestion, kind: Kind::Other })
}

/// Waits until the node of a volume has created it.
pub async fn wait_for_volume(client: &Client, project: &ProjectStr, id: &str) -> Result<NamedVolume, Error> {
    let volume = loop {
        match client.wait_volume(project, id, ONE_WAIT).await {
            Err(error) if error.status() == Some(408) => {}
            other => break other?,
        }
    };
    match &volume.problem {
        Some(problem) if !volume.exists => Err(Error::State {
            message: format!("{} cannot be made now: {problem}", volume.name),
            suggestion: format!(
                "remove the cause; blixard volume inspect {0} shows whether its node tries again, blixard volume rm {0} gives up",
                volume.name
            ),
            kind: Kind::Other,
        }),
        _ => Ok(volume),
    }
}

/// A short duration for people: milliseconds below one second.
pub fn show_short(time: Duration) -> String {
    match time.as_millis() {
        ms @ 0..1000 => format!("{ms} ms"),
        _ => format!("{:.1} s", time.as_secs_f64()),
    }
}
