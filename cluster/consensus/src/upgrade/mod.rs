//! What a member does about data and members of older releases.
//!
//! * `levels`: which feature levels this program opens, and what members of old ones can do
//! * `conversion`: brings the cluster to today's level
//! * `copy`: keeps the files of an older release, with which an operator can go back

mod conversion;
pub mod copy;
pub(super) mod levels;
pub(crate) mod rewrite;

pub(super) use self::conversion::Format;
pub use self::conversion::{RAISE_AFTER, run};
