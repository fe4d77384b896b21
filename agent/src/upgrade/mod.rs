//! What agents of earlier releases have left on a host.
//!
//! * `plan`: converts the stored plan at the start, and keeps a copy; `two_files`: reads the old one
//! * `ledger`: completes old records
//! * `kept`: descriptions of kept disks that stay safe if an operator goes back

pub(crate) mod kept;
pub(crate) mod ledger;
mod plan;
mod two_files;

pub use plan::convert_plan;
