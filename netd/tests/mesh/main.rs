//! Several hosts, each with a netd in its own network namespace.
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, clippy::print_stdout))]

#[path = "../support/mod.rs"]
mod support;

mod addresses;
mod hosts;
mod isolation;
mod moves;
mod nearby;
mod ports;
mod router;
mod services;
mod site;
mod tunnels;
mod updates;
mod uplinks;
