//! Waits until a VM is paused or suspended.

use std::time::Duration;

use blixard_api::moves::Inactive;
use blixard_api::vm::Phase;
use blixard_api::vm::ReasonCode;
use blixard_workflow::wait::VmRef;

use crate::error::{CliError, code};
use crate::exit::ended;

/// Waits until a VM is paused or suspended. The cluster withdraws a request that has failed.
pub async fn reach(vm: VmRef<'_>, wanted: Inactive, time: Option<Duration>) -> Result<(), CliError> {
    let phase = if wanted == Inactive::Paused { Phase::Paused } else { Phase::Suspended };
    let view = vm.wait(&[&phase.to_string(), "active"], time).await?;
    if view.phase == phase {
        return Ok(());
    }
    let (name, events) = (&view.name, format!("blixard events --filter vm={}", view.name));
    let (what, suggestion, code) =
        match view.reason.as_ref().filter(|_| view.has_reason(ReasonCode::SuspensionFailed)) {
            Some(reason) if phase == Phase::Suspended => {
                let next = "remove the cause, and repeat the command".to_owned();
                (format!("keeps running, because {reason}"), next, code::ERROR)
            }
            _ if ended(&view) => (format!("has ended before it was {wanted}"), events, code::CONFLICT),
            _ => (format!("is not {wanted}: the request was withdrawn"), events, code::CONFLICT),
        };
    Err(CliError::Vm { message: format!("VM {name:?} {what}"), suggestion, code })
}
