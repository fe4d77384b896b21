//! Steps for a VM that has a VMM.

use blixard_agent_api::Inactive;

use super::{Desired, Guest, Observed, Role, Step, StopProgress, is_small, kill, saved};
use crate::record::Recorded;

pub(super) fn steps(desired: Desired, recorded: &Recorded, observed: &Observed) -> Vec<Step> {
    // No record explains this VMM, so kill it without asking.
    let Some(launch) = &recorded.launch else { return kill(observed) };
    if let Some(memory) = &recorded.saved {
        return saved::with_vmm(desired, recorded, memory, observed);
    }
    let outgoing = match desired.role {
        Role::Outgoing { id, .. } => Some(id),
        _ => None,
    };
    // The plan still has the VM in this placement, so a move that it no longer lists was not handed over.
    let must_cancel = observed.sends.is_some() && observed.sends != outgoing;
    let next = if !desired.run || launch.start < desired.start {
        end(must_cancel, observed)
    } else if must_cancel {
        Some(Step::CancelMove)
    } else if observed.sends.is_some() {
        None
    } else {
        keep_running(desired, observed)
    };
    next.into_iter().collect()
}

/// Ends a VMM: asks, waits, kills. A paused guest has to run to shut down.
fn end(must_cancel: bool, observed: &Observed) -> Option<Step> {
    match observed.stop {
        StopProgress::Overdue => Some(Step::Kill),
        StopProgress::Killed => None,
        // A VMM that does not reply must get its deadline too.
        StopProgress::NotAsked if observed.failing => Some(Step::AskToStop),
        _ if must_cancel => Some(Step::CancelMove),
        StopProgress::NotAsked => Some(Step::AskToStop),
        StopProgress::Asked => {
            (observed.guest == Guest::Paused && observed.sends.is_none()).then_some(Step::Resume)
        }
    }
}

fn keep_running(desired: Desired, observed: &Observed) -> Option<Step> {
    let is_resident = desired.role == Role::Resident;
    let wants_suspension = match desired.inactive {
        Some(Inactive::Suspended) => !matches!(desired.role, Role::Outgoing { live: true, .. }),
        Some(Inactive::Paused) => false,
        None => desired.may_sleep && observed.idle && is_resident,
    };
    let stays_paused = desired.inactive == Some(Inactive::Paused);
    match observed.guest {
        Guest::Running | Guest::Paused if wants_suspension && observed.ready && !observed.not_suspended => {
            Some(Step::Suspend)
        }
        Guest::Running if stays_paused && observed.ready => Some(Step::Pause),
        Guest::Paused if !stays_paused => Some(Step::Resume),
        _ if observed.memory => Some(Step::RemoveMemory),
        _ => (is_resident && is_small(desired, observed)).then_some(Step::GrowVolume),
    }
}
