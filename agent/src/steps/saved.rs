//! Steps for a VM whose memory is saved: it is suspended or asleep.
//!
//! The guest never runs while the ledger says that its memory is saved. A VMM that exists at that time is
//! paused, so it can be closed and launched again without a loss.

use blixard_agent_api::Inactive;

use super::{Desired, Fault, Guest, Observed, Role, Step, StopProgress, Stopping, prepare_vmm, tidy};
use crate::record::{Recorded, SavedMemory};

/// What becomes of the memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Keep,
    Continue,
    Discard,
}

fn fate(desired: Desired, recorded: &Recorded, memory: &SavedMemory, observed: &Observed) -> Fate {
    if observed.reclaimed {
        return Fate::Discard;
    }
    if desired.start > recorded.begun_start() {
        // Users see a sleeping VM as running, so its workload must get the signal to stop.
        let shuts_down = memory.asleep && observed.same_machine && desired.stopping == Stopping::Graceful;
        return if shuts_down { Fate::Continue } else { Fate::Discard };
    }
    if !desired.run {
        return match desired.stopping {
            Stopping::Graceful => Fate::Continue,
            Stopping::AtOnce => Fate::Discard,
            Stopping::WithHost => Fate::Keep,
        };
    }
    let sleeps = memory.asleep && desired.may_sleep && !observed.wanted;
    match (desired.role, desired.inactive) {
        (Role::Outgoing { live: false, .. }, _) | (_, Some(Inactive::Suspended)) => Fate::Keep,
        (Role::Resident, None) if sleeps => Fate::Keep,
        _ => Fate::Continue,
    }
}

pub(super) fn with_vmm(
    desired: Desired,
    recorded: &Recorded,
    memory: &SavedMemory,
    observed: &Observed,
) -> Vec<Step> {
    let fate = fate(desired, recorded, memory, observed);
    match observed.stop {
        StopProgress::Overdue => vec![Step::Kill],
        StopProgress::Asked | StopProgress::Killed => vec![],
        // Without the files, this VMM has the only copy of the memory.
        StopProgress::NotAsked if !observed.memory => vec![Step::DropMemory],
        StopProgress::NotAsked if fate == Fate::Continue && observed.guest != Guest::Unknown => {
            vec![Step::DropMemory]
        }
        StopProgress::NotAsked => vec![Step::CloseVmm],
    }
}

pub(super) fn without_vmm(
    desired: Desired,
    recorded: &Recorded,
    memory: &SavedMemory,
    observed: &Observed,
) -> Vec<Step> {
    if observed.exited {
        return vec![Step::ForgetVmm];
    }
    let fate = fate(desired, recorded, memory, observed);
    if fate == Fate::Discard {
        let is_needed = desired.run && desired.start == recorded.begun_start();
        return vec![if is_needed { Step::Fail(Fault::MemoryOutdated) } else { Step::DiscardMemory }];
    }
    if !observed.memory {
        return vec![Step::Fail(Fault::MemoryMissing)];
    }
    if fate == Fate::Continue {
        return match Fault::of_volume(desired, recorded, observed) {
            Some(fault) => vec![Step::Fail(fault)],
            None if observed.content => prepare_vmm(desired, observed, Step::Wake),
            None => vec![],
        };
    }
    let listens = memory.asleep && desired.run && desired.nic && desired.inactive.is_none();
    if !listens {
        return tidy(observed);
    }
    let mut steps = Vec::new();
    if observed.network && !observed.listening {
        steps.extend((!observed.tap).then_some(Step::OpenNic));
        steps.push(Step::Listen);
    }
    steps.extend(observed.cgroup.then_some(Step::RemoveCgroup));
    steps
}
