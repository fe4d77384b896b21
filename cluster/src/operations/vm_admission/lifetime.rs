//! Settings with which the cluster removes or suspends a VM later. The caller must be allowed to do that now.

use blixard_api::expiry::{Expiry, ExpiryAction};
use blixard_api::vm::VmSpec;
use blixard_policy::Action;

use super::Origin;
use crate::operations::Failure;
use crate::operations::authz::Grant;

pub(super) fn permit(caller: &Grant, name: &str, spec: &VmSpec, origin: Origin<'_>) -> Result<(), Failure> {
    let before = match origin {
        Origin::Changed { name, spec, .. } => Some((name, spec)),
        Origin::New | Origin::Copied => None,
    };
    let removal = spec.auto_remove.filter(|it| before.is_none_or(|(_, old)| old.auto_remove != Some(*it)));
    let expiry = spec.expiry.filter(|it| is_stricter(*it, before.and_then(|(_, old)| old.expiry)));
    let of_expiry = expiry
        .map(|expiry| if expiry.action == ExpiryAction::Suspend { Action::VmStop } else { Action::VmDelete });
    let needs = [("spec.auto_remove", removal.map(|_| Action::VmDelete)), ("spec.expiry", of_expiry)];
    for (field, action) in needs.into_iter().filter_map(|(field, action)| Some((field, action?))) {
        // A change may also remove a name or a label that protects the VM.
        for (name, spec) in before.into_iter().chain([(name, spec)]) {
            caller
                .need_for(action, name, &spec.labels)
                .map_err(|failure| failure.about(field, "denied", format!("it needs {action}")))?;
        }
    }
    Ok(())
}

/// Whether an expiry does something else to a VM than its present one, or does it sooner.
fn is_stricter(wanted: Expiry, present: Option<Expiry>) -> bool {
    present.is_none_or(|present| wanted.action != present.action || wanted.ttl_ms < present.ttl_ms)
}
