//! `bench density`: fills this host with VMs in steps, and measures at each step.
//!
//! * `options`: the options and the steps that they ask for
//! * `density`: the order of a run, and its end after a signal or an error
//! * `place`: whether the node is on this host, and the lock that allows one run
//! * `name`: which objects belong to a run; `removal`: removes them
//! * `guests`, `small_guest`: what the VMs run
//! * `vms`: starts VMs and takes their times; `steps`: what is measured at a step
//! * `host`, `daemons`: read `/proc`
//! * `budget`, `limits`: how many VMs the memory and the node's settings allow; pure
//! * `results`, `summary`: the figures, and their table and words; pure
//! * `plot`, `html`, `files`: the report

mod budget;
mod daemons;
mod density;
mod files;
mod guests;
mod host;
mod html;
mod limits;
mod name;
mod options;
mod place;
mod plot;
mod removal;
mod results;
mod small_guest;
mod steps;
mod summary;
mod vms;

use clap::Subcommand;

use crate::error::CliError;
use crate::remote::context::Context;
use options::DensityOptions;

/// Commands of `bench`.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Fill this host with VMs in steps, measure starts, memory and idle load, and write a report
    ///
    /// The VMs run on the local node, always in the project `blixard-bench`. The command removes them at
    /// its end, also after Ctrl-C. It changes no setting of the node. If a limit of the node or a quota ends
    /// the run, the exit code is 5.
    Density(DensityOptions),
}

/// `bench`.
pub async fn bench(context: &Context, command: BenchCommand) -> Result<u8, CliError> {
    let context =
        Context { client: context.client.clone(), project: name::PROJECT.into(), output: context.output };
    match command {
        BenchCommand::Density(options) => density::density(&context, &options).await,
    }
}
