//! What the reports of agents and the health of nodes mean for moves. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_agent_api::Phase;
use blixard_api::MoveId;
use blixard_api::moves::{MoveFailure, MovePhase};
use tokio::time::Instant;

use crate::host::local::{Host, Link};
use crate::state::moves::{MoveCommand, MoveRecord};
use crate::state::{NodeStatus, State};

/// How long a node of a move may be silent. The cluster cannot always declare such a node down.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// What the target knows about the processes that receive a group.
#[derive(Debug)]
pub(super) struct Reception {
    /// The process of the agent that has prepared the move.
    instance: u64,
    /// A report has shown the VMM that receives the live VM.
    had_vmm: bool,
}

impl Reception {
    pub fn new(instance: u64) -> Self {
        Self { instance, had_vmm: false }
    }

    /// Whether the target has taken the group over, or why it no longer can.
    pub fn outcome(&mut self, record: &MoveRecord, host: &Host) -> Option<Result<(), String>> {
        if let Link::Down { reason } = &host.link {
            return Some(Err(format!("its agent does not answer: {reason}")));
        }
        let seen = host.seen.as_ref()?;
        if seen.report.agent_instance != self.instance {
            return Some(Err("its agent was restarted".into()));
        }
        let live = record.group.live.and_then(|id| seen.vm(id));
        let has_vmm = live.is_some_and(|vm| vm.vmm_pid.is_some());
        if std::mem::replace(&mut self.had_vmm, has_vmm) && !has_vmm {
            return Some(Err("the VMM that receives the VM has ended".into()));
        }
        let is_current = seen.report.generation.0 >= record.to_generation;
        let runs = live.is_some_and(|vm| vm.phase == Phase::Running);
        let has_arrived = match record.phase {
            MovePhase::HandedOver => is_current && (runs || !seen.report.arriving.contains(&record.id)),
            phase => matches!(phase, MovePhase::Cleaning | MovePhase::Done),
        };
        has_arrived.then_some(Ok(()))
    }
}

/// Since when the leader has seen a node of each move silent.
#[derive(Debug, Default)]
pub struct Silences(BTreeMap<MoveId, Instant>);

impl Silences {
    /// Fails the moves of nodes that have been silent for too long.
    pub fn failures(&mut self, state: &State, now: Instant) -> Vec<MoveCommand> {
        let (before, mut failures) = (std::mem::take(&mut self.0), Vec::new());
        for record in state.unfinished_moves().filter(|record| record.is_before_handover()) {
            let mut nodes = [record.from, record.to].into_iter().filter_map(|node| state.node(node));
            let Some(silent) = nodes.find(|node| node.offer.status != NodeStatus::Up) else { continue };
            let since = before.get(&record.id).copied().unwrap_or(now);
            self.0.insert(record.id, since);
            if now.duration_since(since) >= SILENCE_MAX {
                let reason = format!("node {} has been silent for {} s", silent.name, SILENCE_MAX.as_secs());
                failures.push(MoveCommand::Fail { id: record.id, reason, kind: MoveFailure::Other });
            }
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::testing::copying;
    use crate::state::{Command, NodeChange, NodeId};

    #[test]
    fn a_move_fails_only_if_one_of_its_nodes_is_silent_without_a_break() {
        for (node, count) in [(1, 1), (2, 1), (3, 0)] {
            let ((mut cluster, _), mut silences, begin) = (copying(), Silences::default(), Instant::now());
            let mut failures = |seconds, change| {
                cluster.run(Command::Node { node: NodeId(node), change }).unwrap();
                silences.failures(&cluster.state, begin + Duration::from_secs(seconds)).len()
            };
            assert_eq!(failures(0, NodeChange::Suspect) + failures(29, NodeChange::Clear), 0);
            assert_eq!(failures(30, NodeChange::Suspect) + failures(59, NodeChange::Suspect), 0);
            assert_eq!(failures(60, NodeChange::Suspect), count);
        }
    }
}
