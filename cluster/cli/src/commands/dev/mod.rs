//! `dev`: a one-node cluster in the foreground.
//!
//! Starts netd (CAP_NET_ADMIN only), agent (root), the name server and the node (both without privileges),
//! each as its own user, and restarts each one that ends. At the end it stops the VMs, and then the processes
//! in reverse order.
//! Everything it creates is below two folders and one cgroup, except the bridge and the packet filter of the
//! VMs' network.

mod cgroup;
mod daemon;
mod folders;
mod shared;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_api::Client;
use blixard_api::client::{ClientError, Host};
use blixard_api::endpoint;
use blixard_api::vm::{Phase, StopVm};
use blixard_workflow::wait::VmRef;
use clap::Args;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::error::{CliError, code};
use crate::local::contexts::Contexts;
use crate::local::programs;
use crate::output::{Format, Output};
use crate::remote::kernels;
use daemon::{Daemon, Identity};
use folders::Folders;

/// Longest time for each process to start listening, and for the node to serve. A process that fails ends
/// earlier; the limit is for one that hangs, and leaves time for slow hosts.
const READY_TIME: Duration = Duration::from_secs(300);
/// Longest time for VMs to stop at the end.
const STOP_TIME: Duration = Duration::from_secs(30);
/// First and longest pause between two checks while waiting.
const LOOK_MS: (u64, u64) = (2, 100);

/// Options of `dev`.
#[derive(Debug, Args)]
pub struct DevOptions {
    /// Folder for persistent data
    #[arg(long, value_name = "DIR", default_value = "/var/lib/blixard")]
    pub state: PathBuf,
    /// Folder for sockets
    ///
    /// Its path can have at most 60 characters.
    #[arg(long, value_name = "DIR", default_value = "/run/blixard")]
    pub run: PathBuf,
    /// Dedicated disk for volumes (see `blixard-agent --help`) [default: volumes are files]
    #[arg(long, value_name = "DEVICE")]
    pub pool: Option<PathBuf>,
    /// Leave VMs running when this command ends
    ///
    /// The next `blixard dev` with the same folders finds them.
    #[arg(long)]
    pub keep: bool,
    /// Do not import a kernel if there is none named `default`
    #[arg(long)]
    pub no_kernel: bool,
    /// Folder with the other Blixard programs [default: searched beside this one, in libexec and in PATH]
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
    /// Name of the node [default: the host's name]
    #[arg(long)]
    pub name: Option<String>,
    /// Command to run once everything is ready; `blixard dev` ends with it, with the same exit code
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// `dev`.
pub async fn dev(output: Output, options: DevOptions) -> Result<u8, CliError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(CliError::Vm {
            message:
                "blixard dev needs root: it starts the agent, which runs VMs as other users and in jails"
                    .into(),
            suggestion: "sudo blixard dev (the CLI itself works without root afterwards)".into(),
            code: code::DENIED,
        });
    }
    // The allocator has turned huge pages off, and the agent and its VMMs would inherit that.
    nix::sys::prctl::set_thp_disable(false)
        .map_err(|e| CliError::local("cannot allow huge pages", e.into()))?;
    let mut signals = Signals::new()?;
    let folders = Folders::make(&options.state, &options.run)?;
    let mut daemons = Daemons { output, started: vec![] };
    let result = tokio::select! {
        result = daemons.start(&options, &folders) => result.map(Some),
        () = signals.next() => Ok(None),
    };
    let result = match result {
        Ok(Some(client)) => serve(output, &options, &client, &mut signals).await,
        Ok(None) => Ok(code::INTERRUPTED),
        Err(error) => Err(error),
    };
    daemons.stop().await;
    result
}

