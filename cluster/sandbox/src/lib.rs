//! The gateway for E2B's SDKs. It translates their requests into calls to a node, with the caller's token.
//! `README.md` describes the parts.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod body;
mod caller;
mod connect;
mod control;
mod error;
mod gateway;
mod guest;
mod holders;
mod listings;
mod places;
mod record;
mod seal;
mod server;
mod settings;
mod templates;
mod tls;

pub use server::Server;
pub use settings::{Log, Settings, StartError, Transport};
