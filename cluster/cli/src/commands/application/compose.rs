//! `compose`: the usual commands of `docker compose`.

use std::collections::{BTreeSet, HashMap};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use blixard_api::application::APP_LABEL as APP;
use blixard_api::application_spec::SERVICE;
use blixard_api::image::PullImage;
use blixard_api::rollout::progress::Order;
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_workflow::revision;
use blixard_workflow::run::Runner;
use clap::{Args, Subcommand};

use super::apply::{deploy, warn, with_timeout};
use super::build;
use super::scale::parse_scale;
use crate::commands::exec::{self, ExecOptions};
use crate::commands::lifecycle::{self, StartOptions};
use crate::commands::logs::{self, LogsOptions};
use crate::commands::ps::{self, PsOptions};
use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::manifest::load::{Choice, Loaded, find_compose, load};
use crate::manifest::wanted::{Service, Wanted};
use crate::options::moments;
use crate::options::vm::{VmArg, VmArgs};
use crate::options::wait::{StartWait, WaitOptions};
use crate::output::results::change_each;
use crate::output::{Format, Output};
use crate::remote::context::Context;
use crate::remote::pull;
use crate::units;

/// The option that removes VMs that are not in the file.
const PRUNE: &str = "--remove-orphans";

/// Options of `compose`.
#[derive(Debug, Args)]
pub struct ComposeOptions {
    /// Compose file; later ones override earlier ones [default: compose.yaml or docker-compose.yml,
    /// here or in a folder above, with compose.override.yaml]
    ///
    /// The variable `COMPOSE_FILE` works too.
    #[arg(short, long, value_name = "FILE")]
    pub file: Vec<PathBuf>,
    /// Name of the application, also as -p NAME [default: the name in the file, or of its folder]
    ///
    /// -p has this meaning only between `compose` and its command. The variable `COMPOSE_PROJECT_NAME` works
    /// too.
    #[arg(long, value_name = "NAME")]
    pub project_name: Option<String>,
    /// Include the services of this profile
    ///
    /// The variable `COMPOSE_PROFILES` works too. Can be repeated.
    #[arg(long, value_name = "NAME")]
    pub profile: Vec<String>,
    /// File with variables [default: .env beside the compose file]
    #[arg(long, value_name = "FILE")]
    pub env_file: Option<PathBuf>,
    #[command(subcommand)]
    pub command: ComposeCommand,
}

/// `compose …`
#[derive(Debug, Subcommand)]
pub enum ComposeCommand {
    /// Create or change the VMs of all services
    Up(UpOptions),
    /// Remove the VMs and networks, and keep the disks
    Down(DownOptions),
    /// List the VMs
    Ps(ComposePsOptions),
    /// Show the output of all services, or of some
    Logs(ComposeLogsOptions),
    /// Run a command in the VM of a service
    Exec(ComposeExecOptions),
    /// Stop the VMs of all services, or of some, and start them again
    Restart(ComposeStopOptions),
    /// Stop the VMs of all services, or of some
    Stop(ComposeStopOptions),
    /// Start the stopped VMs of all services, or of some
    Start(ServiceArgs),
    /// Download the images of all services, or of some, or newer versions of them
    Pull(ServiceArgs),
    /// Build the images of all services, or of some, with Docker or Podman on this computer, and import them
    Build(ServiceArgs),
    /// Check the file and print what it means, with all values filled in
    Config,
}

