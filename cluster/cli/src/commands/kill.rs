//! `kill`: ends VMs at once, or sends a signal to their workloads.

use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_vmm_api::signal::{self, SIGKILL};
use blixard_workflow::wait::{DONE_TIME, VmRef};
use clap::Args;

use crate::error::CliError;
use crate::options::vm::VmArgs;
use crate::remote::context::Context;
use crate::remote::kill;
use crate::remote::lifecycle::{AUTO_REMOVE_TIME, await_auto_removal, each_awaited};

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
        kill::signal(context, vm, &view, signal).await?;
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
