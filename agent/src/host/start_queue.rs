//! Limits how many VMs start at once. Does no I/O.
//!
//! A starting guest keeps a processor busy. Without a limit, a burst of starts makes every guest slow, and
//! takes processor time from the running VMs. After a host reboot, all guests would also boot their
//! kernels before the first template exists.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_agent_api::{ProjectName, ProjectStr};
use blixard_vmm_api::VmId;

/// A guest that is not ready after this time no longer counts, so that it cannot block the queue.
/// [`StartQueue::extend`] may add time.
pub const TURN_BASE: Duration = Duration::from_secs(30);
/// Limit on the time that [`StartQueue::extend`] adds to a turn.
const EXTENSION_MAX: Duration = Duration::from_secs(270);
/// Shortest time between two checks of an extended turn.
const EXTENSION_STEP: Duration = Duration::from_secs(1);

/// How far the start of a VM has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage<'a> {
    /// Only its nic and its VMM are missing.
    ReadyToLaunch {
        /// The VM's project.
        project: &'a ProjectStr,
    },
    /// Its VMM runs, and its guest is not ready yet.
    Booting,
    /// It is not starting, or it waits for something else.
    Other,
}

/// The time during which a starting VM counts toward the limit.
#[derive(Debug)]
struct Turn {
    project: ProjectName,
    began_at: Instant,
    ends_at: Instant,
}

/// The VMs that are starting, and those that wait for their turn.
#[derive(Debug, Default)]
pub struct StartQueue {
    /// 0 means no limit.
    limit: usize,
    starting: BTreeMap<VmId, Turn>,
    /// VMs with their projects, by ticket. Tickets increase in the order of arrival.
    waiting: BTreeMap<u64, (VmId, ProjectName)>,
    tickets: BTreeMap<VmId, u64>,
}

impl StartQueue {
    /// Changes the limit. Returns the VMs whose turn begins.
    pub fn set_limit(&mut self, limit: usize, now: Instant) -> Vec<VmId> {
        self.limit = limit;
        self.advance(now)
    }

    /// Records a VM's stage and returns the VMs that may now start. Call it again for each of them after
    /// [`TURN_BASE`] to expire their turns.
    pub fn update(&mut self, vm: VmId, stage: Stage<'_>, now: Instant) -> Vec<VmId> {
        if let Some(turn) = self.starting.get(&vm) {
            if stage != Stage::Other && now < turn.ends_at {
                return vec![];
            }
            self.starting.remove(&vm);
        } else if !matches!(stage, Stage::ReadyToLaunch { .. }) {
            if let Some(ticket) = self.tickets.remove(&vm) {
                self.waiting.remove(&ticket);
            }
            return vec![];
        } else if self.is_waiting(vm) {
            return vec![];
        }
        if let Stage::ReadyToLaunch { project } = stage {
            let ticket = self.waiting.last_key_value().map_or(0, |(last, _)| last + 1);
            self.waiting.insert(ticket, (vm, project.to_owned()));
            self.tickets.insert(vm, ticket);
        }
        self.advance(now)
    }

    /// Extends an expired turn by the total time that the guest has waited for a processor, and returns its
    /// new end. Call it before [`Self::update`]. Without this, an overloaded host would admit ever more
    /// guests, and each would slow down the others.
    pub fn extend(&mut self, vm: VmId, now: Instant, waited: impl FnOnce() -> Duration) -> Option<Instant> {
        // Without a limit, no VM waits for this turn, and `waited` would read files in vain.
        let turn = self.starting.get_mut(&vm).filter(|turn| self.limit > 0 && turn.ends_at <= now)?;
        let ends_at = turn.began_at + TURN_BASE + waited().min(EXTENSION_MAX);
        if ends_at <= now {
            return None;
        }
        turn.ends_at = ends_at.max(now + EXTENSION_STEP);
        Some(turn.ends_at)
    }

    /// The number of VMs that have their turn.
    pub fn starting(&self) -> usize {
        self.starting.len()
    }

    /// Whether a VM waits for its turn.
    pub fn is_waiting(&self, vm: VmId) -> bool {
        self.tickets.contains_key(&vm)
    }

    fn advance(&mut self, now: Instant) -> Vec<VmId> {
        let mut begun = vec![];
        while let Some((vm, project)) = self.next_ticket().and_then(|ticket| self.waiting.remove(&ticket)) {
            self.tickets.remove(&vm);
            self.starting.insert(vm, Turn { project, began_at: now, ends_at: now + TURN_BASE });
            begun.push(vm);
        }
        begun
    }

