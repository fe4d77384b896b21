//! Stores disks in restic's format, in a folder or an S3 bucket. `README.md` describes the layout.
//!
//! All calls block. rustic_core can panic and keeps the index in memory, so the node must not link this.
#![forbid(unsafe_code)]

mod backend;
mod bucket;
mod cause;
mod cipher;
mod compare;
mod complete;
mod error;
mod folder;
mod index;
mod layout;
mod lock;
mod marker;
mod merge;
mod pack;
mod packer;
mod probe;
pub mod processors;
mod prune;
mod repair;
mod repository;
mod restore;
mod room;
mod save;
mod scrub;
mod segments;
mod serve;
mod session;
mod store;
mod survey;
mod upkeep;
mod uploads;
mod verify;

pub use bucket::{Bucket, Patience};
pub use error::Error;
pub use layout::SEGMENT_BYTES;
pub use repository::{Backup, BackupId, Repository};
pub use restore::Damage;
pub use save::{NewBackup, Saved, Saver};
pub use segments::{Disk, Progress};
pub use store::Store;
pub use survey::StoredFile;
pub use upkeep::Upkeep;
pub use verify::Finding;
