//! Boots stopped VMs without their workloads, so that files can be copied.

use std::time::Duration;

use blixard_api::vm::{Phase, StopVm};
use blixard_workflow::wait::VmRef;

use super::context::Context;
use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::output::progress::Progress;

/// How long a VM that was only started for a copy may take to stop.
const STOP_TIME: Duration = Duration::from_secs(60);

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
        let view = vm.client.vm(vm.project, vm.name).await?;
        if matches!(view.phase, Phase::Stopped | Phase::Failed) {
            stopped.push(vm);
        }
    }
    let whole = async {
        for vm in &stopped {
            context.output.note(&format!(
                "VM {:?} is stopped. It boots without its workload for the copy, and stops again afterwards.",
                vm.name
            ));
            vm.client.rescue_vm(vm.project, vm.name).await?;
            let progress = Progress::start(context.output, &format!("starting {}", vm.name));
            vm.wait_ready(None, &progress).await?;
        }
        work().await
    };
    let result = tokio::select! {
        result = whole => result,
        () = interrupted() => Ok(code::INTERRUPTED),
    };
    for vm in stopped {
        let stop = stop(vm).await;
        if result.is_ok() {
            stop?;
        }
    }
    result
}

async fn stop(vm: VmRef<'_>) -> Result<(), CliError> {
    vm.client.stop_vm(vm.project, vm.name, StopVm::default()).await?;
    vm.wait(&["stopped", "failed"], Some(STOP_TIME)).await?;
    Ok(())
}