    /// A project with no VM starting may start one above the limit, until the total reaches twice the limit.
    /// Otherwise one project could delay all others with guests that never become ready.
    fn next_ticket(&self) -> Option<u64> {
        if self.limit == 0 || self.starting.len() < self.limit {
            return self.waiting.keys().next().copied();
        }
        if self.starting.len() >= self.limit.saturating_mul(2) {
            return None;
        }
        let served: BTreeSet<&ProjectName> = self.starting.values().map(|turn| &turn.project).collect();
        self.waiting.iter().find(|(_, (_, project))| !served.contains(project)).map(|(ticket, _)| *ticket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: [VmId; 0] = [];

    fn vm(number: u128) -> VmId {
        VmId::from_u128(number)
    }

    /// A queue with a limit of 2, in which the VMs 9 and 8 start and 7 to 1 wait.
    fn full(now: Instant) -> StartQueue {
        let mut queue = StartQueue::default();
        queue.set_limit(2, now);
        let launch = |number| queue.update(vm(number), Stage::ReadyToLaunch { project: "a".into() }, now);
        assert_eq!((1..=9).rev().flat_map(launch).collect::<Vec<_>>(), [vm(9), vm(8)]);
        queue
    }

    #[test]
    fn vms_start_in_the_order_of_their_arrival_as_others_become_ready() {
        let now = Instant::now();
        let mut queue = full(now);
        assert_eq!(
            queue.update(vm(7), Stage::ReadyToLaunch { project: "a".into() }, now),
            NONE,
            "it keeps its place"
        );
        assert_eq!(queue.update(vm(6), Stage::Other, now), NONE, "it leaves the queue");
        assert_eq!(queue.update(vm(8), Stage::Booting, now), NONE);
        assert_eq!(queue.update(vm(8), Stage::Other, now), [vm(7)]);
        assert_eq!(queue.update(vm(9), Stage::Other, now), [vm(5)]);
        assert_eq!(queue.set_limit(0, now), [4, 3, 2, 1].map(vm));
    }

    #[test]
    fn a_guest_that_never_becomes_ready_loses_its_turn() {
        let now = Instant::now();
        let mut queue = full(now);
        assert_eq!(queue.update(vm(9), Stage::Booting, now + TURN_BASE / 2), NONE);
        assert_eq!(queue.update(vm(9), Stage::Booting, now + TURN_BASE), [vm(7)]);
        assert_eq!(queue.update(vm(9), Stage::Other, now + TURN_BASE), NONE);
    }

    #[test]
    fn time_spent_waiting_for_a_processor_extends_a_turn_to_at_most_five_minutes() {
        let begin = Instant::now();
        let mut queue = full(begin);
        let mut check = |number, elapsed, waited| {
            let now = begin + Duration::from_secs(elapsed);
            let next = queue.extend(vm(number), now, || Duration::from_secs(waited));
            (next.map(|at| (at - begin).as_secs()), queue.update(vm(number), Stage::Booting, now))
        };
        assert_eq!(check(9, 29, 20), (None, vec![]));
        assert_eq!(check(9, 30, 20), (Some(50), vec![]));
        assert_eq!(check(9, 50, 20), (None, vec![vm(7)]), "it has been idle since");
        assert_eq!(check(8, 290, 289), (Some(300), vec![]));
        assert_eq!(check(8, 300, 299), (None, vec![vm(6)]));
    }

    #[test]
    fn without_a_limit_no_turn_is_extended() {
        let now = Instant::now();
        let mut queue = full(now);
        queue.set_limit(0, now);
        assert_eq!(queue.extend(vm(9), now + TURN_BASE, || panic!("the wait is read")), None);
    }

    #[test]
    fn other_projects_overtake_the_one_that_fills_the_queue() {
        let now = Instant::now();
        let mut queue = full(now);
        let launch = |(number, project)| {
            queue.update(vm(number), Stage::ReadyToLaunch { project: ProjectStr::new(project) }, now)
        };
        let begun = [(10, "b"), (11, "b"), (12, "c"), (13, "d")].map(launch).concat();
        assert_eq!(begun, [vm(10), vm(12)]);
        assert_eq!(queue.update(vm(12), Stage::Other, now), [vm(13)]);
    }
}
