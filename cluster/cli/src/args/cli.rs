//! All commands. The options of one command are in its file.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::commands::address::AddressCommand;
use crate::commands::address_pool::AddressPoolCommand;
use crate::commands::application::apply::{ApplyOptions, DeleteOptions, DiffOptions};
use crate::commands::application::compose::ComposeOptions;
use crate::commands::application::rollout::RolloutCommand;
use crate::commands::application::scale::ScaleOptions;
use crate::commands::audit::AuditOptions;
use crate::commands::backup::BackupCommand;
use crate::commands::bench::BenchCommand;
use crate::commands::cluster::ClusterCommand;
use crate::commands::commit::CommitOptions;
use crate::commands::config::ConfigCommand;
use crate::commands::context::ContextCommand;
use crate::commands::copy::CopyVmOptions;
use crate::commands::cp::CopyOptions;
use crate::commands::defaults::DefaultsCommand;
use crate::commands::dev::DevOptions;
use crate::commands::docker::EngineCommand;
use crate::commands::doctor::DoctorOptions;
use crate::commands::events::EventsOptions;
use crate::commands::exec::ExecOptions;
use crate::commands::file::FileOptions;
use crate::commands::fork::ForkOptions;
use crate::commands::image::build::{BuildOptions, BuilderCommand};
use crate::commands::image::pull::PullOptions;
use crate::commands::image::{DockerCommand, ImageCommand};
use crate::commands::job::JobCommand;
use crate::commands::join::JoinOptions;
use crate::commands::kernel::KernelCommand;
use crate::commands::kill::KillOptions;
use crate::commands::lifecycle::{RemoveOptions, RestartOptions, StartOptions, StopOptions, WaitForOptions};
use crate::commands::logs::LogsOptions;
use crate::commands::migrate::MigrateOptions;
use crate::commands::network::NetworkCommand;
use crate::commands::node::NodeCommand;
use crate::commands::notify::NotifyCommand;
use crate::commands::outbound::OutboundCommand;
use crate::commands::policy::PolicyCommand;
use crate::commands::port::PortOptions;
use crate::commands::port_forward::PortForwardOptions;
use crate::commands::process::ProcessCommand;
use crate::commands::ps::PsOptions;
use crate::commands::quota::QuotaCommand;
use crate::commands::run::create::CreateOptions;
use crate::commands::sandbox::SandboxCommand;
use crate::commands::schedule::ScheduleCommand;
use crate::commands::secret::SecretCommand;
use crate::commands::service::ServiceCommand;
use crate::commands::stats::StatsOptions;
use crate::commands::storage::pools::StorageCommand;
use crate::commands::storage::share::ShareOptions;
use crate::commands::storage::snapshot::{RestoreOptions, SnapshotOptions};
use crate::commands::storage::volume::VolumeCommand;
use crate::commands::suspend::{PauseOptions, ResumeOptions};
use crate::commands::token::TokenCommand;
use crate::commands::top::TopOptions;
use crate::commands::ui::UiOptions;
use crate::commands::update::{RenameOptions, UpdateOptions};
use crate::options::global::Global;
use crate::options::run::RunOptions;
use crate::options::vm::{VmArg, VmArgs};

