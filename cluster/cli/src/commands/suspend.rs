//! `pause`, `unpause`, `suspend` and `resume`.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::moves::Inactive;
use blixard_api::vm::{Phase, ReasonCode, StartVm, VmView};
use blixard_workflow::wait::{DONE_TIME, VmRef};
use clap::Args;

use crate::error::{CliError, code};
use crate::options::vm::VmArgs;
use crate::options::wait::StartWait;
use crate::remote::context::Context;
use crate::remote::inactive::reach;
use crate::remote::lifecycle::{each_awaited, started};
use crate::remote::moves::move_vm;
use crate::units;

/// Options of `pause`, `unpause` and `suspend`.
#[derive(Debug, Args)]
pub struct PauseOptions {
    /// Return as soon as the node has accepted the request
    #[arg(long)]
    pub no_wait: bool,
    /// Longest time to wait until it is done [default: 60s for `pause`, else as long as it takes]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub vms: VmArgs,
}

/// Options of `resume`.
#[derive(Debug, Args)]
pub struct ResumeOptions {
    /// Move the VMs to this node first [default: their own, or another one if that has no room]
    #[arg(long, value_name = "NODE")]
    on: Option<String>,
    #[command(flatten)]
    common: PauseOptions,
}

/// `pause`.
pub async fn pause(context: &Context, options: &PauseOptions) -> Result<u8, CliError> {
    let ask = async |vm: VmRef<'_>| Ok(vm.client.call(endpoint::PauseVm.at((vm.project, vm.name))).await?);
    let wait = async |vm: VmRef<'_>, _: &VmView| {
        if options.no_wait {
            Ok(())
        } else {
            reach(vm, Inactive::Paused, options.timeout.or(Some(DONE_TIME))).await
        }
    };
    each_awaited(context, "pausing", &options.vms.vms, ask, wait).await
}

/// `suspend`.
pub async fn suspend(context: &Context, options: &PauseOptions) -> Result<u8, CliError> {
    let ask = async |vm: VmRef<'_>| Ok(vm.client.call(endpoint::SuspendVm.at((vm.project, vm.name))).await?);
    let wait = async |vm: VmRef<'_>, _: &VmView| {
        if options.no_wait { Ok(()) } else { reach(vm, Inactive::Suspended, options.timeout).await }
    };
    each_awaited(context, "suspending", &options.vms.vms, ask, wait).await
}

/// `unpause`.
pub async fn unpause(context: &Context, options: &PauseOptions) -> Result<u8, CliError> {
    let ask = async |vm: VmRef<'_>| Ok(vm.client.call(endpoint::UnpauseVm.at((vm.project, vm.name))).await?);
    let wait = async |vm: VmRef<'_>, _: &VmView| running(context, vm, options).await;
    each_awaited(context, "unpausing", &options.vms.vms, ask, wait).await
}

/// `resume`.
pub async fn resume(context: &Context, ResumeOptions { on, common }: &ResumeOptions) -> Result<u8, CliError> {
    let ask = async |vm: VmRef<'_>| {
        let is_waiting = match on {
            Some(node) => move_first(context, vm, node).await?,
            None => false,
        };
        let view = if is_waiting {
            let here = StartVm { stay: true, ..StartVm::default() };
            vm.client.call(endpoint::StartVm.at((vm.project, vm.name)).json(&here)).await?
        } else {
            vm.client.call(endpoint::ResumeVm.at((vm.project, vm.name))).await?
        };
        if let Some(reason) = view.reason.as_ref().filter(|_| view.has_reason(ReasonCode::ResumesElsewhere)) {
            context.note(&format!("{reason}."));
        }
        Ok(view)
    };
    let wait = async |vm: VmRef<'_>, _: &VmView| running(context, vm, common).await;
    each_awaited(context, "resuming", &common.vms.vms, ask, wait).await
}

/// Moves a paused or suspended VM to a node, unless it is there. Returns whether it is such a VM.
async fn move_first(context: &Context, vm: VmRef<'_>, node: &str) -> Result<bool, CliError> {
    let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
    let is_waiting = view.inactive.is_some() || view.phase == Phase::Suspended;
    if view.node.as_deref() == Some(node) {
        return Ok(is_waiting);
    }
    if !is_waiting {
        return Err(CliError::Vm {
            message: format!("VM {:?} is neither suspended nor paused: it is {}", view.name, view.phase),
            suggestion: format!("blixard migrate --to {node} {}", view.name),
            code: code::CONFLICT,
        });
    }
    move_vm(context, vm.name, node).await.map(|_| true)
}

async fn running(context: &Context, vm: VmRef<'_>, options: &PauseOptions) -> Result<(), CliError> {
    let wait = if options.no_wait { StartWait::None } else { StartWait::Ready };
    started(context, vm, wait, options.timeout).await
}
