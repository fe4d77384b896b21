//! Checks how a request uses the PCI devices of hosts.

use blixard_api::attachments::Attachments;
use blixard_api::placement::Placement;
use blixard_policy::Action;
use blixard_vmm_api::config::HOST_FUNCTIONS_MAX;

use crate::service::Failure;
use crate::service::authz::Grant;

/// Checks the number of devices, and that the caller may use them. Those that a VM or job had `before` need
/// no permission.
pub(super) fn permit(caller: &Grant, new: &Placement, before: Option<&Placement>) -> Result<(), Failure> {
    let count = new.devices.values().fold(0_u32, |sum, count| sum.saturating_add(*count));
    if !usize::try_from(count).is_ok_and(|count| count <= HOST_FUNCTIONS_MAX) {
        let text = format!(
            "a VM can have at most {HOST_FUNCTIONS_MAX} PCI functions, and each device has one or more"
        );
        return Err(Failure::field("placement.devices", "out_of_range", text));
    }
    if let Some(kind) = new.devices.keys().find(|kind| new.accelerators.contains_key(*kind)) {
        let text = format!("the kind {kind:?} is asked for twice, as devices and as accelerators");
        return Err(Failure::field("placement.devices", "bad_format", text).suggest("leave out one of them"));
    }
    let had = |kind| before.and_then(|old| old.devices.get(kind));
    let adds = new.devices.iter().any(|(kind, count)| had(kind).is_none_or(|old| old < count));
    if adds { caller.need(Action::DeviceUse) } else { Ok(()) }
}

/// Refuses sleep for a VM with devices.
pub(super) fn check_awake(placement: &Placement, attachments: &Attachments) -> Result<(), Failure> {
    if placement.devices.is_empty() || attachments.idle_suspend_ms.is_none() {
        return Ok(());
    }
    let text = "a VM with devices of its host cannot sleep, because their state cannot be saved";
    Err(Failure::field("attachments.idle_suspend_ms", "bad_format", text).suggest("leave out --idle-suspend"))
}
