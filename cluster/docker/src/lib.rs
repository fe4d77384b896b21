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
mod error;
mod fields;
mod filters;
mod forwards;
mod gateway;
mod guests;
mod ids;
mod images;
mod limits;
mod memory;
mod networks;
mod pipe;
mod query;
mod readers;
mod record;
mod server;
mod streams;
mod system;
mod version;
mod volumes;

pub use gateway::{Caller, Settings};
pub use guests::serve_guests;
pub use server::Server;
