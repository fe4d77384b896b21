//! The parts of a placement that affect other projects, and need actions of their own.
//!
//! The leader preempts long after a request, for a VM that waits or for the run of a job. So the decision
//! about preemption is stored in the specification, where the scheduler finds it.

use blixard_api::placement::{Placement, PreemptionPolicy};
use blixard_api::vm::VmSpec;
use blixard_policy::Action;

use crate::service::Failure;
use crate::service::authz::Grant;
use crate::state::State;
use crate::state::scheduling::size;

/// Checks a new or changed VM or job, and limits its preemptions to its project unless the caller may preempt
/// others. It also settles which devices the request means. What it had `before` needs no permission.
///
/// # Errors
/// 403, or 422 for devices that no VM can have.
pub fn confine(
    caller: &Grant,
    state: &State,
    spec: &mut VmSpec,
    before: Option<&VmSpec>,
) -> Result<(), Failure> {
    let old = before.map(|before| &before.placement);
    state.resolve_devices(&mut spec.placement, old);
    let new = &spec.placement;
    super::devices::permit(caller, new, old)?;
    permit_tolerations(caller, new, old)?;
    if !preempts_others(new) || before.is_some_and(|before| has_same_victims(before, spec)) {
        return Ok(());
    }
    spec.placement.preemption.within_project = caller.need(Action::VmPreemptOthers).is_err();
    Ok(())
}

/// Checks a fork, which gets the placement of its parent unchanged.
///
/// # Errors
/// 403.
pub fn permit_fork(caller: &Grant, parent: &Placement) -> Result<(), Failure> {
    permit_tolerations(caller, parent, None)?;
    if preempts_others(parent)
        && let Err(refused) = caller.need(Action::VmPreemptOthers)
    {
        return Err(
            preemption_refused(&refused).suggest("change the parent: blixard update --preempt never VM")
        );
    }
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

fn preemption_refused(refused: &Failure) -> Failure {
    Failure::denied(format!("the VM could preempt VMs of other projects, and {}", refused.body.message))
}

fn preempts_others(placement: &Placement) -> bool {
    placement.preemption.policy != PreemptionPolicy::Never && !placement.preemption.within_project
}

/// Whether a change leaves everything as it is that decides which VMs are preempted.
fn has_same_victims(before: &VmSpec, after: &VmSpec) -> bool {
    let placement = Placement { on_node_loss: before.placement.on_node_loss, ..after.placement.clone() };
    before.placement == placement && size(before) == size(after)
}
