//! The keys with which an agent encrypts the saved memory of VMs that have secrets.
//!
//! The agent lists the names of those that it needs in its report, and never stores a key.

use std::fmt;

use serde::{Deserialize, Serialize};

/// In place of a name, this asks for the key with which to encrypt from now on.
pub const CURRENT: &str = "current";
/// Longest name in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// A key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryKey {
    /// The name under which all nodes of the cluster find it.
    pub name: String,
    /// The key itself.
    pub bytes: [u8; 32],
}

impl fmt::Debug for MemoryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryKey({})", self.name)
    }
}
