//! Carries out the plan for an application with requests to the node. It parses no files and builds no
//! images. `reconcile` and `remove` are the entry points.

mod carry_out;
mod change;
mod check;
pub mod history;
pub mod jobs;
mod kept;
mod linked;
pub mod owner;
pub mod present;
pub mod reconcile;
pub mod remove;
pub mod worker;
