//! The commands, and the options that several of them share. The options of one command are in its file.

use std::convert::Infallible;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{EnumValueParser, TypedValueParser};
use clap::{ArgMatches, Args, CommandFactory, Parser, Subcommand, ValueEnum};

use crate::apply::docker::ComposeOptions;
use crate::apply::project_name::with_names;
use crate::apply::scale::ScaleOptions;
use crate::apply::{ApplyOptions, DeleteOptions, DiffOptions};
use crate::audit::AuditOptions;
use crate::cluster::ClusterCommand;
use crate::config::ConfigCommand;
use crate::cp::CopyOptions;
use crate::dev::DevOptions;
use crate::doctor::DoctorOptions;
use crate::events::EventsOptions;
use crate::exec::ExecOptions;
use crate::fork::ForkOptions;
use crate::image::{DockerCommand, ImageCommand};
use crate::job::JobCommand;
use crate::join::JoinOptions;
use crate::kernel::KernelCommand;
use crate::lifecycle::{RemoveOptions, RestartOptions, StartOptions, StopOptions, WaitForOptions};
use crate::logs::LogsOptions;
use crate::network::NetworkCommand;
use crate::node::NodeCommand;
use crate::policy::PolicyCommand;
use crate::port::PortOptions;
use crate::ps::PsOptions;
use crate::publish::with_ports;
use crate::pull::PullOptions;
use crate::quota::QuotaCommand;
use crate::run::RunOptions;
use crate::secret::SecretCommand;
use crate::snapshot::{RestoreOptions, SnapshotOptions};
use crate::stats::StatsOptions;
use crate::token::TokenCommand;
use crate::top::TopOptions;
use crate::units;
use crate::update::{RenameOptions, UpdateOptions};
use crate::volume::VolumeCommand;

/// Private microVM cloud: `blixard run IMAGE` starts a virtual machine with its own kernel.
#[derive(Debug, Parser)]
#[command(name = "blixard", version, propagate_version = false, max_term_width = 110)]
#[command(
    after_help = "Exit codes: 0 ok, 1 error, 2 usage, 3 not found, 4 conflict, 5 no capacity, 6 timeout, \
    7 denied. exec and run return the exit code of the command, or 125 if the VM or the connection \
    fails meanwhile, 126 if the command is not executable, 127 if it does not exist."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// All commands with their options and help. `docs/reference/cli/` is generated from them.
pub fn definition() -> clap::Command {
    Cli::command()
}

/// Parses a command line. The first word is the name of the program.
pub fn parse(words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    parse_run(words).map_or_else(|| parse_with(Cli::command(), words), Ok)
}

/// Parses a valid `blixard run …` alone, because building the options of all commands takes milliseconds.
/// Returns `None` for other commands, help and errors.
fn parse_run(words: &[OsString]) -> Option<ArgMatches> {
    words.get(1).filter(|word| *word == "run")?;
    let run = RunOptions::augment_args(clap::Command::new("run"));
    parse_with(Global::augment_args(clap::Command::new("blixard")).subcommand(run), words).ok()
}

