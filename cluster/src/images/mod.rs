//! Images and guest kernels: uploads, pulls, imports, and the content that the agent gets.
//!
//! Content is stored on this node before a command announces it, so a name never refers to missing content.
//! Sweeps remove content that no record has needed for a day, except that of imports under way.

pub mod blobs;
pub(crate) mod import;
mod kernel;
pub mod pieces;
pub(crate) mod pull;
pub mod registries;
pub(crate) mod room;
pub(crate) mod save;
mod tasks;
mod turns;
pub(crate) mod upgrade;
pub(crate) mod upload;

pub use import::{FREE_BYTES_MIN, Import, ImportFailure, Importer, UPLOADS_MAX};
