//! The history of what this host and its VMs use, and the anomalies in it. Nothing here reads a clock or a
//! file: `background/usage.rs` does that.
//!
//! * `history`: the samples
//! * `trend`: whether something will soon be full
//! * `speed`: whether disks or starts are slow
//! * `anomalies`: applies these rules, and decides what is reported

pub mod anomalies;
pub mod history;
pub mod speed;
#[cfg(test)]
mod tests;
mod trend;
