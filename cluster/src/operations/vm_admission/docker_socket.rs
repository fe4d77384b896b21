//! A VM with Docker's socket acts in its own name. So its creator must have all rights that it gets.

use std::collections::BTreeMap;

use blixard_api::attachments::Attachments;
use blixard_api::docker_socket::actions;
use blixard_policy::{Action, Kind};

use crate::operations::Failure;
use crate::operations::authz::Grant;

/// Checks a socket that is new, or that is no longer read-only.
///
/// # Errors
/// 403; 422 for a VM that would sleep.
pub(super) fn permit(caller: &Grant, wanted: &Attachments, had: Option<&Attachments>) -> Result<(), Failure> {
    let Some(role) = wanted.docker_role() else { return Ok(()) };
    if wanted.idle_suspend_ms.is_some() {
        let text = "a VM with Docker's socket cannot sleep, because its host always has a stream to it";
        let failure = Failure::field("attachments.idle_suspend_ms", "bad_format", text);
        return Err(failure.suggest("leave out --idle-suspend"));
    }
    if had.and_then(Attachments::docker_role) >= Some(role) {
        return Ok(());
    }
    caller.need(Action::VmDockerSocket)?;
    let need = |action: Action| match action.kind() {
        Kind::Project => caller.need(action),
        _ => caller.need_for_any(action, &BTreeMap::new()),
    };
    actions(role).try_for_each(need).map_err(|refused| {
        Failure::denied(format!(
            "Docker's socket would give the VM more than you have: {}",
            refused.body.message
        ))
    })
}
