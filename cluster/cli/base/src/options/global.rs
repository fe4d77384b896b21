//! The options of every command.

use std::path::PathBuf;
use std::time::Duration;

use blixard_api::ProjectName;
use clap::Args;
use clap::builder::{EnumValueParser, TypedValueParser};

use crate::output::Format;
use crate::units::parse_duration;

/// Options of every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Address of the node: unix:///PATH, https://HOST:PORT with a token, or http://HOST:PORT
    /// [env: BLIXARD_HOST] [default: that of the context]
    ///
    /// A path alone means the same as unix:///PATH.
    // Clap does not read these variables, because they rank below all options, also below `--context`.
    #[arg(short = 'H', long, global = true, value_name = "URL")]
    pub host: Option<String>,
    /// API token for https:// (created by: blixard token create) [env: BLIXARD_TOKEN]
    ///
    /// Prefer the variable or a context: other users of the host can see command lines.
    #[arg(long, global = true, value_name = "TOKEN")]
    pub token: Option<String>,
    /// Cluster, by the name of its context [env: BLIXARD_CONTEXT] [default: that of `context use`]
    ///
    /// Without any, commands go to unix:///run/blixard/node.sock.
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// For lists: ask all contexts that were added, and wait this long for each [default: 10s]
    #[arg(long, global = true, value_name = "TIME", num_args = 0..=1, require_equals = true,
        default_missing_value = "10s", value_parser = parse_duration)]
    pub all_contexts: Option<Duration>,
    /// Project [env: BLIXARD_PROJECT] [default: that of the context, or default]
    ///
    /// Names are looked up in this project.
    // Clap does not fill in the default: `token create` has the same option, and without it the token is
    // valid for all projects.
    #[arg(short, long, global = true, value_name = "NAME")]
    pub project: Option<ProjectName>,
    /// Output format
    #[arg(short, long, global = true, value_name = "FORM", default_value = "table",
        value_parser = EnumValueParser::<Format>::new().map(Target::Format))]
    pub output: Target,
    /// Print only ids or names, and no progress
    #[arg(short, long, global = true)]
    pub quiet: bool,
}

/// Value of `-o`: a format, or a file for commands that write one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// Output format.
    Format(Format),
    /// A file.
    File(PathBuf),
}

impl Global {
    /// The output format.
    pub fn format(&self) -> Format {
        match self.output {
            Target::Format(format) => format,
            Target::File(_) => Format::Table,
        }
    }
}
