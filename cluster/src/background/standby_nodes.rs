//! The leader chooses the nodes of standby copies.

use tokio_util::sync::CancellationToken;

use super::lead;
use crate::raft::Consensus;
use crate::state::standby::StandbyChange;
use crate::state::{Command, State};

/// Most searches for a node in one round, during which the state is locked.
const SEARCHES_MAX: usize = 64;

/// Runs while this node leads, until `stop`.
pub(crate) async fn run(consensus: Consensus, stop: CancellationToken) {
    let mut turn = 0;
    let work = || assignments(&consensus.replica().state(), consensus.clock().now_ms(), &mut turn);
    lead(&consensus, work, &stop).await;
}

/// `turn` moves on, so that copies for which no node has room do not keep others waiting.
fn assignments(state: &State, now_ms: u64, turn: &mut usize) -> Vec<Command> {
    let mut due: Vec<_> =
        state.standbys().filter(|record| state.needs_standby_node(record, now_ms)).collect();
    *turn = turn.wrapping_add(SEARCHES_MAX).checked_rem(due.len()).unwrap_or(0);
    due.rotate_left(*turn);
    let assigned = due.into_iter().take(SEARCHES_MAX).filter_map(|record| {
        Some(record.change(StandbyChange::Assign { node: state.node_for_standby(record).ok()? }))
    });
    assigned.collect()
}