/// Options of `compose up`.
#[derive(Debug, Args)]
pub struct UpOptions {
    /// Return when all VMs are ready, instead of printing their output
    ///
    /// While the output is printed, Ctrl-C stops the VMs.
    #[arg(short, long)]
    pub detach: bool,
    /// Return when all VMs are healthy, or ready if they have no health check
    #[arg(long)]
    pub wait: bool,
    /// Build images again, also those that the cluster has
    #[arg(long)]
    pub build: bool,
    /// Number of VMs of a service, instead of that in the file
    #[arg(long, value_name = "SERVICE=N", value_parser = parse_scale)]
    pub scale: Vec<(String, u32)>,
    /// Remove VMs of services that are no longer in the file
    #[arg(long)]
    pub remove_orphans: bool,
    /// Create VMs again, with new disks, if the local files copied into them have changed
    #[arg(long)]
    pub recreate: bool,
    /// Create the VMs of the named services, or of all, again with new disks; the old disks are kept
    #[arg(long)]
    pub force_recreate: bool,
    /// Change VMs with names from the file that belong to another application, and make them part of this one
    #[arg(long)]
    pub take_over: bool,
    /// Longest time to wait for each VM [default: as long as it makes progress]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
    /// Names of services, which are started with those that they depend on
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// Options of `compose ps`.
#[derive(Debug, Args)]
pub struct ComposePsOptions {
    /// Include stopped VMs
    #[arg(short, long)]
    pub all: bool,
}

/// Services by name.
#[derive(Debug, Args)]
pub struct ServiceArgs {
    /// Names of services
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// Options of `compose stop` and `compose restart`.
#[derive(Debug, Args)]
pub struct ComposeStopOptions {
    /// Seconds that the guests get to shut down [default: `stop_grace_period` of the service, or 10]
    #[arg(short, long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    pub timeout: Option<u32>,
    #[command(flatten)]
    pub services: ServiceArgs,
}

/// Options of `compose down`.
#[derive(Debug, Args)]
pub struct DownOptions {
    /// Delete the volumes that were created for this application, and the disks without a writable ./folder
    #[arg(short, long)]
    pub volumes: bool,
    /// Remove VMs of services that are no longer in the file too
    #[arg(long)]
    pub remove_orphans: bool,
}

/// Options of `compose logs`.
#[derive(Debug, Args)]
pub struct ComposeLogsOptions {
    /// Keep printing new output until the VMs have ended
    #[arg(short, long)]
    pub follow: bool,
    /// Print only this many lines from the end of each log
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<u64>,
    /// Print only lines from this moment on: 10m (ago), 2026-01-31T14:00:00Z or Unix time
    ///
    /// A date and time without `Z` is in the time zone of this computer.
    #[arg(long, value_name = "TIME", value_parser = moments::parse_moment)]
    pub since: Option<u64>,
    /// Print the time of each line
    ///
    /// Times are in UTC.
    #[arg(short, long)]
    pub timestamps: bool,
    /// Do not print the names of VMs in front of lines
    #[arg(long)]
    pub no_log_prefix: bool,
    /// Names of services
    #[arg(value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// Options of `compose exec`.
#[derive(Debug, Args)]
pub struct ComposeExecOptions {
    /// Allocate no terminal
    #[arg(short = 'T', long, alias = "no-TTY")]
    pub no_tty: bool,
    /// Has no effect: standard input is always connected
    #[arg(short, long, hide = true)]
    pub interactive: bool,
    /// Allocate a terminal even if the command line has none
    #[arg(short, long, hide = true)]
    pub tty: bool,
    /// Environment variable
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = units::parse_optional_env)]
    pub env: Vec<units::Variable>,
    /// User and optionally group
    #[arg(short, long, default_value = "", hide_default_value = true)]
    pub user: String,
    /// Working directory
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    pub workdir: String,
    /// Name of the service
    pub service: String,
    /// Command and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

/// `compose`.
pub async fn compose(context: &Context, options: ComposeOptions) -> Result<u8, CliError> {
    let paths = if options.file.is_empty() { find_compose()? } else { options.file };
    let choice = Choice { name: options.project_name, profiles: options.profile, env_file: options.env_file };
    let loaded = load(&paths, &choice)?;
    let app = (APP.to_owned(), loaded.wanted.name.clone());
    match options.command {
        ComposeCommand::Up(up) => self::up(context, loaded, up, app).await,
        ComposeCommand::Down(down) => {
            let options = RolloutOptions {
                volumes: down.volumes,
                prune: down.remove_orphans,
                ..RolloutOptions::default()
            };
            deploy(context, &loaded.wanted, Goal::Remove, options, false, PRUNE).await
        }
        ComposeCommand::Ps(wanted) => {
            let sort = "name"
                .parse()
                .map_err(|message| CliError::Usage { message, suggestion: "blixard ps".into() })?;
            let options = PsOptions {
                all: wanted.all,
                all_projects: false,
                label: vec![app],
                filter: vec![],
                sort,
                watch: false,
            };
            ps::ps(context, &options).await
        }
        ComposeCommand::Logs(wanted) => {
            let mut options = logs_of(app);
            (options.follow, options.tail, options.since) = (wanted.follow, wanted.tail, wanted.since);
            (options.timestamps, options.no_prefix) = (wanted.timestamps, wanted.no_log_prefix);
            if !wanted.services.is_empty() {
                options.vms = vms(context, &loaded.wanted, &wanted.services).await?;
                options.label.clear();
            }
            logs::logs(context, &options).await
        }
        ComposeCommand::Exec(run) => {
            let service = std::slice::from_ref(&run.service);
            let vm = vms(context, &loaded.wanted, service).await?.into_iter().next().unwrap_or_default();
            let options = ExecOptions {
                interactive: true,
                tty: !run.no_tty
                    && (run.tty || std::io::stdin().is_terminal() && std::io::stdout().is_terminal()),
                env: run.env,
                env_file: vec![],
                workdir: run.workdir,
                user: run.user,
                vm: VmArg { vm },
                command: run.command,
            };
            exec::exec(context, options).await
        }
        ComposeCommand::Restart(ComposeStopOptions { timeout, services }) => {
            let vms = vms(context, &loaded.wanted, &services.services).await?;
            let times = stop_times(context, &loaded.wanted).await?;
            let seconds = |vm: &str| timeout.or(times.get(vm).copied());
            lifecycle::restart_each(context, &vms, StartWait::Ready, None, &seconds).await
        }
        ComposeCommand::Stop(ComposeStopOptions { timeout, services }) => {
            let vms = vms(context, &loaded.wanted, &services.services).await?;
            stop(context, &loaded.wanted, vms, timeout).await
        }
        ComposeCommand::Start(ServiceArgs { services }) => {
            let vms = VmArgs { vms: vms(context, &loaded.wanted, &services).await? };
            let options = StartOptions { rescue: false, wait: StartWait::Ready, timeout: None, vms };
            lifecycle::start(context, &options).await
        }
        ComposeCommand::Pull(ServiceArgs { services }) => {
            pull_images(context, &chosen(&loaded.wanted, &services)?).await
        }
        ComposeCommand::Build(ServiceArgs { services }) => {
            let mut chosen = chosen(&loaded.wanted, &services)?;
            chosen.retain(|service| service.builds);
            if chosen.is_empty() {
                context.output.note("No service has something to build.");
            }
            for name in build::build(context, &loaded.wanted, &chosen).await? {
                context.output.line(&name)?;
            }
            Ok(0)
        }
        ComposeCommand::Config => {
            let wanted = loaded.complete()?;
            warn(context, &wanted);
            let format = if context.output.structured() { context.output.format } else { Format::Yaml };
            Output { format, ..context.output }.value(&revision::released(&wanted.spec()))?;
            Ok(0)
        }
    }
}

async fn up(
    context: &Context,
    mut loaded: Loaded,
    options: UpOptions,
    app: (String, String),
) -> Result<u8, CliError> {
    loaded.wanted.select(&options.services).map_err(no_service)?;
    let names: Vec<String> = options.scale.iter().map(|(service, _)| service.clone()).collect();
    loaded.wanted.check_names(&names).map_err(no_service)?;
    for (name, count) in &options.scale {
        for service in loaded.wanted.services.iter_mut().filter(|service| service.name == *name) {
            service.scale(*count).map_err(no_service)?;
        }
    }
    let wanted = loaded.complete()?;
    let flags = RolloutOptions {
        prune: options.remove_orphans,
        recreate: options.recreate,
        force_recreate: options.force_recreate,
        take_over: options.take_over,
        services: options.services,
        ..with_timeout(options.timeout)
    };
    let done = deploy(context, &wanted, Goal::Apply, flags.clone(), options.build, PRUNE).await?;
    if options.wait {
        let order = Order { goal: Goal::Apply, application: wanted.spec(), options: flags };
        Runner::new(&context.client, &context.project, &order).all_healthy().await?;
    }
    if options.detach || options.wait || wanted.services.is_empty() {
        return Ok(done);
    }
    let mut logs = logs_of(app);
    logs.follow = true;
    tokio::select! {
        printed = logs::logs(context, &logs) => return printed,
        () = interrupted() => {}
    }
    let vms = wanted.services.iter().rev().flat_map(|service| service.vms.iter().cloned()).collect();
    stop(context, &wanted, vms, None).await?;
    Ok(code::INTERRUPTED)
}

async fn stop(
    context: &Context,
    wanted: &Wanted,
    vms: Vec<String>,
    timeout: Option<u32>,
) -> Result<u8, CliError> {
    let waiting = WaitOptions { wait: true, no_wait: false, timeout: None };
    let times = stop_times(context, wanted).await?;
    let seconds = |vm: &str| timeout.or(times.get(vm).copied());
    lifecycle::stop_each(context, &vms, &waiting, &seconds).await
}

/// The seconds to shut down that the file gives to VMs, by their names.
async fn stop_times(context: &Context, wanted: &Wanted) -> Result<HashMap<String, u32>, CliError> {
    let found = context.client.list_vms(&context.project, &[format!("{APP}={}", wanted.name)]).await?.items;
    let wanted = wanted.spec();
    Ok(found.iter().filter_map(|vm| Some((vm.name.clone(), wanted.stop_grace_seconds(vm)?))).collect())
}

/// Downloads the images that are not built, each once.
async fn pull_images(context: &Context, services: &[&Service]) -> Result<u8, CliError> {
    let pulled = services.iter().filter(|service| !service.builds);
    let images: BTreeSet<String> = pulled.map(|service| service.spec.image.clone()).collect();
    let images: Vec<String> = images.into_iter().collect();
    change_each(context.output, &images, async |reference| {
        let pull = PullImage { reference, always: true, platform: None, credentials: None };
        Ok(pull::download(context, pull).await?.name)
    })
    .await
}

fn logs_of(app: (String, String)) -> LogsOptions {
    LogsOptions {
        follow: false,
        tail: None,
        since: None,
        until: None,
        timestamps: false,
        label: vec![app],
        no_prefix: false,
        raw: false,
        stream: None,
        vms: vec![],
    }
}

fn no_service(message: String) -> CliError {
    CliError::Usage { message, suggestion: "blixard compose config".into() }
}

/// These services of the file, or all.
fn chosen<'a>(wanted: &'a Wanted, names: &[String]) -> Result<Vec<&'a Service>, CliError> {
    wanted.check_names(names).map_err(no_service)?;
    let is_chosen = |service: &&Service| names.is_empty() || names.contains(&service.name);
    Ok(wanted.services.iter().filter(is_chosen).collect())
}

/// Names of the VMs of these services that exist, or of all services, in the order of their dependencies.
async fn vms(context: &Context, wanted: &Wanted, services: &[String]) -> Result<Vec<String>, CliError> {
    let services = chosen(wanted, services)?;
    let found = context.client.list_vms(&context.project, &[format!("{APP}={}", wanted.name)]).await?.items;
    let mut vms = vec![];
    for service in &services {
        let own = found.iter().filter(|vm| vm.spec.labels.get(SERVICE) == Some(&service.name));
        vms.extend(own.map(|vm| vm.name.clone()));
    }
    if vms.is_empty() {
        let names: Vec<&str> = services.iter().map(|service| service.name.as_str()).collect();
        return Err(CliError::Vm {
            message: format!("there are no VMs of {}", names.join(", ")),
            suggestion: "blixard compose up -d; blixard compose ps -a".into(),
            code: code::NOT_FOUND,
        });
    }
    Ok(vms)
}
