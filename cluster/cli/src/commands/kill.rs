//! `kill`: ends VMs at once, or sends a signal to their workloads.

use blixard_api::endpoint;
use blixard_api::placement::RestartWhen;
use blixard_api::vm::{Desired, StopVm, VmView};
use blixard_vmm_api::guest::frame::{Frame, RefusalCode};
use blixard_vmm_api::signal::{self, SIGKILL, SIGTERM};
use blixard_workflow::wait::{DONE_TIME, VmRef};
use clap::Args;
use tokio::sync::mpsc;

use crate::error::{CliError, code};
use crate::exit::ended;
use crate::options::vm::VmArgs;
use crate::remote::context::Context;
use crate::remote::lifecycle::{AUTO_REMOVE_TIME, await_auto_removal, each_awaited};
use crate::remote::pump::{PumpError, converse};
use crate::remote::{exec, images};

/// The longest time to shut down that a node accepts (a day).
const LONGEST_GRACE_MS: u64 = 24 * 60 * 60 * 1000;

/// Options of `kill`.
#[derive(Debug, Args)]
pub struct KillOptions {
    /// Signal for the workload, by name or number
    ///
    /// KILL ends the VM with exit code 137, after its guest has written its data to the disks. Neither KILL
    /// nor the VM's stop signal is followed by a restart. Signals other than KILL need the right to `exec`.
    #[arg(short, long, default_value = "KILL", value_parser = signal::parse)]
    pub signal: u8,
    #[command(flatten)]
    pub vms: VmArgs,
}

/// Sends a signal to each VM, and prints its name.
pub async fn kill(context: &Context, vms: &[String], signal: u8) -> Result<u8, CliError> {
    let ask = async |vm: VmRef<'_>| {
        let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
        // A VM with a restart policy may only pause between two starts.
        let restarts = view.desired == Desired::Running && view.spec.restart.when != RestartWhen::Never;
        let stops = signal == SIGKILL || (restarts && signal == stop_signal(vm, &view).await);
        if ended(&view) && !(restarts && stops) {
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
                    endpoint::StopVm
                        .at((vm.project, vm.name))
                        .json(&StopVm { grace_ms: Some(LONGEST_GRACE_MS) }),
                )
                .await?;
        } else {
            send(context, vm, signal).await?;
        }
        Ok(view)
    };
    let wait = async |vm: VmRef<'_>, _: &VmView| {
        if signal == SIGKILL {
            let stopped = vm.wait(&["stopped", "failed"], Some(DONE_TIME)).await?;
            await_auto_removal(context, &stopped, AUTO_REMOVE_TIME).await;
        }
        Ok(())
    };
    each_awaited(context, "signalling", vms, ask, wait).await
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
    let (_events, events) = mpsc::channel(1);
    let nothing = async |_, _: &[u8]| Ok(());
    match converse(stream, &Frame::Signal(signal), None::<tokio::io::Empty>, events, nothing).await {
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
