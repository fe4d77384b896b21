//! The options of `run`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::options::cloud_init::CloudInitOptions;
use crate::options::job::JobOptions;
use crate::options::pull::PullWhen;
use crate::options::settings::Settings;
use crate::options::wait::StartWait;
use crate::units;

fn parse_label(text: &str) -> Result<(String, String), String> {
    if text.contains('=') { units::parse_label(text) } else { units::parse_label(&format!("{text}=")) }
}

/// Options of `run`.
#[derive(Debug, Args)]
pub struct RunOptions {
    /// Print the id and return when the program has started, instead of showing its output
    ///
    /// With `-o name` it prints the name.
    #[arg(short, long)]
    pub detach: bool,
    /// Remove the VM when it has ended or is stopped
    ///
    /// Its disk and its logs are deleted, and named volumes stay. A detached VM cannot also have --restart.
    #[arg(long)]
    pub rm: bool,
    /// Set by `create`: the VM does not start.
    #[arg(skip)]
    pub stopped: bool,
    /// Connect standard input
    #[arg(short, long)]
    pub interactive: bool,
    /// Run the command in a terminal that is connected to this one (detach: ctrl-p ctrl-q)
    ///
    /// With --detach, that is the VM's serial console, and `blixard attach` connects to it later.
    #[arg(short, long)]
    pub tty: bool,
    /// Do not remove terminal control sequences from the output
    ///
    /// Without this option, a terminal gets only text and colours. Files and pipes always get all bytes.
    #[arg(long, conflicts_with = "detach")]
    pub raw: bool,
    /// Name, unique in the project [default: derived from the id]
    ///
    /// It has 1 to 63 lower-case letters, digits and hyphens. A derived name is `vm-` and the end of the id.
    #[arg(long)]
    pub name: Option<String>,
    /// Environment variable; a bare NAME takes its value from the environment of this command
    ///
    /// A bare NAME that is not set there removes the variable of the image.
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = units::parse_optional_env)]
    pub env: Vec<units::Variable>,
    /// File with environment variables, one NAME=VALUE in each line; -e wins
    ///
    /// A value is everything after `=`, with quotes and spaces. A bare NAME takes its value from the
    /// environment of this command, and is left out if it is not set there. Empty lines and lines that begin
    /// with `#` are ignored. Can be repeated.
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// When to pull the image from its registry
    #[arg(long, value_enum, value_name = "WHEN", default_value = "missing")]
    pub pull: PullWhen,
    /// Platform of an image that is pulled: linux/amd64, or a variant of it such as linux/amd64/v3
    ///
    /// The default is linux/amd64.
    #[arg(long)]
    pub platform: Option<String>,
    /// Label; a bare KEY has an empty value
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    pub label: Vec<(String, String)>,
    /// With --detach: what to wait for before returning [default: ready]
    ///
    /// `ready` fails if the program cannot be started, or if another command stops or removes the VM first.
    #[arg(long, value_enum, value_name = "MOMENT")]
    pub wait: Option<StartWait>,
    /// Longest time to wait for that [default: as long as the VM makes progress]
    ///
    /// The time counts from the creation of the VM, and the VM keeps running after it. Without this option,
    /// the wait may fail if the node does not reply for over a minute.
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
    /// Image, named as in Docker: nginx, nginx:1.27, ghcr.io/org/app or app@sha256:…
    pub image: String,
    /// Command and arguments, instead of those of the image: all words after the image, also options
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    pub command: Vec<String>,
    // The headings of these begin here, and would also apply to what follows them.
    #[command(flatten)]
    pub settings: Settings,
    #[command(flatten)]
    pub explain: ExplainOptions,
    #[command(flatten)]
    pub cloud_init: CloudInitOptions,
    #[command(flatten)]
    pub job: JobOptions,
}

/// Options of `run` that start nothing.
#[derive(Debug, Args)]
#[command(next_help_heading = "Placement and restarts")]
pub struct ExplainOptions {
    /// Only print the node on which the VM would be placed
    ///
    /// The exit code is 5 if there is none.
    #[arg(long)]
    pub dry_run: bool,
    /// Print how many nodes each constraint rules out, and the score and cost of each; starts nothing
    ///
    /// It also prints the node, and has the same exit code as --dry-run.
    #[arg(long)]
    pub explain: bool,
}
