//! Opens the stream for a command in a VM, and explains why it broke.

use blixard_api::client::{ProcessError, Stream};
use blixard_api::endpoint;
use blixard_api::vm::{Desired, Phase};
use blixard_util::errors::chain;
use blixard_vmm_api::guest::processes::FailureKind;
use blixard_workflow::wait::VmRef;

use super::context::Context;
use super::pump::PumpError;
use crate::error::{CliError, code};
use crate::output::progress::Progress;

/// Opens the stream. If the VM is still starting, waits until it is ready.
pub async fn open(context: &Context, vm: VmRef<'_>) -> Result<Stream, CliError> {
    let error = match vm.client.exec(vm.project, vm.name).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    if !matches!(error.status(), Some(409 | 503)) {
        return Err(error.into());
    }
    let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
    // The guest may have become ready since the refusal.
    let is_coming =
        matches!(view.phase, Phase::Pending | Phase::Preparing | Phase::Starting | Phase::Running)
            || (view.phase == Phase::Suspended && view.desired == Desired::Running);
    let is_out_of_reach = view.phase == Phase::Running && view.unknown.is_some();
    if !is_coming || is_out_of_reach || view.inactive.is_some() {
        return Err(error.into());
    }
    let progress = Progress::start(context.output, &format!("waiting for {}", view.name));
    vm.wait_ready(None, &progress).await?;
    drop(progress);
    Ok(vm.client.exec(vm.project, vm.name).await?)
}

/// The error for a stream that ended without an exit code, with the VM's phase if it is known.
pub async fn lost(vm: VmRef<'_>, error: PumpError) -> CliError {
    let cause = chain(&error);
    let now = match vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await {
        Ok(view) if view.migration.is_some() => " (sessions end when a VM moves to another node)".into(),
        Ok(view) => format!(" (the VM is {})", view.phase),
        Err(_) => String::new(),
    };
    CliError::Vm {
        message: format!("{cause}{now}"),
        suggestion: format!("blixard logs {0}; blixard inspect {0}", vm.name),
        code: code::OWN,
    }
}

/// The error of a call for a process that outlives its connection.
pub fn process_error(vm: &str, error: ProcessError) -> CliError {
    let list = format!("blixard process ls -a {vm}");
    let (code, suggestion) = match error {
        ProcessError::Client(error) => return error.into(),
        ProcessError::Failed(ref failure) => match failure.kind {
            FailureKind::NotFound => (code::NOT_FOUND, list),
            FailureKind::Conflict => (code::CONFLICT, list),
            FailureKind::Exhausted => (code::NO_CAPACITY, list),
            FailureKind::Invalid | FailureKind::NoUser => (code::USAGE, "blixard exec --help".into()),
            // The guest must not be able to turn this error into a success.
            FailureKind::NotStarted(code) => (code.clamp(126, 127), "check the program, -u and -w".into()),
        },
        ProcessError::OldInit => (code::ERROR, format!("blixard restart {vm}")),
        _ => (code::ERROR, format!("{list}; blixard inspect {vm}")),
    };
    CliError::Vm { message: chain(&error), suggestion, code }
}
