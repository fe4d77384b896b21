//! Builds images from Dockerfiles. Buildah runs in a VM of the project, the *builder*, and the client drives
//! it over `exec`. So a build needs no rights beyond those of a project's operator, and no code in the node.
//!
//! * [`Builder`] creates the VM, keeps it alive and removes it; [`cache`] has its volumes
//! * [`Recipe`] describes a build, and [`Builder::build`] carries it out
//! * [`dockerfile`] finds the base images; [`ignore`] has the rules of `.dockerignore`
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod bases;
mod builder;
pub mod cache;
mod cache_keys;
pub mod dockerfile;
pub mod ignore;
mod program;
mod recipe;
mod steps;

use blixard_workflow::error::{Error, Kind};
pub use builder::{Builder, CACHE, DEFAULT_IMAGE, LABEL, Settings, TTL_MS};
pub use cache_keys::CACHE_KEY;
pub use program::{Input, Log};
pub use recipe::Recipe;
pub use steps::CONTEXT;

/// An error that has no exit code of its own.
fn failed(message: impl Into<String>, suggestion: impl Into<String>) -> Error {
    Error::State { message: message.into(), suggestion: suggestion.into(), kind: Kind::Other }
}
