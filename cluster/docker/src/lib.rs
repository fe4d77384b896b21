//! The gateway for Docker's API. It translates requests into calls to a node, with its caller's rights.
//! `README.md` describes the parts.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod body;
mod container;
mod error;
mod filters;
mod gateway;
mod ids;
mod query;
mod record;
mod server;
mod version;

pub use gateway::{Caller, Settings};
pub use server::Server;
