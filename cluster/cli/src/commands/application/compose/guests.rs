//! `compose logs`, `exec`, `cp`, `port` and `top`: they find the VMs of a service for the plain commands.

use std::ffi::OsString;
use std::io::IsTerminal;

use blixard_api::application::APP_LABEL;
use blixard_api::attachments::Protocol;
use blixard_api::client::LogsQuery;
use blixard_api::vm::{Phase, VmView};
use clap::{ArgAction, Args};

use super::follow_logs;
use super::project::{Files, Project, ServiceArgs, service_of};
use crate::commands::cp::{self, CopyOptions, Side};
use crate::commands::exec::{self, ExecOptions};
use crate::commands::logs::{self, LogsOptions};
use crate::commands::port::places_of;
use crate::error::{CliError, code};
use crate::exit::ended;
use crate::options::moments;
use crate::options::vm::VmArg;
use crate::output::results::lines;
use crate::remote::context::Context;
use crate::remote::guest::PROCESSES;
use crate::units;

/// Starts its arguments in the background. Init ends a command whose connection closes, but not its children.
const DETACH: &str = r#"command -v "$1" >/dev/null || { echo "$1: not found" >&2; exit 127; }
"$@" </dev/null >/dev/null 2>&1 &"#;

/// One of the VMs of a service.
#[derive(Debug, Args)]
struct Replica {
    /// Number of the VM, if the service has several
    #[arg(long, value_name = "N")]
    index: Option<u32>,
}

/// Options of `compose logs`.
#[derive(Debug, Args)]
pub struct ServiceLogsOptions {
    /// Keep printing new output, also of restarted and new VMs, until all have ended
    #[arg(short, long)]
    follow: bool,
    /// Print only this many lines from the end of each log
    #[arg(short = 'n', long, value_name = "LINES", default_value = "all", value_parser = parse_tail)]
    tail: Tail,
    /// Print only lines from this moment on: 10m (ago), 2026-01-31T14:00:00Z or Unix time
    ///
    /// A date and time without `Z` is in the time zone of this computer.
    #[arg(long, value_name = "TIME", value_parser = moments::parse_moment)]
    since: Option<u64>,
    /// Print only lines before this moment
    #[arg(long, value_name = "TIME", value_parser = moments::parse_moment)]
    until: Option<u64>,
    /// Print the time of each line
    ///
    /// Times are in UTC.
    #[arg(short, long)]
    timestamps: bool,
    /// Do not print the names of VMs in front of lines
    #[arg(long)]
    no_log_prefix: bool,
    /// Has no effect: names have no colours
    #[arg(long = "no-color", hide = true)]
    _no_color: bool,
    /// Number of the VM, if a service has several
    #[arg(long, value_name = "N", requires = "services")]
    index: Option<u32>,
    #[command(flatten)]
    pub named: ServiceArgs,
}

/// A number of lines, or `None` for all. Clap would take a plain `Option` for an absent value.
type Tail = Option<u64>;

fn parse_tail(text: &str) -> Result<Tail, &'static str> {
    (text != "all").then(|| text.parse()).transpose().map_err(|_| "expected a number, or all")
}

/// The options that `compose exec` and `compose run` share.
#[derive(Debug, Args)]
pub struct CommandOptions {
    /// Run the command in the background
    #[arg(short, long)]
    pub detach: bool,
    /// Allocate no terminal
    #[arg(short = 'T', long, alias = "no-TTY")]
    no_tty: bool,
    /// Allocate a terminal even if the command line has none
    #[arg(short, long, hide = true)]
    tty: bool,
    /// Connect standard input
    #[arg(short, long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "true", default_missing_value = "true")]
    pub interactive: bool,
    /// Environment variable; a bare NAME takes its value from the environment of this command
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = units::parse_optional_env)]
    pub env: Vec<units::Variable>,
    /// User and optionally group
    #[arg(short, long)]
    pub user: Option<String>,
    /// Working directory
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
}

impl CommandOptions {
    /// Whether the command gets a terminal.
    pub fn has_terminal(&self) -> bool {
        let is_typed = self.interactive && std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        !self.no_tty && (self.tty || is_typed)
    }
}

