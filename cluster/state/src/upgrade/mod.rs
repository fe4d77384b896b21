//! Everything that knows older formats of the state and the log (see Compatibility in `ARCHITECTURE.md`).
//!
//! | level of the cluster | its members | here |
//! |---|---|---|
//! | 8 to 17: *old* | serve nothing | the leader [converts](convert) its state, and [hands it over](handover) |
//! | 18 | may still run the last release | [`check`] refuses what that release does not know |
//! | 19 | all run this program | nothing |

mod convert;
pub mod gate;
pub mod handover;
mod init;

pub use self::convert::convert;
pub(crate) use self::convert::raise;
pub use self::gate::{Unfinished, check, is_finished};
use crate::State;

/// The level of the last release. Its programs and this one can be members of one cluster.
pub const SHARED_LEVEL: u32 = 18;

/// The level of today's format.
pub const LEVEL: u32 = 19;

/// Whether the state must be converted before anything is derived from it.
pub fn is_old(state: &State) -> bool {
    state.cluster().is_some_and(|cluster| cluster.feature_level < SHARED_LEVEL)
}
