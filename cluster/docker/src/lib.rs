//! The gateway for Docker's API. It translates requests into calls to a node, with its caller's rights.
//! `README.md` describes the parts.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod archive;
mod body;
mod boot;
mod compose;
mod container;
mod containers;
mod fields;
mod forwards;
mod networks;
mod readers;
mod system;
mod volumes;
mod error;
mod filters;
mod gateway;
mod guests;
mod ids;
mod images;
mod memory;
mod pipe;
mod query;
mod record;
mod server;
mod streams;
mod version;

pub use gateway::{Caller, Settings};
pub use guests::serve_guests;
pub use server::Server;
