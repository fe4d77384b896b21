//! Small helpers for all programs. A change here rebuilds nearly everything.
#![forbid(unsafe_code)]

pub mod descriptors;
pub mod errors;
pub mod file;
pub mod hex;
pub mod locks;
pub mod remote_disk;
