//! Options that several commands share, and the parsers of their values.

pub mod addresses;
pub mod backup_place;
pub mod cloud_init;
pub mod container;
pub mod copy;
pub mod expiry;
pub mod filter;
pub mod global;
mod gpus;
pub mod guest_names;
mod health;
pub mod job;
pub mod limits;
pub mod moments;
pub mod mount_changes;
pub mod mounts;
mod network;
pub mod outbound;
pub mod placement;
pub mod process;
pub mod pull;
pub mod secrets;
pub mod settings;
pub mod shares;
mod tmpfs;
pub mod vm;
pub mod wait;
