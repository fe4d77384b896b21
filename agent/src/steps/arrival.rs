//! Steps for a VM that moves to this host.

use super::{Desired, Observed, Role, Step, kill, prepare_vmm, removal};
use crate::record::{Arrival, Recorded};

/// `None` if the VM neither is nor must be marked as incoming.
pub(super) fn steps(desired: Desired, recorded: &Recorded, observed: &Observed) -> Option<Vec<Step>> {
    Some(match (desired.role, recorded.arrival) {
        (Role::Incoming { id, .. }, Some(arrival)) if arrival.id == id => {
            receive(desired, recorded, arrival, observed)
        }
        (Role::Incoming { .. }, _) => removal(Some(recorded), observed),
        // A move that fails uses up its epoch, so a plan with this epoch means a handover.
        (_, Some(arrival)) if arrival.prepared => take_over(desired, recorded, arrival, observed),
        (_, Some(_)) => removal(Some(recorded), observed),
        (_, None) => return None,
    })
}

fn receive(desired: Desired, recorded: &Recorded, arrival: Arrival, observed: &Observed) -> Vec<Step> {
    if observed.vmm {
        return if desired.run { vec![] } else { kill(observed) };
    }
    if observed.exited {
        return vec![Step::ForgetVmm];
    }
    if !observed.files {
        return vec![Step::MakeFolders];
    }
    let is_first = recorded.launch.is_none() && !observed.not_received;
    if arrival.live && arrival.prepared && is_first && desired.run && observed.content {
        return prepare_vmm(desired, observed, Step::Receive);
    }
    vec![]
}

fn take_over(desired: Desired, recorded: &Recorded, arrival: Arrival, observed: &Observed) -> Vec<Step> {
    // A new start does not need the received guest, which has never run here.
    if observed.vmm && desired.start != recorded.begun_start() {
        return kill(observed);
    }
    // The start has run on the other host, so it must not boot here.
    if arrival.live && !observed.vmm && recorded.end.is_none() {
        return vec![Step::RecordExit];
    }
    // The source deletes its copy when the mark is gone.
    if !observed.vmm && recorded.lacks_data(observed.volume_bytes, observed.memory) {
        return vec![];
    }
    vec![Step::Arrive { resume: observed.vmm && desired.run && desired.inactive.is_none() }]
}