/// Runs from the moment the node is ready until the end. Returns the exit code.
async fn serve(
    output: Output,
    options: &DevOptions,
    client: &Client,
    signals: &mut Signals,
) -> Result<u8, CliError> {
    let host = client.host().to_string();
    let import = async {
        if options.no_kernel {
            return;
        }
        if let Err(error) = default_kernel(output, client).await {
            output
                .note(&format!("dev   | no default kernel: {}", error.to_text().replace('\n', "\ndev   | ")));
        }
    };
    tokio::select! {
        () = import => {}
        () = signals.next() => return Ok(0),
    }
    let result = if options.command.is_empty() {
        announce(output, &host)?;
        signals.next().await;
        Ok(0)
    } else {
        command(&options.command, &host, signals).await
    };
    if !options.keep {
        let stopped = tokio::time::timeout(STOP_TIME, stop_vms(output, client));
        if stopped.await.is_err() {
            output.note(&format!("dev   | VMs did not stop within {} s", STOP_TIME.as_secs()));
        }
    }
    result
}

fn announce(output: Output, host: &str) -> Result<(), CliError> {
    if output.format == Format::Json {
        return output.event(&serde_json::json!({ "ready": true, "host": host }));
    }
    let has_context = Contexts::read().is_ok_and(|contexts| contexts.current.is_some());
    let flag = if host == blixard_api::client::DEFAULT_HOST && !has_context {
        String::new()
    } else {
        format!("export BLIXARD_HOST={host}\n  ")
    };
    output.text(&format!(
        "blixard is ready. In another terminal:\n  {flag}blixard image import FILE.tar --name NAME\n  \
         blixard run -d --name first NAME\n  blixard exec -it first sh\n  blixard ps\nCtrl-C stops it.\n"
    ))
}

/// Runs the user's command and returns its exit code.
async fn command(words: &[String], host: &str, signals: &mut Signals) -> Result<u8, CliError> {
    let (Some(program), arguments) = (words.first(), words.get(1..).unwrap_or_default()) else {
        return Ok(0);
    };
    let own = std::env::current_exe().unwrap_or_default();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = own.parent().map(Path::to_owned).into_iter().chain(std::env::split_paths(&path));
    let mut child = tokio::process::Command::new(program)
        .args(arguments)
        .env("BLIXARD_HOST", host)
        .env("PATH", std::env::join_paths(folders).unwrap_or(path.clone()))
        .kill_on_drop(true)
        .spawn()
        .map_err(|e| CliError::local(format!("cannot run {program}"), e))?;
    let ended = |status: std::io::Result<std::process::ExitStatus>| {
        let status = status.map_err(|e| CliError::local(format!("cannot wait for {program}"), e))?;
        Ok(daemon::exit_code(status))
    };
    tokio::select! {
        status = child.wait() => return ended(status),
        () = signals.next() => {}
    }
    // Ctrl-C reached the command as well; SIGTERM did not.
    daemon::terminate(&child);
    match tokio::time::timeout(daemon::END_TIME, child.wait()).await {
        Ok(status) => ended(status),
        Err(_) => Ok(code::INTERRUPTED),
    }
}

/// Imports the packaged kernel, or else this host's, when there is no default one.
async fn default_kernel(output: Output, client: &Client) -> Result<(), CliError> {
    match client.call(endpoint::GetKernel.at([kernels::DEFAULT])).await {
        Ok(_) => return Ok(()),
        Err(error) if error.status() == Some(404) => {}
        Err(error) => return Err(error.into()),
    }
    let begin = Instant::now();
    let view = kernels::import(client, output, kernels::DEFAULT, kernels::Source::Host).await?;
    let time = crate::units::show_short(begin.elapsed());
    output.note(&format!("dev   | imported the kernel {} as {} in {time}", view.release, view.name));
    Ok(())
}

