//! How the agent confines VMMs: cgroups, jails, and freezing at the end of a lease.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "they only fail a test"
)]

mod cgroups;
#[path = "../lifecycle/devices.rs"]
mod devices;
mod leases;
mod processes;
mod stage;
