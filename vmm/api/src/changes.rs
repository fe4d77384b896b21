//! The segments of a disk that a guest has changed, for incremental backups.
//!
//! A VMM records them from its start. A client takes them with [`Request::TakeChanges`], and finds the rest
//! in the [exit record](crate::exit::ExitRecord::changes).
//!
//! [`Request::TakeChanges`]: crate::control::Request::TakeChanges

use serde::{Deserialize, Serialize};

/// Size of a segment in bytes.
pub const SEGMENT_BYTES: u64 = 4 << 20;
/// Most runs in one reply, and in one exit record for all disks together. Their text then fits into 64 KiB.
pub const RUNS_MAX: usize = 2000;

/// Segments of one disk that may have changed. This includes discards, zeroes, and writes that have failed or
/// are in flight.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The token of the previous request for this disk; 0 if there was none. A client that does not know this
    /// token has missed changes.
    pub after: u64,
    /// The first segment and the number of segments of each run, in ascending order.
    pub runs: Vec<(u32, u32)>,
}
