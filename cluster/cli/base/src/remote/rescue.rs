//! Boots stopped VMs without their workloads, so that files can be copied.

use std::time::Duration;

use blixard_api::endpoint;
use blixard_api::vm::{Phase, StopVm, VmView};
use blixard_workflow::exit::failed;
use blixard_workflow::wait::DONE_TIME;

use super::context::Context;
use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::output::progress::Progress;

/// Does `work` while these VMs run, until Ctrl-C. Those that are stopped boot without their workload, and
/// stop again afterwards.
pub async fn while_running<F: Future<Output = Result<u8, CliError>>>(
    context: &Context,
    names: &[&str],
    work: impl FnOnce() -> F,
) -> Result<u8, CliError> {
    let mut stopped = vec![];
    for name in names {
        let vm = context.vm(name);
        let view = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await?;
        if matches!(view.phase, Phase::Stopped | Phase::Failed) {
            stopped.push(view);
        }
    }
    let whole = async {
        for vm in &stopped {
            context.output.note(&format!(
                "VM {:?} is stopped. It boots without its workload for the copy, and stops again afterwards.",
                vm.name
            ));
            boot(context, vm).await?;
        }
        work().await
    };
    let result = tokio::select! {
        result = whole => result,
        () = interrupted() => Ok(code::INTERRUPTED),
    };
    for vm in stopped {
        let stop = stop(context, &vm).await;
        if result.is_ok() {
            stop?;
        }
    }
    result
}

/// Boots a stopped VM without its workload, and waits until its guest is ready.
pub async fn boot(context: &Context, vm: &VmView) -> Result<VmView, CliError> {
    let id = vm.id.to_string();
    context.client.rescue_vm(&context.project, &id).await?;
    let progress = Progress::start(context.output, &format!("starting {}", vm.name));
    // A guest that fills a mount shows no progress for as long as the copy takes.
    if vm.attachments.mounts.iter().any(|mount| mount.fill_from.is_some()) {
        context.vm(&id).wait(&["running", "stopped", "failed"], None).await?;
    }
    let view = context.vm(&id).wait_ready(None, &progress).await?;
    if view.phase == Phase::Running { Ok(view) } else { Err(failed(&view).into()) }
}

/// Stops a VM, and waits for that.
pub async fn stop(context: &Context, vm: &VmView) -> Result<(), CliError> {
    let (id, grace_ms) = (vm.id.to_string(), vm.spec.grace_ms(None));
    context.client.call(endpoint::StopVm.at((&context.project, &id)).json(&StopVm::default())).await?;
    context.vm(&id).wait(&["stopped", "failed"], Some(DONE_TIME + Duration::from_millis(grace_ms))).await?;
    Ok(())
}
