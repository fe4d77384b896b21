//! Options that say what a command waits for.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::units;

/// What to wait for after a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StartWait {
    /// The program has started, and the guest accepts `exec` (or has already ended)
    Ready,
    /// Nothing: return as soon as the node has accepted the request
    None,
}

/// Whether to wait until an operation is done, and for how long.
#[derive(Debug, Clone, Args)]
pub struct WaitOptions {
    /// Wait until it is done (the default)
    #[arg(long, conflicts_with = "no_wait")]
    pub wait: bool,
    /// Return as soon as the node has accepted the request
    #[arg(long)]
    pub no_wait: bool,
    /// Longest time to wait until it is done [default: 60s, for new VMs as long as they make progress]
    ///
    /// For `stop`, it counts from the end of the time to shut down.
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
}
