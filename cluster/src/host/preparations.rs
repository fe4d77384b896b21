//! Keeps short preparations of VMs out of the Raft log. Pure.
//!
//! A host usually prepares a VM within milliseconds. An entry for `preparing` would then only delay the entry
//! for `starting`.

use std::time::Duration;

use blixard_api::vm::Phase;
use tokio::time::Instant;

use crate::state::{Command, State};

/// Longest time for which a VM that is being prepared still counts as pending.
const DELAY: Duration = Duration::from_millis(500);

/// The preparations that are not recorded yet.
#[derive(Debug, Default)]
pub(super) struct Preparations {
    due: Option<Instant>,
}

impl Preparations {
    /// When [`Self::hold_back`] must be called again, even without a new report.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Removes the commands that only record the beginning of a preparation, unless they are due. All VMs
    /// share one deadline, so a stream of new ones delays none for longer.
    pub(super) fn hold_back(&mut self, commands: &mut Vec<Command>, state: &State, now: Instant) {
        let (due, count) = (self.due.unwrap_or(now + DELAY), commands.len());
        if now < due {
            commands.retain(|command| !can_wait(command, state));
        }
        self.due = (commands.len() < count).then_some(due);
    }
}

/// A preparation with a reason is recorded at once, because it is waiting for something.
fn can_wait(command: &Command, state: &State) -> bool {
    let Command::RecordReport { id, observed, .. } = command else { return false };
    observed.phase == Phase::Preparing
        && observed.reason.is_none()
        && state.vm(*id).is_some_and(|vm| vm.observed.phase == Phase::Pending)
}
