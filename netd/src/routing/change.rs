//! A change of the routing, as the parts of netd see it.

use blixard_netd_api::routing::Key;

use super::copy::{Before, Entries};
use crate::mesh::{Marks, Tunnels};

/// Entries that are not in effect, each with the cause and the next step.
pub type Problems = Vec<(Key, String)>;

/// A change of the routing.
#[derive(Debug, Clone, Copy)]
pub struct Change<'a> {
    /// All entries after the change.
    pub entries: &'a Entries,
    /// The entries that have changed or are tried again. Empty if `is_whole`.
    pub before: &'a Before,
    /// Whether any entry may have changed.
    pub is_whole: bool,
    /// The tunnels. They may change although no entry does.
    pub tunnels: Option<&'a Tunnels>,
    /// The marks of replies to edge hosts.
    pub marks: Marks,
}
