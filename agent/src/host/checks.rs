//! When to check what belongs to no single VM. Pure.

use std::collections::BTreeMap;
use std::time::Instant;

/// A kind of check. Some look at all VMs or nics, so a change asks only for the kind that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostCheck {
    /// All networks and nics.
    Networks,
    /// The nics whose ports or outbound rules have changed.
    Nics,
    /// Snapshots, templates and content that may have to go, and templates to make ahead.
    Storage,
    /// All VMs and their files.
    Vms,
}

/// The checks that wait. Only one runs at a time: an older plan must not undo what a newer one created.
#[derive(Debug, Default)]
pub struct Schedule {
    due: BTreeMap<HostCheck, Instant>,
    is_running: bool,
}

impl Schedule {
    /// Has a check begin at this time, unless it is due earlier.
    pub fn schedule(&mut self, check: HostCheck, at: Instant) {
        self.due.entry(check).and_modify(|due| *due = at.min(*due)).or_insert(at);
    }

    /// Has a check begin as soon as possible.
    pub fn soon(&mut self, check: HostCheck) {
        self.schedule(check, Instant::now());
    }

    /// When the next check can begin; `None` while one runs.
    pub fn deadline(&self) -> Option<Instant> {
        self.due.values().copied().min().filter(|_| !self.is_running)
    }

    /// Takes the check that has waited longest, if it can begin now. [`Self::end`] must follow.
    pub fn begin(&mut self, now: Instant) -> Option<HostCheck> {
        let at = self.deadline().filter(|at| *at <= now)?;
        self.is_running = true;
        self.due.extract_if(.., |_, due| *due == at).next().map(|(check, _)| check)
    }

    /// Notes that the running check has ended.
    pub fn end(&mut self) {
        self.is_running = false;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_check_that_is_asked_for_again_while_it_runs_is_repeated_after_those_that_waited() {
        let (mut checks, begin) = (Schedule::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        checks.schedule(HostCheck::Networks, at(0));
        checks.schedule(HostCheck::Storage, at(1));
        assert_eq!(checks.begin(at(2)), Some(HostCheck::Networks));
        checks.schedule(HostCheck::Networks, at(2));
        assert_eq!((checks.begin(at(2)), checks.deadline()), (None, None));
        checks.schedule(HostCheck::Networks, at(60));
        for next in [Some(HostCheck::Storage), Some(HostCheck::Networks), None] {
            checks.end();
            assert_eq!(checks.begin(at(3)), next);
        }
    }
}
