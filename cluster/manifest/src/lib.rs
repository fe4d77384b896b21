//! Reads application files and compose files, and the local files that they name. It makes no requests and
//! prints nothing. `load` is the entry point, and `README.md` describes the stages.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod balancer;
pub mod build;
mod compose;
mod compose_only;
mod compose_service;
mod dependencies;
mod documents;
pub mod error;
mod extension;
pub mod fields;
mod health;
mod jobs;
pub mod load;
pub mod local;
pub mod model;
pub mod names;
pub mod networks;
mod node;
mod notes;
mod order;
pub mod outline;
pub mod own;
mod process;
pub mod sizes;
pub mod storage;
mod support;
pub mod syntax;
pub mod tree;
pub mod values;
pub mod wanted;
