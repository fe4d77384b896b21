//! Ends a VM at once, or sends a signal to its workload.

use blixard_api::endpoint;
use blixard_api::placement::RestartWhen;
use blixard_api::vm::{Desired, StopVm, VmView};
use blixard_vmm_api::guest::frame::{Frame, RefusalCode};
use blixard_vmm_api::signal::{self, SIGKILL, SIGTERM};
use blixard_workflow::wait::VmRef;

use super::context::Context;
use super::pump::{PumpError, request};
use super::{exec, images};
use crate::error::{CliError, code};
use crate::exit::ended;

/// The longest time to shut down that a node accepts (a day).
pub const LONGEST_GRACE_MS: u64 = 24 * 60 * 60 * 1000;

/// Sends a signal, and does not wait for its effect.
pub async fn signal(context: &Context, vm: VmRef<'_>, view: &VmView, signal: u8) -> Result<(), CliError> {
    // A VM with a restart policy may only pause between two starts.
    let restarts = view.desired == Desired::Running && view.spec.restart.when != RestartWhen::Never;
    let stops = signal == SIGKILL || (restarts && signal == stop_signal(vm, view).await);
    if ended(view) && !(restarts && stops) {
        return Err(CliError::Vm {
            message: format!("VM {:?} is not running", view.name),
            suggestion: format!("blixard start {}", view.name),
            code: code::CONFLICT,
        });
    }
    if signal == SIGKILL {
        vm.client
            .call(endpoint::StopVm.at((vm.project, vm.name)).json(&StopVm { grace_ms: Some(0) }))
            .await?;
    } else if stops {
        // Init sends the signal, and the restart policy does not apply.
        vm.client
            .call(
                endpoint::StopVm.at((vm.project, vm.name)).json(&StopVm { grace_ms: Some(LONGEST_GRACE_MS) }),
            )
            .await?;
    } else {
        send(context, vm, signal).await?;
    }
    Ok(())
}

/// The signal that `stop` would send.
async fn stop_signal(vm: VmRef<'_>, view: &VmView) -> u8 {
    let spec = view.running.as_ref().map_or(&view.spec, |running| &running.spec);
    let name = match &spec.process.stop_signal {
        Some(name) => Some(name.clone()),
        None => {
            let image = images::of_vm(vm.client, vm.project, &spec.image, &view.image_digest).await;
            image.ok().flatten().map(|image| image.config.stop_signal)
        }
    };
    name.and_then(|name| signal::number(&name)).unwrap_or(SIGTERM)
}

async fn send(context: &Context, vm: VmRef<'_>, signal: u8) -> Result<(), CliError> {
    let stream = exec::open(context, vm).await?;
    match request(stream, Frame::Signal(signal), &mut Vec::new()).await {
        Ok(_) => Ok(()),
        Err(PumpError::Refused(refusal)) if refusal.code == RefusalCode::UnknownRequest => {
            Err(CliError::Vm {
                message: format!(
                    "VM {:?} needs a restart to take signals: it runs with an older init",
                    vm.name
                ),
                suggestion: format!(
                    "blixard exec -u 0 {0} kill -{signal} 1; or: blixard restart {0}",
                    vm.name
                ),
                code: code::ERROR,
            })
        }
        Err(error) => Err(exec::lost(vm, error).await),
    }
}
