//! The names of the two databases in a member's folder.

/// Name of the log's database.
pub const LOG: &str = "log.redb";
/// Name of the state's database.
pub const STATE: &str = "state.redb";