/// Private microVM cloud: `blixard run IMAGE` starts a virtual machine with its own kernel.
#[derive(Debug, Parser)]
#[command(name = "blixard", version, propagate_version = false, max_term_width = 110)]
#[command(
    after_help = "Exit codes: 0 ok, 1 error, 2 usage, 3 not found, 4 conflict, 5 no capacity, 6 timeout, \
    7 denied, 8 partial list. exec and run return the exit code of the command, or 125 if the VM or the \
    connection fails meanwhile, 126 if the command is not executable, 127 if it does not exist."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a VM from an image and start it
    Run(Box<RunOptions>),
    /// Create a VM from an image without starting it, and print its id
    Create(Box<CreateOptions>),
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
    /// Open the web console in a browser
    ///
    /// The console has the rights of this command, and works until the command ends.
    Ui(UiOptions),
    /// Show what happened to VMs, nodes and images, and why
    Events(EventsOptions),
    /// Run a command inside a VM
    Exec(ExecOptions),
    /// Commands that `exec -d` has started in a VM: list, attach, kill
    #[command(subcommand)]
    Process(ProcessCommand),
    /// Copy files and folders between this computer and VMs
    Cp(CopyOptions),
    /// Make an image from the files and settings of a VM
    Commit(CommitOptions),
    /// Files of a running VM: list, show, print, write, move, remove, watch
    File(FileOptions),
    /// Pass connections from ports of this computer to a VM, until Ctrl-C
    ///
    /// The VM needs no network and no published port. Its server may listen on loopback.
    PortForward(PortForwardOptions),
    /// Use the terminal of a VM's workload, or else its serial console (detach: ctrl-p ctrl-q)
    #[command(visible_alias = "attach")]
    Console(VmArg),
    /// Stop VMs gracefully
    Stop(StopOptions),
    /// End VMs at once, or send a signal to their workloads
    Kill(KillOptions),
    /// Start stopped VMs, and let paused or suspended ones continue
    Start(StartOptions),
    /// Stop VMs gracefully and start them again
    Restart(RestartOptions),
    /// Stop the vCPUs of VMs; they keep their memory
    Pause(PauseOptions),
    /// Let paused VMs continue
    Unpause(PauseOptions),
    /// Save the memory of VMs on their hosts, and free it
    ///
    /// A suspended VM keeps its id, volumes and addresses, also through a reboot of its host.
    Suspend(PauseOptions),
    /// Let suspended VMs continue, also on another node
    Resume(ResumeOptions),
    /// Move a VM to another node, with its memory, disk, volumes and snapshots
    ///
    /// A running VM moves live: it keeps its addresses and connections, and pauses only briefly. Sessions of
    /// `exec` and `console` end. Other VMs that mount its local volumes move with it. The move continues if
    /// this command is interrupted.
    Migrate(MigrateOptions),
    /// Copy a stopped VM to another cluster, with its disk, its volumes and its image
    ///
    /// The copy is stopped, and the original stays as it is. Repeat the command after an interruption.
    Copy(CopyVmOptions),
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
    /// Follow a change of an application that the cluster carries out
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// Download an image, or a newer version of it, from a registry
    Pull(PullOptions),
    /// Build an image from a Dockerfile, in a VM of the project
    Build(Box<BuildOptions>),
    /// The cache of builds: delete
    #[command(subcommand)]
    Builder(BuilderCommand),
    /// Images: pull, build, import, save, copy, list, tag, remove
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
    /// Join another cluster; this node must have no VMs, volumes, secrets or backups, and forgets its images
    /// and kernels
    Join(JoinOptions),
    /// Nodes: list, show, cordon, drain, configure, remove
    #[command(subcommand)]
    Node(NodeCommand),
    /// Quotas of projects: list, show, set, remove
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Default memory, vCPUs, disk and storage of cluster and projects: show, set
    #[command(subcommand)]
    Defaults(DefaultsCommand),
    /// Where the VMs of a project may connect: show, set
    #[command(subcommand)]
    Outbound(OutboundCommand),
    /// Networks of a project: create, list, remove, and let their VMs reach each other
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Services, which give the healthy VMs with a label one name, address and port
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Give VMs and services addresses of the LAN
    #[command(subcommand)]
    Address(AddressCommand),
    /// Manage the ranges of the LAN from which these addresses come
    #[command(subcommand)]
    AddressPool(AddressPoolCommand),
    /// Let the clients of Docker run their containers as VMs
    #[command(name = "docker", subcommand)]
    Engine(EngineCommand),
    /// Jobs, which `run --schedule` creates: list, show results and output, run now, pause, remove
    #[command(subcommand)]
    Job(JobCommand),
    /// Sandboxes for programs that use E2B's SDKs: serve
    #[command(subcommand)]
    Sandbox(SandboxCommand),
    /// Secrets, which only the workloads of VMs can read: set, list, remove
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Volumes, which outlive their VMs: create, list, grow, copy, move, export, import, delete
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Ceph pools, whose volumes survive the loss of a host: add, list, remove
    #[command(subcommand)]
    Storage(StorageCommand),
    /// Backups in a folder or an S3 bucket: add targets, create, list, restore, verify, remove
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Schedules that create backups or snapshots, and remove old ones
    #[command(subcommand)]
    Schedule(ScheduleCommand),
    /// Folders of a host that VMs can mount: offer, list, withdraw
    Share(ShareOptions),
    /// Take a snapshot of a VM, or list and delete snapshots
    Snapshot(SnapshotOptions),
    /// Restore a VM from a snapshot
    Restore(RestoreOptions),
    /// Tokens for the API over TLS: create, list, revoke
    #[command(subcommand)]
    Token(TokenCommand),
    /// Contexts, which are names for clusters: add, use, list, remove
    #[command(subcommand)]
    Context(ContextCommand),
    /// Settings of the node: reload
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Webhooks and mail addresses that are told about problems: add, list, test, remove
    #[command(subcommand)]
    Notify(NotifyCommand),
    /// Policies, which permit or forbid more than roles: store, list, show, test, remove
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Show who did what, in the cluster or with -p in a project
    Audit(AuditOptions),
    /// Check whether this host can run VMs, and suggest fixes
    Doctor(DoctorOptions),
    /// Measure this host: how fast VMs start and what they cost while it fills
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Run a whole one-node cluster in the foreground (needs root)
    Dev(DevOptions),
    /// Show the versions of this program and of the node
    Version,
    /// Print a completion script for a shell
    Completion {
        /// bash, zsh, fish, elvish or powershell
        shell: clap_complete::Shell,
    },
    /// Serve Docker's API to the VMs of this host that have its socket
    #[command(hide = true)]
    ServeVms {
        /// Where to listen for the node [default: the socket that is standard input]
        socket: Option<PathBuf>,
    },
    /// Write the manual pages of all commands into a folder, for packages
    #[command(hide = true)]
    ManPages {
        /// An existing folder
        folder: PathBuf,
    },
}

