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
    // After a restore of the cluster it may run on the target, so it must not even wake to shut down.
    let is_sent = matches!(desired.role, Role::Outgoing { live: false, .. });
    let resumed = if is_sent { Fate::Keep } else { Fate::Continue };
    if desired.start > recorded.begun_start() {
        // Users see a sleeping VM as running, so its workload must get the signal to stop.
        let shuts_down = memory.asleep && observed.same_machine && desired.stopping == Stopping::Graceful;
        return if shuts_down { resumed } else { Fate::Discard };
    }
    if !desired.run {
        return match desired.stopping {
            Stopping::Graceful => resumed,
            Stopping::AtOnce => Fate::Discard,
            Stopping::WithHost => Fate::Keep,
        };
    }
    let sleeps = memory.asleep && desired.may_sleep && !observed.wanted;
    match (desired.role, desired.inactive) {
        (_, Some(Inactive::Suspended)) => Fate::Keep,
        (Role::Resident, None) if sleeps => Fate::Keep,
        _ => resumed,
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
    if memory.asleep && desired.inactive == Some(Inactive::Suspended) && desired.role == Role::Resident {
        return vec![Step::KeepMemory];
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

#[cfg(test)]
mod tests {
    use blixard_agent_api::{Epoch, Start};
    use blixard_vmm_api::MoveId;

    use super::*;

    #[test]
    fn an_outgoing_vm_does_not_wake_to_shut_down() {
        let recorded = Recorded { begun: Some((Start(1), 0)), ..Recorded::default() };
        let memory = SavedMemory { asleep: true, ..SavedMemory::default() };
        let observed = Observed { memory: true, content: true, same_machine: true, ..Observed::default() };
        let outgoing = Role::Outgoing { id: MoveId::from_u128(9), live: false };
        for (run, start) in [(false, Start(1)), (true, Start(2))] {
            let wakes = |role| {
                let desired = Desired {
                    epoch: Epoch(1),
                    start,
                    run,
                    nic: false,
                    volume_bytes: 0,
                    fork: false,
                    has_volume: false,
                    role,
                    inactive: None,
                    may_sleep: true,
                    stopping: Stopping::Graceful,
                };
                without_vmm(desired, &recorded, &memory, &observed).contains(&Step::Wake)
            };
            assert_eq!([Role::Resident, outgoing].map(wakes), [true, false]);
        }
    }
}
