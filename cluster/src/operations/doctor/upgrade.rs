//! The check of `doctor` for an upgrade that has not reached all hosts.

use blixard_api::server::Finding;
use blixard_doctor::{WARNING, finding};

use crate::state::State;
use crate::state::upgrade::Unfinished;

/// How many nodes the finding names.
const NAMED: usize = 10;

/// Names the nodes for which the cluster waits. Without such nodes the leader ends an upgrade by itself.
pub(super) fn reminder(state: &State) -> Option<Finding> {
    let newest = state.nodes().map(|node| node.feature_level).max()?;
    let older = state.nodes().filter(|node| node.feature_level < newest);
    let names: Vec<&str> = older.map(|node| node.name.as_str()).collect();
    let found = format!(
        "new features wait for {} of the nodes to get the new version: {}",
        names.len(),
        names.get(..NAMED).unwrap_or(&names).join(", ")
    );
    (!names.is_empty()).then(|| finding("upgrade", WARNING, found, Some(Unfinished::SUGGESTION)))
}