/// Options of `compose exec`.
#[derive(Debug, Args)]
pub struct ServiceExecOptions {
    #[command(flatten)]
    how: CommandOptions,
    #[command(flatten)]
    replica: Replica,
    /// Name of the service
    pub service: String,
    /// Command and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Options of `compose cp`.
#[derive(Debug, Args)]
#[command(mut_arg("source", |it| it.help("SERVICE:/PATH, a path of this computer, or - for a tar")))]
#[command(mut_arg("destination", |it| it.help("Where it goes, in one of the same forms")))]
pub struct ServiceCopyOptions {
    #[command(flatten)]
    replica: Replica,
    #[command(flatten)]
    copy: CopyOptions,
}

/// Options of `compose port`.
#[derive(Debug, Args)]
pub struct ServicePortOptions {
    #[command(flatten)]
    replica: Replica,
    /// Protocol of the port
    #[arg(long, default_value = "tcp", value_parser = ["tcp", "udp"])]
    protocol: String,
    /// Name of the service
    pub service: String,
    /// Port of the VM
    port: u16,
}

/// `compose logs`.
pub async fn logs(
    context: &Context,
    project: &Project,
    options: &ServiceLogsOptions,
) -> Result<u8, CliError> {
    let ServiceLogsOptions {
        follow, tail, since, until, timestamps, no_log_prefix: no_prefix, index, ..
    } = *options;
    let named = &options.named.services;
    let vms = match index {
        None if named.is_empty() => vec![],
        None => project.vms_of(named),
        Some(_) => named.iter().map(|service| project.replica(service, index)).collect::<Result<_, _>>()?,
    };
    if vms.is_empty() && !named.is_empty() {
        context.note("These services have no VMs.");
        return Ok(0);
    }
    let vms: Vec<String> = vms.iter().map(|vm| vm.name.clone()).collect();
    if follow {
        let is_chosen = |vm: &VmView| match index {
            None => named.is_empty() || named.iter().any(|name| name == service_of(vm)),
            Some(_) => vms.contains(&vm.name),
        };
        let query = LogsQuery { follow, tail, stream: None, since_ms: since, until_ms: until, timestamps };
        let has_names = vms.len() != 1 && !no_prefix;
        return Box::pin(follow_logs::follow(context, &project.wanted.name, is_chosen, query, has_names))
            .await;
    }
    let label = vec![(APP_LABEL.to_owned(), project.wanted.name.clone())];
    let options = LogsOptions {
        follow,
        tail,
        since,
        until,
        timestamps,
        label,
        no_prefix,
        raw: false,
        stream: None,
        vms,
    };
    logs::logs(context, &options).await
}

fn plain_exec(vm: &VmView, command: Vec<String>) -> ExecOptions {
    ExecOptions {
        detach: false,
        tag: None,
        interactive: false,
        tty: false,
        env: vec![],
        env_file: vec![],
        workdir: String::new(),
        user: String::new(),
        vm: VmArg { vm: vm.name.clone() },
        command,
    }
}

fn in_shell(script: &str, arguments: Vec<String>) -> Vec<String> {
    ["sh", "-c", script, "sh"].map(str::to_owned).into_iter().chain(arguments).collect()
}

/// `compose exec`.
pub async fn exec(context: &Context, project: &Project, options: ServiceExecOptions) -> Result<u8, CliError> {
    let ServiceExecOptions { how, replica, service, command } = options;
    let vm = project.replica(&service, replica.index)?;
    if ended(vm) {
        return Err(CliError::Vm {
            message: format!("{} does not run", vm.name),
            suggestion: format!(
                "blixard compose up -d {service}; or blixard compose run --rm {service} COMMAND"
            ),
            code: code::CONFLICT,
        });
    }
    let command = if how.detach { in_shell(DETACH, command) } else { command };
    let options = ExecOptions {
        interactive: how.interactive && !how.detach,
        tty: how.has_terminal() && !how.detach,
        env: how.env,
        workdir: how.workdir.unwrap_or_default(),
        user: how.user.unwrap_or_default(),
        ..plain_exec(vm, command)
    };
    exec::exec(context, options).await
}

/// `compose top`.
pub async fn top(context: &Context, project: &Project, services: &[String]) -> Result<u8, CliError> {
    let mut code = 0;
    for vm in project.with_one_offs(services).into_iter().filter(|vm| vm.phase == Phase::Running) {
        context.output.line(&vm.name)?;
        code = exec::exec(context, plain_exec(vm, in_shell(PROCESSES, vec![]))).await?.max(code);
        context.output.line("")?;
    }
    Ok(code)
}

/// `compose cp`. Without an index, it copies from one VM of the service, or into all.
pub async fn copy(context: &Context, files: &Files, options: &ServiceCopyOptions) -> Result<u8, CliError> {
    let (copy, index) = (&options.copy, options.replica.index);
    let wrong = |message: &str| CliError::Usage {
        message: message.into(),
        suggestion: "blixard compose cp [--index N] FILE SERVICE:/PATH, or SERVICE:/PATH FILE".into(),
    };
    let (service, path, is_upload) = match (Side::parse(&copy.source)?, Side::parse(&copy.destination)?) {
        (Side::Vm(service, path), Side::Here(_) | Side::Stream) => (service, path, false),
        (Side::Here(_) | Side::Stream, Side::Vm(service, path)) => (service, path, true),
        _ => return Err(wrong("exactly one side must be in a service")),
    };
    let named = std::slice::from_ref(&service);
    let project = files.existing(context, named).await?;
    let one = project.replica(&service, index)?;
    let vms = if is_upload && index.is_none() { project.vms_of(named) } else { vec![one] };
    if vms.len() > 1 && copy.source == "-" {
        return Err(wrong("standard input can be copied into only one VM, and the service has several"));
    }
    for vm in vms {
        let mut inside = OsString::from(format!("{}:", vm.name));
        inside.push(&path);
        let (source, destination) =
            if is_upload { (copy.source.clone(), inside) } else { (inside, copy.destination.clone()) };
        let code = Box::pin(cp::cp(context, &CopyOptions { source, destination, ..*copy })).await?;
        if code != 0 {
            return Ok(code);
        }
    }
    Ok(0)
}

/// `compose port`. As in Docker, it prints one address.
pub fn port(context: &Context, project: &Project, options: &ServicePortOptions) -> Result<u8, CliError> {
    let vm = project.replica(&options.service, options.replica.index)?;
    let protocol = if options.protocol == "udp" { Protocol::Udp } else { Protocol::Tcp };
    let place = places_of(&vm.attachments.ports, options.port, protocol).into_iter().next();
    let place = place.ok_or_else(|| CliError::Vm {
        message: format!("the port {}/{protocol} of {} is not published", options.port, options.service),
        suggestion: format!("blixard port {}", vm.name),
        code: code::ERROR,
    })?;
    lines(context.output, &[place])?;
    Ok(0)
}
