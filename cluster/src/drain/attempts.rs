//! What the failed moves of a drain mean for the next attempt. The state has these moves, so a new leader
//! comes to the same conclusions. A new request to drain the node begins afresh.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::{MoveId, VmId};

use crate::state::moves::{Group, MoveCause, MoveFailure, MoveRecord};
use crate::state::{NodeId, State};

/// After this many failures a group stays. Refusals of a target do not count, because each excludes a node.
pub const FAILURES_MAX: usize = 5;
/// The pause after the first failure. It doubles with each further one.
const PAUSE_MS: u64 = 5_000;
/// The pause after a user has cancelled a move.
const CANCELLED_PAUSE_MS: u64 = 300_000;

/// The failed moves of the present drains, under each of their VMs and volumes.
#[derive(Default)]
pub(super) struct Failures<'a>(BTreeMap<VmId, Vec<&'a MoveRecord>>);

impl<'a> Failures<'a> {
    pub(super) fn of(state: &'a State, nodes: &BTreeSet<NodeId>) -> Self {
        let mut failures = Self::default();
        for record in state.moves().filter(|it| it.cause == MoveCause::Drain && it.failure.is_some()) {
            let offer =
                state.node(record.from).map(|node| &node.offer).filter(|_| nodes.contains(&record.from));
            if offer.is_some_and(|it| it.drain_grace_ms.is_some() && it.drain_revision < record.revision) {
                record.group.ids().for_each(|id| failures.0.entry(id).or_default().push(record));
            }
        }
        failures
    }

    pub(super) fn of_group(&self, group: &Group) -> Attempts<'a> {
        let records =
            group.ids().filter_map(|id| self.0.get(&id)).flatten().filter(|it| it.from == group.node);
        let by_revision: BTreeMap<u64, &MoveRecord> = records.map(|it| (it.revision, *it)).collect();
        Attempts(by_revision.into_values().collect())
    }
}

/// The failed moves of one group, the oldest first.
pub(super) struct Attempts<'a>(Vec<&'a MoveRecord>);

/// The failure that the next attempt follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retry {
    /// The move that has failed.
    pub after: MoveId,
    /// Why it has.
    pub reason: String,
    /// The time between that failure and the next attempt.
    pub pause_ms: u64,
}

fn kind(record: &MoveRecord) -> MoveFailure {
    record.failure.as_ref().map_or(MoveFailure::Other, |(kind, _)| *kind)
}

impl Attempts<'_> {
    /// The targets of the moves that have failed for one of these reasons.
    pub(super) fn targets(&self, kinds: &[MoveFailure]) -> Vec<NodeId> {
        self.0.iter().filter(|it| kinds.contains(&kind(it))).map(|it| it.to).collect()
    }

    /// The targets that have refused a guest's memory although it was at rest.
    pub(super) fn incompatible_at_rest(&self) -> impl Iterator<Item = NodeId> {
        self.0
            .iter()
            .filter(|it| kind(it) == MoveFailure::Incompatible && it.group.live.is_none())
            .map(|it| it.to)
    }

    pub(super) fn count(&self) -> usize {
        let free = [MoveFailure::Cancelled, MoveFailure::Incompatible, MoveFailure::NoRoom];
        self.0.iter().filter(|it| !free.contains(&kind(it))).count()
    }

    pub(super) fn retry(&self) -> Option<Retry> {
        let last = self.0.last()?;
        let pause_ms = match kind(last) {
            MoveFailure::Cancelled => CANCELLED_PAUSE_MS,
            _ => PAUSE_MS << self.count().saturating_sub(1).min(FAILURES_MAX),
        };
        let reason = last.failure.as_ref().map(|(_, reason)| reason.clone()).unwrap_or_default();
        Some(Retry { after: last.id, reason, pause_ms })
    }
}
