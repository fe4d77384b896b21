//! The parts of a placement that affect other projects, and need actions of their own.
//!
//! The leader preempts long after a request, for a VM that waits or for the run of a job. So the decision
//! about preemption is stored in the specification, where the scheduler finds it.

use blixard_api::attachments::Attachments;
use blixard_api::placement::{Placement, PreemptionPolicy};
use blixard_api::vm::VmSpec;
use blixard_policy::Action;
use blixard_vmm_api::config::HOST_FUNCTIONS_MAX;

use super::Origin;
use crate::operations::Failure;
use crate::operations::authz::Grant;
use crate::state::State;
use crate::state::scheduling::size;

/// Checks a placement, and limits its preemptions to its project unless the caller may preempt others.
pub(super) fn confine(
    caller: &Grant,
    state: &State,
    spec: &mut VmSpec,
    origin: Origin<'_>,
) -> Result<(), Failure> {
    let before = match origin {
        Origin::Changed { spec, .. } => Some(spec),
        Origin::New | Origin::Copied => None,
    };
    let (old, is_copied) = (before.map(|before| &before.placement), matches!(origin, Origin::Copied));
    if !is_copied {
        state.resolve_devices(&mut spec.placement, old);
    }
    permit_devices(caller, &spec.placement, old)?;
    permit_tolerations(caller, &spec.placement, old)?;
    if !preempts_others(&spec.placement) || before.is_some_and(|before| has_same_victims(before, spec)) {
        return Ok(());
    }
    let Err(refused) = caller.need(Action::VmPreemptOthers) else { return Ok(()) };
    if is_copied {
        let text = format!("the VM could preempt VMs of other projects, and {}", refused.body.message);
        return Err(Failure::denied(text).suggest("change the parent: blixard update --preempt never VM"));
    }
    spec.placement.preemption.within_project = true;
    Ok(())
}

fn permit_tolerations(caller: &Grant, new: &Placement, old: Option<&Placement>) -> Result<(), Failure> {
    let added = new.tolerations.iter().find(|one| old.is_none_or(|old| !old.tolerations.contains(one)));
    let Some(added) = added else { return Ok(()) };
    caller.need(Action::VmTolerate).map_err(|refused| {
        let text = format!("the VM would tolerate the taint {:?}, and {}", added.key, refused.body.message);
        Failure::denied(text).suggest("leave out the toleration, or ask an admin of the cluster to permit it")
    })
}

fn preempts_others(placement: &Placement) -> bool {
    placement.preemption.policy != PreemptionPolicy::Never && !placement.preemption.within_project
}

/// Whether a change leaves everything as it is that decides which VMs are preempted.
fn has_same_victims(before: &VmSpec, after: &VmSpec) -> bool {
    let placement = Placement { on_node_loss: before.placement.on_node_loss, ..after.placement.clone() };
    before.placement == placement && size(before) == size(after)
}

/// Checks the number of devices, and that the caller may use them. Those that a VM or job had `before` need
/// no permission.
fn permit_devices(caller: &Grant, new: &Placement, before: Option<&Placement>) -> Result<(), Failure> {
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
