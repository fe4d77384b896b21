//! Helpers that the tests of several crates share.
//!
//! * [`sim_agent`]: an agent without a host, for control planes on any machine; [`sim_guest`]: its guests
//! * [`kernel`]: a file that nodes accept as a kernel
//! * [`patience`]: how long to wait
//! * [`search`]: looks for a secret in the files of a host
#![cfg_attr(test, allow(clippy::cast_possible_truncation))]

pub mod kernel;
pub mod patience;
pub mod ports;
pub mod search;
pub mod sim_agent;
pub mod sim_guest;
mod sim_samples;
