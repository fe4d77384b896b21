//! Small helpers for all programs. This crate has no dependencies, so that it rarely causes a rebuild.
#![forbid(unsafe_code)]

pub mod errors;
pub mod hex;
pub mod locks;
