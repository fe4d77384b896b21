//! Which feature levels this program opens, and what the members of old states can do.

use crate::state::{State, feature_level};

/// The level of the clusters that the first release creates.
const FIRST_LEVEL: u32 = 8;

/// Why this program must not continue with a state.
#[derive(Debug, thiserror::Error)]
pub enum UnknownLevel {
    /// A program from before the first release wrote the state.
    #[error(
        "the cluster has feature level {0}, this program needs {FIRST_LEVEL} or more: create a new cluster"
    )]
    Older(u32),
    /// The cluster may have agreed on commands that this program does not know.
    #[error(
        "the cluster has feature level {0}, this program knows up to {known}: install a newer version",
        known = feature_level()
    )]
    Newer(u32),
}

/// Checks whether this program knows the level of the cluster.
pub fn check(state: &State) -> Result<(), UnknownLevel> {
    match state.cluster().map(|cluster| cluster.feature_level) {
        Some(level) if level > feature_level() => Err(UnknownLevel::Newer(level)),
        Some(level) if level < FIRST_LEVEL => Err(UnknownLevel::Older(level)),
        _ => Ok(()),
    }
}

/// Whether the state has the keys of the members. That of a node that has just joined has none, and members
/// of the first release may not have announced theirs.
pub fn knows_keys(state: &State) -> bool {
    state.feature_level() > FIRST_LEVEL
}

/// Whether members of an earlier incarnation may still answer this one, as those of the first release do.
pub fn mixes_incarnations(state: &State) -> bool {
    state.feature_level() == FIRST_LEVEL
}
