//! What the VM does while something is wrong with the storage behind its devices.

use std::time::{Duration, Instant};

use blixard_vmm_api::control::Phase;

use super::{Machine, Processor};
use crate::flight::{self, Subject};
use crate::poll::{DeviceWatch, Poll};
use crate::snapshot::save::SaveError;
use crate::virtio::device::StorageProblem;

/// How long to wait before a write to a full backing is tried again. The VM may run for a moment each time,
/// and each change of its state is reported to the cluster.
const PAUSE: Duration = Duration::from_secs(2);

/// The state of the storage behind the devices.
#[derive(Default)]
pub(crate) struct Storage {
    /// The most urgent problem and the index of its device.
    problem: Option<(StorageProblem, usize)>,
    /// When to try again, while a backing is full.
    next_try: Option<Instant>,
}

impl Storage {
    /// A backing is full, so the vCPUs are stopped.
    pub fn is_full(&self) -> bool {
        matches!(self.problem, Some((StorageProblem::Full, _)))
    }

    /// When to try again, while a backing is full.
    pub fn next_try(&self) -> Option<Instant> {
        self.next_try
    }
}

impl<P: Processor> Machine<P> {
    /// Stops the vCPUs when a backing is full, and lets them run again when it has room.
    pub(super) fn check_room(&mut self, poll: &mut Poll) {
        let is_due = self.storage.next_try.is_some_and(|at| at <= Instant::now());
        if is_due {
            for (device, slot) in self.slots.iter_mut().enumerate() {
                slot.device.try_again(&mut DeviceWatch { poll, device });
            }
        }
        let was_full = self.storage.is_full();
        let problem = self.worst_problem();
        self.changed |= self.storage.problem != problem;
        self.storage.problem = problem;
        let is_full = self.storage.is_full();
        if is_due || is_full != was_full {
            self.storage.next_try = is_full.then(|| Instant::now() + PAUSE);
        }
        if is_full && !was_full {
            flight::note(Subject::Vm, "waits for room");
            self.processor.pause();
        } else if was_full && !is_full && self.phase == Phase::Running {
            flight::note(Subject::Vm, "has room again");
            self.processor.resume();
        }
    }

    fn worst_problem(&self) -> Option<(StorageProblem, usize)> {
        let problems = self.slots.iter().enumerate();
        problems.filter_map(|(device, slot)| Some((slot.device.storage_problem()?, device))).min()
    }

    /// What is wrong with storage, as one sentence.
    pub(super) fn storage_problem(&self) -> Option<String> {
        let (problem, device) = self.worst_problem()?;
        let name = &self.slots.get(device)?.name;
        Some(match problem {
            StorageProblem::Full => {
                format!(
                    "the host has no room for what the VM writes to {name}: the VM continues when there is some"
                )
            }
            StorageProblem::Lost => format!(
                "the host could not store everything that the VM wrote to {name}: flushes fail until the VM is started again"
            ),
        })
    }

    /// Refuses to copy a VM whose storage has a problem: a snapshot does not contain the writes that wait for
    /// room, and a copy would not know that writes are lost.
    pub(super) fn check_storage(&self) -> Result<(), SaveError> {
        self.storage_problem().map_or(Ok(()), |problem| Err(SaveError::Storage(problem)))
    }
}
