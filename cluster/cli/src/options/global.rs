//! The options of every command.

use std::path::PathBuf;

use clap::Args;
use clap::builder::{EnumValueParser, TypedValueParser};

use crate::output::Format;

/// Options of every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Address of the node: unix:///PATH, https://HOST:PORT with a token, or http://HOST:PORT
    ///
    /// A path alone means the same as unix:///PATH.
    #[arg(short = 'H', long, global = true, env = "BLIXARD_HOST", value_name = "URL",
        default_value = blixard_api::client::DEFAULT_HOST)]
    pub host: String,
    /// API token for https:// (created by: blixard token create NAME)
    ///
    /// Prefer the variable: other users of the host can see command lines, but not variables.
    #[arg(long, global = true, env = "BLIXARD_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Project [env: BLIXARD_PROJECT] [default: default]
    ///
    /// Names are looked up in this project.
    // Clap does not fill in the default: `token create` has the same option, and without it the token is
    // valid for all projects.
    #[arg(short, long, global = true, value_name = "NAME")]
    pub project: Option<String>,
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
