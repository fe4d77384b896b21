//! The stored changes of volumes that are backed up. `tracking` keeps them up to date.
//!
//! `history` has the changes of one volume, `files` stores them, and `driver` ends the period of a volume
//! that is replaced. `periods` has the like for standbys.

mod damaged;
mod driver;
mod files;
mod history;
mod periods;

pub use driver::TrackedDisks;
pub use files::{Held, Histories, Stamp, Writer};
pub use history::{History, segments};
pub use periods::{Keeper, Period, Periods};