async fn stop_vms(output: Output, client: &Client) {
    let projects = match client.call(endpoint::ListQuotas.at([])).await {
        Ok(page) => page.items,
        Err(error) => return output.error(&error.into()),
    };
    let mut vms = vec![];
    for of in projects {
        match client.call(endpoint::ListVms.at([&of.project])).await {
            Ok(page) => vms.extend(page.items),
            Err(error) => output.error(&error.into()),
        }
    }
    let running =
        vms.iter().filter(|v| !matches!(v.phase, Phase::Stopped | Phase::Suspended | Phase::Failed));
    let stops = running.map(|view| async move {
        let (project, id) = (view.project.borrowed(), view.id.to_string());
        let vm = VmRef { client, project, name: &id };
        output.note(&format!("dev   | stopping VM {}", view.name));
        let asked = client
            .call(endpoint::StopVm.at((project, &id)).json(&StopVm::default()))
            .await
            .map_err(CliError::from);
        let time = STOP_TIME + Duration::from_millis(view.spec.stop_grace_ms.unwrap_or(0));
        let done = match asked {
            Ok(_) => vm.wait(&["stopped", "failed"], Some(time)).await.map(drop).map_err(CliError::from),
            Err(error) => Err(error),
        };
        if let Err(error) = done {
            output.error(&error);
        }
    });
    futures::future::join_all(stops).await;
}

/// The processes, in the order they were started.
struct Daemons {
    output: Output,
    started: Vec<Daemon>,
}

impl Daemons {
    /// Starts them all, and waits until the node serves and its agent responds.
    async fn start(&mut self, options: &DevOptions, folders: &Folders) -> Result<Client, CliError> {
        let bin = folders.programs();
        let program = |name: &str| shared::shared(programs::find(options.bin_dir.as_deref(), name)?, &bin);
        let (netd, agent, node) =
            (program("blixard-netd")?, program("blixard-agent")?, program("blixard-node")?);
        let (vmm, init) = (program("blixard-vmm")?, program("blixard-init")?);
        let names = program("blixard-names")?;
        let setpriv = programs::find(None, "setpriv")?;
        let cgroup = cgroup::prepare(self.output);

        let identity = Identity::NetAdmin(folders.netd_user);
        let arguments = ["--socket".into(), folders.netd_socket(), "--agent-uid".into(), "0".into()];
        self.run("netd", &setpriv, identity, &netd, arguments.to_vec(), &folders.netd_socket()).await?;

        let mut arguments: Vec<PathBuf> = vec![
            "--state".into(),
            folders.agent_state(),
            "--run".into(),
            folders.run.clone(),
            "--node-uid".into(),
            folders.node_user.uid.to_string().into(),
            "--netd".into(),
            folders.netd_socket(),
            "--vmm".into(),
            vmm,
            "--init".into(),
            init,
            "--fs".into(),
            program("blixard-fs")?,
            "--offer-group".into(),
            folders::caller_group().to_string().into(),
        ];
        if let Some(disk) = &options.pool {
            arguments.extend(["--pool".into(), disk.clone()]);
        }
        match cgroup {
            Some(path) => arguments.extend(["--cgroup".into(), path]),
            None => arguments.push("--no-cgroup".into()),
        }
        self.run("agent", &setpriv, Identity::Root, &agent, arguments, &folders.agent_socket()).await?;

        let arguments =
            ["--node".into(), folders.names(), "--state".into(), folders.names_state().join("names.json")];
        let identity = Identity::Nothing(folders.names_user);
        let daemon = Daemon::start(self.output, "names", &setpriv, identity, &names, arguments.to_vec());
        let listens = || blixard_doctor::has_name_server(Path::new("/"));
        let at = format!("port {}", blixard_api::NAMES_PORT);
        if let Err(error) = self.begun("names", daemon, &at, listens).await {
            // VMs use the name servers of the host then.
            self.output.error(&error);
        }

        let own = std::env::current_exe().map_err(|e| CliError::local("cannot find this program", e))?;
        let (own, socket) = (shared::shared(own, &bin)?, folders.gateway_socket());
        let identity = Identity::Nothing(folders.docker_user);
        self.run("docker", &setpriv, identity, &own, vec!["serve-vms".into(), socket.clone()], &socket)
            .await?;

        let name = options.name.clone().unwrap_or_else(node_name);
        let arguments: Vec<PathBuf> = vec![
            "--state".into(),
            folders.node_state(),
            "--agent".into(),
            folders.agent_socket(),
            "--socket".into(),
            folders.node_socket(),
            "--name".into(),
            name.into(),
        ];
        let identity = Identity::Nothing(folders.node_user);
        self.run("node", &setpriv, identity, &node, arguments, &folders.node_socket()).await?;

        let client = Client::new(Host::Unix(folders.public_socket()));
        serves(&client).await?;
        Ok(client)
    }

