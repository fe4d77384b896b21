//! Waits for VMs, and plans and advances the rollouts of applications.
//! `README.md` describes the modules and the course of a rollout.
#![forbid(unsafe_code)]

pub mod error;
pub mod exit;
mod owner;
pub mod plan;
pub mod revision;
pub mod run;
pub mod scaling;
pub mod snapshot;
mod standstill;
pub mod survey;
pub mod upgrade;
pub mod wait;

/// Most requests that a client has open at once. Each needs a connection.
pub const REQUESTS_AT_ONCE: usize = 16;
