//! Whether a VM has ended, and with which exit code.

use blixard_api::vm::{Phase, VmView};
use blixard_vmm_api::ExitReason;

use crate::error::{CliError, code};

/// Whether the VM has ended or will never start.
pub fn ended(view: &VmView) -> bool {
    matches!(view.phase, Phase::Stopped | Phase::Failed)
}

/// The error for a failed VM.
pub fn failed(view: &VmView) -> CliError {
    let exit = view.exit.as_ref().map(ToString::to_string);
    let reason = view.reason.clone().or(exit).unwrap_or_else(|| "the reason is unknown".into());
    CliError::Vm {
        message: format!("VM {:?} failed: {reason}", view.name),
        suggestion: format!("blixard logs {0}; blixard inspect {0}", view.name),
        code: code::ERROR,
    }
}

/// The exit code of a VM that has ended: that of its workload, as a shell would report it.
pub fn exit_code(view: &VmView) -> Result<u8, CliError> {
    match (&view.workload, view.phase, &view.exit) {
        (Some(workload), ..) => Ok(workload.shell_code()),
        (None, Phase::Failed, _) => Err(CliError::Own(Box::new(failed(view)))),
        (None, _, Some(ExitReason::PowerOff) | None) => Ok(0),
        // 128 + SIGKILL, as a shell reports a killed program.
        (None, _, Some(ExitReason::Killed)) => Ok(137),
        (None, _, Some(_)) => Err(CliError::Own(Box::new(failed(view)))),
    }
}