    async fn run(
        &mut self,
        name: &'static str,
        setpriv: &Path,
        identity: Identity,
        program: &Path,
        arguments: Vec<PathBuf>,
        socket: &Path,
    ) -> Result<(), CliError> {
        // A process that was killed may have left its socket behind. Remove it, because it would look as if
        // the new process were listening.
        match std::fs::remove_file(socket) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(CliError::local(format!("cannot remove {}", socket.display()), error));
            }
            _ => {}
        }
        let daemon = Daemon::start(self.output, name, setpriv, identity, program, arguments);
        self.begun(name, daemon, &socket.display().to_string(), || socket.exists()).await
    }

    /// Waits until a process listens at `at`.
    async fn begun(
        &mut self,
        name: &str,
        daemon: Daemon,
        at: &str,
        listens: impl Fn() -> bool,
    ) -> Result<(), CliError> {
        let mut failed = daemon.first_failure();
        self.started.push(daemon);
        let listening = async {
            let mut pause = LOOK_MS.0;
            while !listens() {
                tokio::time::sleep(Duration::from_millis(pause)).await;
                pause = (pause * 2).min(LOOK_MS.1);
            }
        };
        tokio::select! {
            () = listening => Ok(()),
            why = failed.next() => Err(CliError::Vm {
                message: format!("blixard-{name} ended before it was listening: {why}"),
                suggestion: "look at its last lines above; `sudo blixard doctor` checks this host".into(),
                code: code::ERROR,
            }),
            () = tokio::time::sleep(READY_TIME) => Err(CliError::Vm {
                message: format!("blixard-{name} did not listen at {at} within {} s", READY_TIME.as_secs()),
                suggestion: "look at its last lines above".into(),
                code: code::TIMEOUT,
            }),
        }
    }

    /// Stops all in reverse order.
    async fn stop(self) {
        for daemon in self.started.into_iter().rev() {
            daemon.stop().await;
        }
    }
}

/// Waits until the node serves and its agent responds.
async fn serves(client: &Client) -> Result<(), CliError> {
    let (begin, mut pause) = (Instant::now(), LOOK_MS.0);
    loop {
        let why = match client.call(endpoint::GetHealth.at([])).await {
            Ok(health) if health.ready && health.agent => return Ok(()),
            Ok(health) => health.problems.join("; "),
            Err(error) if error.retryable() || matches!(error, ClientError::Foreign { .. }) => {
                error.to_string()
            }
            Err(error) => return Err(error.into()),
        };
        if begin.elapsed() > READY_TIME {
            return Err(CliError::Vm {
                message: format!("the node does not serve after {} s: {why}", READY_TIME.as_secs()),
                suggestion: "look at its last lines above".into(),
                code: code::TIMEOUT,
            });
        }
        tokio::time::sleep(Duration::from_millis(pause)).await;
        pause = (pause * 2).min(LOOK_MS.1);
    }
}

/// The host's name without its domain, or `node-1` if a node cannot have that name.
fn node_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim().split('.').next().unwrap_or_default().to_ascii_lowercase();
    if blixard_api::check_name(&name, false).is_ok() { name } else { "node-1".into() }
}

/// Ctrl-C and SIGTERM.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    fn new() -> Result<Self, CliError> {
        let listen = |kind| signal(kind).map_err(|e| CliError::local("cannot listen for signals", e));
        Ok(Self { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
