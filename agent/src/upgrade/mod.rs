//! What agents of earlier releases have left on a host.
//!
//! * `plan`: converts the stored plan at the start, and keeps a copy; `two_files`: reads the old one
//! * `ledger`: completes old records
//! * `kept`: descriptions of kept disks that stay safe if an operator goes back
//! * `local_locks`: keeps guests whose locks exclude nobody apart from newer ones

pub(crate) mod kept;
pub(crate) mod ledger;
pub(crate) mod local_locks;
mod plan;
mod two_files;

pub use plan::convert_plan;
