//! Parses the command line.

pub mod cli;
mod docker_forms;
pub mod hints;
mod project_name;
mod publish;

use std::ffi::OsString;

use clap::{ArgMatches, Args, CommandFactory};

use crate::options::global::Global;
use cli::{ALONE, Cli};
use project_name::{next_command, with_names};
use publish::with_ports;

/// All commands with their options and help. `docs/reference/cli/` is generated from them.
pub fn definition() -> clap::Command {
    Cli::command()
}

/// Parses a command line. The first word is the name of the program.
pub fn parse(words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    parse_alone(words).map_or_else(|| parse_with(Cli::command(), words), Ok)
}

/// Parses a command line with the definition of only its command. Returns `None` for help and errors, whose
/// texts need all commands.
fn parse_alone(words: &[OsString]) -> Option<ArgMatches> {
    let program = Global::augment_args(clap::Command::new("blixard"));
    let word = words.get(next_command(words, 1, &[&program])?)?;
    let (name, define) = ALONE.iter().find(|(name, _)| word == name)?;
    parse_with(program.subcommand(define(clap::Command::new(name))), words).ok()
}

fn parse_with(program: clap::Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let words = with_ports(with_names(words.iter().cloned(), &program), &program);
    program.try_get_matches_from(words)
}

#[cfg(test)]
mod tests;
