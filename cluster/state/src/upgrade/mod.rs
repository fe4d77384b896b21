//! Everything that knows older formats of the state and the log (see Compatibility in `ARCHITECTURE.md`).
//!
//! | level of the cluster | its members | here |
//! |---|---|---|
//! | 8 to 17: *old* | serve nothing | the leader [converts](convert) its state for a [`handover`] |
//! | 18 | may still run the last release | [`check`] refuses what that release does not know |
//! | 19 | all run this program | nothing |

mod convert;
mod entries;
pub(crate) mod expiry;
pub mod gate;
pub mod handover;
mod init;
pub(crate) mod level;
mod members;
mod placement;
mod reasons;

pub use self::convert::convert;
pub(crate) use self::entries::execute;
pub use self::gate::{Unfinished, check, is_finished};
pub(crate) use self::members::{check_joining, raise_level};
use crate::State;

/// First level at which the state records which VMs have a disk, and which plan a lease requires.
const AGENT_LEVEL: u32 = 9;

/// First level at which an image can lose one of several names while it is in use.
const IMAGE_LEVEL: u32 = 10;

/// First level at which VMs start again after a reboot, and few nodes keep an image.
const REBOOT_LEVEL: u32 = 11;

/// First level at which networks belong to projects.
const ATTACHMENT_LEVEL: u32 = 12;

/// First level with versions of resources and an audit chain.
const CONTROL_LEVEL: u32 = 13;

/// The level of the last release. Its programs and this one can be members of one cluster.
pub const SHARED_LEVEL: u32 = 18;

/// The level of today's format.
pub const LEVEL: u32 = 19;

/// Whether the state must be converted before anything is derived from it.
pub fn is_old(state: &State) -> bool {
    state.cluster().is_some_and(|cluster| cluster.feature_level < SHARED_LEVEL)
}