/// Adds the options or subcommands of a command.
type Define = fn(clap::Command) -> clap::Command;

/// Defines each command without the others, because building the options of all takes a millisecond. Clap's
/// own `defer` would replace the help of each command by the comment of its options.
pub const ALONE: &[(&str, Define)] = &[
    ("run", RunOptions::augment_args),
    ("create", CreateOptions::augment_args),
    ("fork", ForkOptions::augment_args),
    ("ps", PsOptions::augment_args),
    ("logs", LogsOptions::augment_args),
    ("stats", StatsOptions::augment_args),
    ("top", TopOptions::augment_args),
    ("ui", UiOptions::augment_args),
    ("events", EventsOptions::augment_args),
    ("exec", ExecOptions::augment_args),
    ("process", group::<ProcessCommand>),
    ("cp", CopyOptions::augment_args),
    ("commit", CommitOptions::augment_args),
    ("file", FileOptions::augment_args),
    ("port-forward", PortForwardOptions::augment_args),
    ("console", VmArg::augment_args),
    ("stop", StopOptions::augment_args),
    ("kill", KillOptions::augment_args),
    ("start", StartOptions::augment_args),
    ("restart", RestartOptions::augment_args),
    ("pause", PauseOptions::augment_args),
    ("unpause", PauseOptions::augment_args),
    ("suspend", PauseOptions::augment_args),
    ("resume", ResumeOptions::augment_args),
    ("migrate", MigrateOptions::augment_args),
    ("copy", CopyVmOptions::augment_args),
    ("update", UpdateOptions::augment_args),
    ("rename", RenameOptions::augment_args),
    ("rm", RemoveOptions::augment_args),
    ("inspect", VmArgs::augment_args),
    ("port", PortOptions::augment_args),
    ("wait", WaitForOptions::augment_args),
    ("apply", ApplyOptions::augment_args),
    ("diff", DiffOptions::augment_args),
    ("delete", DeleteOptions::augment_args),
    ("compose", ComposeOptions::augment_args),
    ("scale", ScaleOptions::augment_args),
    ("rollout", group::<RolloutCommand>),
    ("pull", PullOptions::augment_args),
    ("build", BuildOptions::augment_args),
    ("builder", group::<BuilderCommand>),
    ("image", group::<ImageCommand>),
    ("kernel", group::<KernelCommand>),
    ("cluster", group::<ClusterCommand>),
    ("join", JoinOptions::augment_args),
    ("node", group::<NodeCommand>),
    ("quota", group::<QuotaCommand>),
    ("defaults", group::<DefaultsCommand>),
    ("outbound", group::<OutboundCommand>),
    ("network", group::<NetworkCommand>),
    ("service", group::<ServiceCommand>),
    ("address", group::<AddressCommand>),
    ("address-pool", group::<AddressPoolCommand>),
    ("docker", group::<EngineCommand>),
    ("job", group::<JobCommand>),
    ("sandbox", group::<SandboxCommand>),
    ("secret", group::<SecretCommand>),
    ("volume", group::<VolumeCommand>),
    ("storage", group::<StorageCommand>),
    ("backup", group::<BackupCommand>),
    ("schedule", group::<ScheduleCommand>),
    ("share", ShareOptions::augment_args),
    ("snapshot", SnapshotOptions::augment_args),
    ("restore", RestoreOptions::augment_args),
    ("token", group::<TokenCommand>),
    ("context", group::<ContextCommand>),
    ("config", group::<ConfigCommand>),
    ("notify", group::<NotifyCommand>),
    ("policy", group::<PolicyCommand>),
    ("audit", AuditOptions::augment_args),
    ("doctor", DoctorOptions::augment_args),
    ("bench", group::<BenchCommand>),
    ("dev", DevOptions::augment_args),
];

fn group<T: Subcommand>(command: clap::Command) -> clap::Command {
    T::augment_subcommands(command.subcommand_required(true))
}
