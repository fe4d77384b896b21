//! Whether a VM has ended, and with which exit code.

use blixard_api::health::HealthState;
use blixard_api::vm::{Desired, Phase, VmView};
use blixard_vmm_api::ExitReason;
use blixard_vmm_api::guest::WorkloadExit;

use crate::error::{Error, Kind};

/// Whether the VM has ended or will never start.
pub fn ended(view: &VmView) -> bool {
    matches!(view.phase, Phase::Stopped | Phase::Failed)
}

/// The error for a VM that has failed, or has ended too early.
pub fn failed(view: &VmView) -> Error {
    let kind = match view.workload {
        Some(WorkloadExit::NotStarted(code)) => Kind::NotStarted(code),
        _ => Kind::Other,
    };
    Error::State {
        message: format!("VM {:?} failed: {}", view.name, how_it_ended(view)),
        suggestion: format!("blixard logs {0}; blixard inspect {0}", view.name),
        kind,
    }
}

/// How the workload has ended, and what else is known about the end of its VM.
pub fn how_it_ended(view: &VmView) -> String {
    let workload = view.workload.map(|exit| match exit {
        WorkloadExit::Code(code) => format!("its program ended with exit code {code}"),
        WorkloadExit::Signal(signal) => {
            format!("its program ended with exit code {} (signal {signal})", exit.shell_code())
        }
        WorkloadExit::NotStarted(code) => format!("its program could not be started, exit code {code}"),
    });
    let reason = view.reason.clone().or_else(|| view.exit.as_ref().map(ToString::to_string));
    // Each guest powers off after its workload.
    let reason = reason.filter(|it| workload.is_none() || *it != ExitReason::PowerOff.to_string());
    let all: Vec<String> = workload.into_iter().chain(reason).collect();
    if all.is_empty() { "the reason is unknown".into() } else { all.join("; ") }
}

/// The error for a VM whose state is unknown, if it is.
pub fn unknown(view: &VmView) -> Option<Error> {
    Some(Error::State {
        message: format!("VM {:?} is {}", view.name, view.unknown.as_ref()?),
        suggestion: format!("blixard node ls; to wait for it: blixard wait --for ready {}", view.name),
        kind: Kind::Timeout,
    })
}

/// The exit code of a VM that has ended: that of its workload, as a shell would report it.
pub fn exit_code(view: &VmView) -> Result<u8, Error> {
    match (&view.workload, view.phase, &view.exit) {
        (Some(workload), ..) => Ok(workload.shell_code()),
        (None, Phase::Failed, _) => Err(failed(view)),
        (None, _, Some(ExitReason::PowerOff) | None) => Ok(0),
        // 128 + SIGKILL, as a shell reports a killed program.
        (None, _, Some(ExitReason::Killed)) => Ok(137),
        (None, _, Some(_)) => Err(failed(view)),
    }
}

/// Whether a VM has ended in another way than with exit code 0.
pub fn has_failed(view: &VmView) -> bool {
    view.phase == Phase::Failed || (ended(view) && !matches!(exit_code(view), Ok(0)))
}

/// Whether a VM runs, or is on its way there.
pub fn runs(view: &VmView) -> bool {
    view.desired == Desired::Running && !ended(view)
}

/// Whether a user has stopped, paused or suspended a VM. It runs only after a start.
pub fn is_held(view: &VmView) -> bool {
    view.desired == Desired::Stopped || view.inactive.is_some()
}

/// Whether the workload of a VM is known to run, and is not known to be unhealthy.
pub fn works(view: &VmView) -> bool {
    let is_unhealthy = view.health.as_ref().is_some_and(|health| health.state == HealthState::Unhealthy);
    runs(view) && view.phase == Phase::Running && view.unknown.is_none() && !view.rescue && !is_unhealthy
}
