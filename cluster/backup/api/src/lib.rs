//! Runs the program `blixard-backup` for the node, as one process for each call or series of backups.
//!
//! The library behind that program can panic and keeps a large index in memory, so the node does not link it.
#![forbid(unsafe_code)]

mod error;
mod process;
pub mod protocol;
mod types;
mod worker;

pub use error::{Error, ErrorKind};
pub use types::{Damage, Described, NewDisk, NewSnapshot, Place, Progress, Saved, Snapshot, Target, Upkeep};
pub use worker::{Series, Worker};
