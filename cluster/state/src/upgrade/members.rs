//! The level of a cluster is one that all its members support.

use super::convert::raise;
use crate::table::Unguarded;
use crate::{Answer, NodeFacts, NodeId, Outcome, Refusal, State};

/// Checks whether the program of a node that wants to join can read the state.
pub(crate) fn check_joining(state: &State, facts: &NodeFacts) -> Result<(), Refusal> {
    let (needs, has) = (state.feature_level(), facts.feature_level);
    if has < needs { Err(Refusal::Level { needs, has }) } else { Ok(()) }
}

/// Applies [`MemberCommand::RaiseLevel`](crate::MemberCommand::RaiseLevel).
pub(crate) fn raise_level(state: &mut State, level: u32, node: NodeId, knows: u32) -> Outcome {
    // The last release records this even if it refuses the command.
    if let Some(record) = state.nodes.edit_if(&node, |record| record.feature_level != knows) {
        record.feature_level = knows;
    }
    if let Some(behind) = state.nodes().find(|node| node.feature_level < level) {
        let (name, knows) = (behind.name.clone(), behind.feature_level);
        return Err(Refusal::NodeBehind { name, knows, wanted: level });
    }
    state.cluster().ok_or(Refusal::NoNode(node))?;
    raise(state, level);
    Ok(Answer::Done)
}
