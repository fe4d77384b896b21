//! Parses the command line.

pub mod cli;
mod docker_forms;
pub mod hints;
mod project_name;
mod publish;

use std::ffi::OsString;

use clap::{ArgMatches, Args, CommandFactory};

use crate::commands::exec::ExecOptions;
use crate::commands::lifecycle::{RemoveOptions, RestartOptions, StartOptions, StopOptions};
use crate::options::global::Global;
use crate::options::run::RunOptions;
use cli::Cli;
use project_name::with_names;
use publish::with_ports;

/// All commands with their options and help. `docs/reference/cli/` is generated from them.
pub fn definition() -> clap::Command {
    Cli::command()
}

/// Parses a command line. The first word is the name of the program.
pub fn parse(words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    parse_alone(words).map_or_else(|| parse_with(Cli::command(), words), Ok)
}

/// Parses a frequent command alone, because building the options of all commands takes milliseconds.
/// Returns `None` for other commands, help and errors.
fn parse_alone(words: &[OsString]) -> Option<ArgMatches> {
    let command = match words.get(1)?.to_str()? {
        "exec" => ExecOptions::augment_args(clap::Command::new("exec")),
        "restart" => RestartOptions::augment_args(clap::Command::new("restart")),
        "rm" => RemoveOptions::augment_args(clap::Command::new("rm")),
        "run" => RunOptions::augment_args(clap::Command::new("run")),
        "start" => StartOptions::augment_args(clap::Command::new("start")),
        "stop" => StopOptions::augment_args(clap::Command::new("stop")),
        _ => return None,
    };
    parse_with(Global::augment_args(clap::Command::new("blixard")).subcommand(command), words).ok()
}

fn parse_with(program: clap::Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let words = with_ports(with_names(words.iter().cloned(), &program), &program);
    program.try_get_matches_from(words)
}

#[cfg(test)]
mod tests;
