//! Detects whether a starting VM still makes progress, from what its node reports. Pure.

use std::time::{Duration, Instant};

use blixard_api::vm::{Phase, ReasonCode, VmView};
use blixard_vmm_api::control::BootTimes;

/// A booting guest makes progress if its memory grows by this much. The memory that the host itself needs for
/// a VM varies by less.
const MEMORY_STEP: u64 = 1 << 20;
/// A node that is not overloaded replies within this time.
const USUAL_DELAY: Duration = Duration::from_secs(2);

/// The values that change while a VM starts.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Progress {
    phase: Phase,
    reason: Option<String>,
    steps: usize,
    boot: BootTimes,
    memory_steps: u64,
}

/// When a VM last made progress.
#[derive(Debug)]
pub struct Standstill {
    last: Progress,
    since: Instant,
}

impl Standstill {
    /// Begins with the current state of a VM.
    pub fn new(view: &VmView, now: Instant) -> Self {
        Self { last: progress(view, 0), since: now }
    }

    /// Does not count the time in which the node was too busy to report progress. If it replies late to a
    /// wait, it may have been busy for most of that wait.
    pub fn exclude_delay(&mut self, wait: Duration, reply_after: Duration) {
        if reply_after > wait + USUAL_DELAY {
            self.since += reply_after.saturating_sub(USUAL_DELAY);
        }
    }

    /// Takes the newest report. If there has been no progress for too long, returns for how long.
    pub fn too_long(&mut self, view: &VmView, now: Instant) -> Option<Duration> {
        let seen = progress(view, self.last.memory_steps);
        if seen != self.last {
            self.last = seen;
            self.since = now;
        }
        let stands = now.saturating_duration_since(self.since);
        (stands >= patience(view)).then_some(stands)
    }
}

fn progress(view: &VmView, memory_steps: u64) -> Progress {
    let timing = view.timing.as_ref();
    Progress {
        phase: view.phase,
        reason: view.reason.clone(),
        steps: timing.map_or(0, |timing| timing.steps.len()),
        boot: timing.map(|timing| timing.boot).unwrap_or_default(),
        memory_steps: memory_steps.max(view.memory_bytes.unwrap_or(0) / MEMORY_STEP),
    }
}

/// How long a VM may make no progress. A node reports the memory of its own VMs every 30 s. For VMs on other
/// nodes only the phase is known, and nothing is reported while a queue advances.
fn patience(view: &VmView) -> Duration {
    Duration::from_secs(match view.phase {
        _ if view.unknown.is_some() => 60,
        // Its memory is being copied, and a move that makes no progress fails by itself.
        _ if view.has_reason(ReasonCode::ResumesElsewhere) => 3600,
        // Its host has said why it cannot continue.
        Phase::Suspended if view.reason.is_some() => 15,
        Phase::Pending | Phase::Paused => 60,
        Phase::Starting if view.memory_bytes.is_some() => 120,
        Phase::Preparing if is_queued(view) => 3600,
        _ => 600,
    })
}

/// Whether a VM waits in the start queue of its host.
pub fn is_queued(view: &VmView) -> bool {
    view.has_reason(ReasonCode::Queued)
}

/// What a VM is doing, in a few words.
pub fn activity(view: &VmView) -> &'static str {
    let boot = view.timing.as_ref().map(|timing| timing.boot);
    match view.phase {
        _ if view.unknown.is_some() => "waiting for its node",
        Phase::Pending => "waiting for its node",
        Phase::Preparing if is_queued(view) => "queued behind other VMs",
        Phase::Preparing => "preparing disk and network",
        Phase::Starting => match boot {
            Some(BootTimes { init_start_us: Some(_), .. }) => "init is running",
            Some(BootTimes { vcpu_start_us: Some(_), .. }) => "the kernel is booting",
            _ => "starting",
        },
        Phase::Running => "running",
        Phase::Paused => "paused",
        Phase::Suspended => "suspended",
        Phase::Stopping => "stopping",
        Phase::Stopped => "stopped",
        Phase::Failed => "failed",
        Phase::Unknown(name) => name.as_str(),
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::vm::Timing;

    use super::*;

    fn starting(boot: BootTimes, memory_mib: u64) -> VmView {
        let text = r#"{"id":"01ARZ3NDEKTSV4RRFFQ69G5FAV","name":"web","project":"default","spec":{"image":"i"},
            "generation":1,"created_at_ms":1,"desired":"running","phase":"starting","epoch":1,"start":1,
            "image_digest":"sha256:0"}"#;
        let mut view: VmView = serde_json::from_str(text).unwrap();
        view.timing = Some(Timing { boot, ..Timing::default() });
        view.memory_bytes = Some(memory_mib << 20);
        view
    }

    #[test]
    fn a_slow_boot_does_not_time_out_while_it_makes_progress() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let kernel = BootTimes { vcpu_start_us: Some(1), ..BootTimes::default() };
        let init = BootTimes { init_start_us: Some(2), ..kernel };
        let mut standstill = Standstill::new(&starting(kernel, 20), begin);
        assert_eq!(standstill.too_long(&starting(kernel, 30), at(100)), None);
        assert_eq!(standstill.too_long(&starting(kernel, 40), at(200)), None, "it takes more memory");
        assert_eq!(standstill.too_long(&starting(init, 40), at(300)), None, "its init has begun");
        assert_eq!(standstill.too_long(&starting(init, 39), at(419)), None);
        assert_eq!(standstill.too_long(&starting(init, 40), at(420)), Some(Duration::from_secs(120)));
    }

    #[test]
    fn the_time_in_which_a_node_does_not_reply_is_not_counted() {
        let (begin, view) = (Instant::now(), starting(BootTimes::default(), 0));
        let mut standstill = Standstill::new(&view, begin);
        standstill.exclude_delay(Duration::from_secs(30), Duration::from_secs(31));
        standstill.exclude_delay(Duration::from_secs(30), Duration::from_secs(72));
        let times_out = |seconds| standstill.too_long(&view, begin + Duration::from_secs(seconds)).is_some();
        assert_eq!([189, 190].map(times_out), [false, true]);
    }

    #[test]
    fn a_queued_vm_may_wait_longer_than_one_that_is_stuck() {
        let begin = Instant::now();
        let times_out = |reason_code| {
            let view = starting(BootTimes::default(), 0);
            let view =
                VmView { phase: Phase::Preparing, reason: Some("it waits".into()), reason_code, ..view };
            Standstill::new(&view, begin).too_long(&view, begin + Duration::from_secs(1800)).is_some()
        };
        assert_eq!([Some(ReasonCode::Queued), None].map(times_out), [false, true]);
    }

    #[test]
    fn the_stage_of_a_boot_names_the_kernel_or_init() {
        let kernel = BootTimes { vcpu_start_us: Some(1), ..BootTimes::default() };
        let init = BootTimes { init_start_us: Some(2), ..kernel };
        assert_eq!(activity(&starting(BootTimes::default(), 0)), "starting");
        assert_eq!(activity(&starting(kernel, 0)), "the kernel is booting");
        assert_eq!(activity(&starting(init, 0)), "init is running");
    }
}
