//! Harness of the whole-system tests.
//!
//! * [`sim_agent`]: an agent without a host, for control planes on any machine; [`sim_guest`]: its guests
//! * [`hosts`]: several hosts of the rig with everything installed
//! * [`patience`]: how long to wait
//! * [`search`]: looks for a secret in the files of a host
//! * [`host`]: one node in the foreground (`blixard dev`) and the commands a user would type
#![cfg_attr(test, allow(clippy::cast_possible_truncation))]

pub mod host;
pub mod hosts;
pub mod patience;
pub mod search;
pub mod sim_agent;
pub mod sim_guest;
mod sim_samples;
