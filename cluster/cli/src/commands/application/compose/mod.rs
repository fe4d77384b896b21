//! `compose`: the commands of `docker compose`. This file lists them, and reads the files that they need.

mod attach;
mod check;
mod config;
mod down;
mod follow_logs;
mod guests;
mod images;
mod lists;
mod one_off;
mod power;
mod project;
mod rows;
mod up;

use std::slice::from_ref;

use clap::{Args, Subcommand};

use crate::error::CliError;
use crate::output::hide_progress;
use crate::remote::context::Context;
use project::{Files, ServiceArgs};

/// Options of `compose`.
#[derive(Debug, Args)]
pub struct ComposeOptions {
    #[command(flatten)]
    pub files: Files,
    /// Form of the progress: plain and quiet show no line that changes
    #[arg(long, value_name = "FORM", default_value = "auto",
        value_parser = ["auto", "tty", "plain", "quiet"])]
    progress: String,
    /// When to use control characters: never is the same as --progress plain
    #[arg(long, value_name = "WHEN", default_value = "auto", value_parser = ["auto", "always", "never"])]
    ansi: String,
    #[command(subcommand)]
    command: ComposeCommand,
}

/// `compose …`
#[derive(Debug, Subcommand)]
enum ComposeCommand {
    /// Create or change the VMs of all services, or of some, and start them
    Up(up::UpOptions),
    /// Remove the VMs and networks, and keep the data
    Down(down::DownOptions),
    /// Run a command in a new VM with the configuration of a service
    Run(Box<one_off::RunOptions>),
    /// List the VMs
    Ps(lists::PsOptions),
    /// Show the output of all services, or of some
    Logs(guests::ServiceLogsOptions),
    /// Run a command in the VM of a service
    Exec(guests::ServiceExecOptions),
    /// Copy files between this computer and the VMs of a service
    Cp(guests::ServiceCopyOptions),
    /// Print where a port of a service is published
    Port(guests::ServicePortOptions),
    /// List the processes of all services, or of some; their images need `sh` and `tr`
    Top(ServiceArgs),
    /// Create or change the VMs of all services, or of some, without starting them
    Create(up::CreateOptions),
    /// Start the VMs of all services, or of some, after those that they depend on
    Start(power::StartOptions),
    /// Stop the VMs of all services, or of some, before those that they depend on
    Stop(power::StopOptions),
    /// Stop the VMs of all services, or of some, and start them again
    Restart(power::RestartOptions),
    /// Stop the vCPUs of the VMs of all services, or of some
    Pause(ServiceArgs),
    /// Let the paused VMs of all services, or of some, continue
    Unpause(ServiceArgs),
    /// Send a signal to the workloads of all services, or of some
    Kill(power::KillOptions),
    /// Wait until the VMs of services have ended, and return the exit code of the last one
    Wait(down::WaitOptions),
    /// Remove the stopped VMs of all services, or of some
    Rm(down::RemoveOptions),
    /// Change the number of VMs of services
    Scale(up::ScaleOptions),
    /// Download the images of all services, or of some, or newer versions of them
    Pull(images::PullOptions),
    /// Build the images of all services, or of some, with Docker or Podman on this computer, and import them
    Build(images::BuildOptions),
    /// List the images of the VMs
    Images(lists::ImagesOptions),
    /// Check the file and print what it means, with all values filled in
    #[command(alias = "convert")]
    Config(config::ConfigOptions),
    /// List the applications of the project
    Ls(lists::ListOptions),
    /// Print the version of this program
    Version(lists::VersionOptions),
}

/// `compose`.
pub async fn compose(context: &Context, options: ComposeOptions) -> Result<u8, CliError> {
    let ComposeOptions { files, progress, ansi, command } = options;
    if matches!(progress.as_str(), "plain" | "quiet") || ansi == "never" {
        hide_progress();
    }
    let existing = async |services: &[String]| files.existing(context, services).await;
    match command {
        ComposeCommand::Up(it) => Box::pin(up::up(context, &files, it)).await,
        ComposeCommand::Create(it) => Box::pin(up::create(context, &files, it)).await,
        ComposeCommand::Scale(it) => Box::pin(up::scale(context, &files, it)).await,
        ComposeCommand::Run(it) => Box::pin(one_off::run(context, &files, *it)).await,
        ComposeCommand::Down(it) => down::down(context, existing(&it.named.services).await?, &it).await,
        ComposeCommand::Rm(it) => down::remove(context, existing(&it.named.services).await?, &it).await,
        ComposeCommand::Wait(it) => down::wait(context, existing(&it.services).await?, &it).await,
        ComposeCommand::Start(it) => power::start(context, existing(&it.named.services).await?, &it).await,
        ComposeCommand::Stop(it) => power::stop(context, &existing(&it.named.services).await?, &it).await,
        ComposeCommand::Restart(it) => {
            power::restart(context, &existing(&it.stop.named.services).await?, &it).await
        }
        ComposeCommand::Pause(it) => power::pause(context, &existing(&it.services).await?, &it).await,
        ComposeCommand::Unpause(it) => power::unpause(context, &existing(&it.services).await?, &it).await,
        ComposeCommand::Kill(it) => power::kill(context, &existing(&it.named.services).await?, &it).await,
        ComposeCommand::Ps(it) => {
            lists::ps(context, &existing(&it.named.services).await?.with_common_ports(context).await?, &it)
        }
        ComposeCommand::Images(it) => lists::images(context, &existing(&it.named.services).await?, &it).await,
        ComposeCommand::Logs(it) => guests::logs(context, &existing(&it.named.services).await?, &it).await,
        ComposeCommand::Exec(it) => guests::exec(context, &existing(from_ref(&it.service)).await?, it).await,
        ComposeCommand::Port(it) => guests::port(
            context,
            &existing(from_ref(&it.service)).await?.with_common_ports(context).await?,
            &it,
        ),
        ComposeCommand::Top(it) => guests::top(context, &existing(&it.services).await?, &it.services).await,
        ComposeCommand::Cp(it) => guests::copy(context, &files, &it).await,
        ComposeCommand::Pull(it) => images::pull(context, files.images(&it.named.services)?, &it).await,
        ComposeCommand::Build(it) => images::build(context, files.images(&it.named.services)?, &it).await,
        ComposeCommand::Config(it) => config::config(context, &files, &it),
        ComposeCommand::Ls(it) => lists::applications(context, &it).await,
        ComposeCommand::Version(it) => lists::version(context, &it),
    }
}