fn parse_with(program: clap::Command, words: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let words = with_ports(with_names(words.iter().cloned(), &program), &program);
    program.try_get_matches_from(words)
}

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

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Table
    Table,
    /// Table with more columns
    Wide,
    /// JSON, also for errors
    Json,
    /// YAML
    Yaml,
    /// Names, one per line
    Name,
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a VM from an image and start it
    Run(Box<RunOptions>),
    /// Create VMs that continue from the current memory, disk and processes of another one
    Fork(ForkOptions),
    /// List VMs
    #[command(visible_alias = "ls")]
    Ps(PsOptions),
    /// Show the output of VMs
    Logs(LogsOptions),
    /// Show what VMs use: processor, memory, network, disks
    Stats(StatsOptions),
    /// Show hosts and VMs on the whole screen, with what they use
    Top(TopOptions),
    /// Show what happened to VMs, nodes and images, and why
    Events(EventsOptions),
    /// Run a command inside a VM
    Exec(ExecOptions),
    /// Copy files and folders between this computer and VMs
    Cp(CopyOptions),
    /// Use the serial console of a VM (detach: ctrl-p ctrl-q)
    #[command(visible_alias = "attach")]
    Console(VmArg),
    /// Stop VMs gracefully
    Stop(StopOptions),
    /// Start stopped VMs
    Start(StartOptions),
    /// Stop VMs gracefully and start them again
    Restart(RestartOptions),
    /// Change VMs that exist: size, image, environment, command, labels, ports, policies
    Update(Box<UpdateOptions>),
    /// Give a VM another name
    Rename(RenameOptions),
    /// Remove VMs
    Rm(RemoveOptions),
    /// Show all details of VMs as a JSON array
    Inspect(VmArgs),
    /// Show which ports of the host lead to a VM
    Port(PortOptions),
    /// Wait for VMs to stop and print their exit codes, or wait for another state
    Wait(WaitForOptions),
    /// Create or change the VMs, networks, volumes and quota that a file describes
    Apply(ApplyOptions),
    /// Show what `apply` would change
    Diff(DiffOptions),
    /// Remove what a file describes; `rm` removes VMs by name
    Delete(DeleteOptions),
    /// Run the services of a compose file in VMs
    Compose(Box<ComposeOptions>),
    /// Change the number of VMs of a service whose file was applied
    Scale(ScaleOptions),
    /// Download an image, or a newer version of it, from a registry
    Pull(PullOptions),
    /// Images: pull, import, save, list, tag, remove
    #[command(subcommand)]
    Image(ImageCommand),
    #[command(flatten)]
    Docker(DockerCommand),
    /// Guest kernels: import, list, remove
    #[command(subcommand)]
    Kernel(KernelCommand),
    /// The cluster: let other nodes join, show status, transfer leadership, manage join tokens
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Join another cluster; this node must have no VMs, and it forgets its images and kernels
    Join(JoinOptions),
    /// Nodes: list, show, cordon, drain, configure, remove
    #[command(subcommand)]
    Node(NodeCommand),
    /// Quotas of projects: list, show, set, remove
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Networks of a project: create, list, remove, and let their VMs reach each other
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Jobs, which `run --schedule` creates: list, show results and output, run now, pause, remove
    #[command(subcommand)]
    Job(JobCommand),
    /// Secrets, which only the workloads of VMs can read: set, list, remove
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Volumes, which outlive their VMs: create, list, grow, copy, export, import, delete
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Take a snapshot of a VM, or list and delete snapshots
    Snapshot(SnapshotOptions),
    /// Restore a VM from a snapshot
    Restore(RestoreOptions),
    /// Tokens for the API over TLS: create, list, revoke
    #[command(subcommand)]
    Token(TokenCommand),
    /// Settings of the node: reload
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Policies, which permit or forbid more than roles: store, list, show, test, remove
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Show who did what, in the cluster or with -p in a project
    Audit(AuditOptions),
    /// Check whether this host can run VMs, and suggest fixes
    Doctor(DoctorOptions),
    /// Run a whole one-node cluster in the foreground (needs root)
    Dev(DevOptions),
    /// Show the versions of this program and of the node
    Version,
    /// Print a completion script for a shell
    Completion {
        /// bash, zsh, fish, elvish or powershell
        shell: clap_complete::Shell,
    },
    /// Write the manual pages of all commands into a folder, for packages
    #[command(hide = true)]
    ManPages {
        /// An existing folder
        folder: PathBuf,
    },
}

/// One VM.
#[derive(Debug, Args)]
pub struct VmArg {
    /// Name, id or unambiguous prefix of an id
    #[arg(value_parser = parse_vm)]
    pub vm: String,
}

/// Reads the name of a VM, also as kubectl writes it: `pod/web`. Names have no slash.
pub fn parse_vm(text: &str) -> Result<String, Infallible> {
    const KINDS: [&str; 7] = ["vm", "pod", "pods", "deploy", "deployment", "sts", "statefulset"];
    let name = text.split_once('/').filter(|(kind, _)| KINDS.contains(kind)).map_or(text, |(_, name)| name);
    Ok(name.to_owned())
}

/// Some VMs.
#[derive(Debug, Args)]
pub struct VmArgs {
    /// Names, ids or unambiguous prefixes of ids
    #[arg(required = true, value_name = "VM", value_parser = parse_vm)]
    pub vms: Vec<String>,
}

/// What to wait for after a start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StartWait {
    /// The guest accepts `exec` (or has already ended)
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

#[cfg(test)]
mod tests;
