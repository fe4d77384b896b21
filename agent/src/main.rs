//! `blixard-agent`: prepares the host, gives up the privileges that it does not need, and serves the node.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent::cgroup::{self, CgroupTree};
use blixard_agent::config::{Config, PROGRAM, Settings};
use blixard_agent::error::sentence;
use blixard_agent::guard::Guard;
use blixard_agent::host::Host;
use blixard_agent::plan_file::StoredPlan;
use blixard_agent::server::{Server, offers};
use blixard_agent::share::{archive, helper};
use blixard_agent::terms::Terms;
use blixard_agent::{
    content_check, damage, doctor, durable, file_lock, lease, lease_file, observe, plan_file, privileges,
    reconcile, system, upgrade, vmm_link,
};
use blixard_agent_api::request::FindingState;
use blixard_agent_api::{AgentClient, AgentError, Finding, Generation, offer, reserve};
use blixard_daemon::{Problems, log, runs};
use blixard_ipc::{Listener, passed_listener};
use clap::{Parser, Subcommand};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};

/// Name of the agent's socket in the run folder.
const SOCKET: &str = "agent.sock";
/// How long a shutdown waits for an agent that cannot be reached, and the pause between two attempts.
const AGENT_TIME: Duration = Duration::from_secs(5);
const AGENT_PAUSE: Duration = Duration::from_millis(200);

/// The privileged agent of a Blixard host: runs the VMs in the plan that its node sends.
///
/// Needs root, cgroup v2 and /dev/kvm. Listens on the socket that systemd passes, or on RUN/agent.sock.
#[derive(Debug, Parser)]
#[command(version)]
struct Options {
    /// TOML file with the same settings; variables such as BLIXARD_AGENT_LOG_LEVEL and options override it
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Check the settings, list all problems, and exit
    #[arg(long)]
    check_config: bool,
    #[command(flatten)]
    settings: Settings,
    #[command(subcommand)]
    command: Option<Task>,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Check whether this host can run VMs, and say how to fix what is missing
    Doctor {
        /// Print the findings as one JSON array
        #[arg(long)]
        json: bool,
    },
    /// Freeze VMs that may run elsewhere when the lease of this host ends, even if the agent is dead; needs
    /// --cgroup
    Guard,
    /// For the shutdown of the host: stop all VMs in good order, and wait until they have ended. They run
    /// again after the boot, or when the agent is restarted
    Shutdown {
        /// Seconds until VMs that still run are killed
        #[arg(
            long,
            value_name = "SECONDS",
            default_value_t = 90,
            value_parser = clap::value_parser!(u64).range(..=3600)
        )]
        within: u64,
    },
    /// Release this host from its old cluster. The agent then accepts the next plan from any cluster and ends
    /// VMs that are not in it; their disks are kept until you remove them. Stop the agent first
    Release,
}

fn main() -> ExitCode {
    match std::env::args_os().next() {
        Some(name) if name == helper::NAME => return helper::run(),
        Some(name) if name == archive::helper::NAME => return archive::helper::run(),
        _ => {}
    }
    let check = |rest: Options| Config::new(rest.settings, rest.config.as_deref()).err();
    let Options { config: file, check_config, settings, command } =
        PROGRAM.options::<Options, Settings>(check);
    if !check_config && matches!(command, None | Some(Task::Guard)) {
        runs::count();
    }
    let read = move || Config::new(settings.clone(), file.as_deref());
    let config = match read() {
        Ok(config) if check_config => return config.loaded.confirm(),
        Ok(config) => config,
        Err(problems) => {
            problems.print(&PROGRAM);
            return ExitCode::from(2);
        }
    };
    config.loaded.start_log();
    let result = match command {
        Some(Task::Doctor { json }) => return examine(&config, json),
        Some(Task::Guard) => guard(&config, read),
        Some(Task::Shutdown { within }) => shut_down(&config, Duration::from_secs(within)),
        Some(Task::Release) => release(&config),
        None => run(config, read),
    };
    log::conclude(result)
}

fn examine(config: &Config, json: bool) -> ExitCode {
    let findings = doctor::examine(config);
    let text = if json { serde_json::to_string(&findings).unwrap_or_default() } else { table(&findings) };
    let worst = findings.iter().map(|finding| finding.state).max();
    match writeln!(io::stdout().lock(), "{text}") {
        Ok(()) if worst < Some(FindingState::Bad) => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

fn table(findings: &[Finding]) -> String {
    let line = |finding: &Finding| {
        let state = match finding.state {
            FindingState::Ok => "ok",
            FindingState::Warning => "warning",
            FindingState::Bad => "bad",
        };
        let fix = finding.fix.as_ref().map(|fix| format!("\n{:26}fix: {fix}", "")).unwrap_or_default();
        format!("{:<8}{:<18}{}{fix}", state, finding.check, finding.found)
    };
    findings.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn run(config: Config, read: impl Fn() -> Result<Config, Problems> + Send + 'static) -> Result<(), String> {
    if !nix::unistd::geteuid().is_root() {
        return Err("the agent must run as root: it starts VMMs in namespaces and as other users".into());
    }
    let listener = passed_listener().map_err(|e| sentence(&e))?;
    create_folders(&config).map_err(|e| format!("cannot create the agent's folders: {e}"))?;
    // Held until the process ends, even if it is killed.
    let _only_one = lock(&config.state)?;
    raise_descriptor_limit();
    let cgroups = open_cgroups(&config);
    // Lock the cgroup too. An agent with other folders would take the VMs in this cgroup for strays.
    let _alone_there = match &cgroups {
        Ok(Some(tree)) => Some(lock_cgroup(tree.root())?),
        _ => None,
    };
    // Only after both locks: this replaces the socket at our path, which another agent may be using.
    let listener = match listener {
        Some(listener) => listener,
        None => own_listener(&config.run.join(SOCKET), 0o600, Some(config.node_uid), None)?,
    };
    let for_users = own_listener(&config.run.join(offer::SOCKET), 0o660, None, Some(config.offer_gid))?;
    privileges::reduce().map_err(|e| format!("cannot give up capabilities: {e}"))?;
    // SIGHUP must be blocked before any thread starts. So an early reload waits until the host is open.
    let opened = Arc::new(OnceLock::<Arc<Host>>::new());
    let reloading = Arc::clone(&opened);
    config.loaded.follow_hangups_with(
        move || read().map(|new| (new.loaded.clone(), new)),
        move |new: Config| reloading.wait().reload(&new),
    );

    // Publish the terms before the rest is opened, which may fail: the guard needs them, and no earlier agent
    // may have published them.
    upgrade::convert_plan(&config.state)?;
    let stored = plan_file::load(&config.state)?;
    if let Some(StoredPlan { plan, .. }) = &stored {
        Terms::of(plan).publish(&config.run).map_err(|e| format!("cannot write the guard's terms: {e}"))?;
    }
    let (host, recorded) = Host::open(config, cgroups)?;
    let host = Arc::clone(opened.get_or_init(|| Arc::new(host)));
    report_problems(&host);
    let mut planned = Generation::default();
    if let Some(StoredPlan { plan, names }) = stored {
        tracing::info!(generation = plan.generation.0, vms = plan.vms.len(), "stored plan");
        planned = plan.generation;
        let mut core = host.core();
        core.set_plan(plan);
        (core.names, core.has_unconfirmed_plan) = (names, true);
    }
    let lease = lease_file::stored(&host.config.run, &host.config.state, &host.boot_id);
    host.freezer.set_lease(lease.map(|lease| lease_file::extended(lease, &host.config.node_lease, planned)));
    let following = Arc::clone(&host);
    let spawned =
        thread::Builder::new().name("node-lease".into()).spawn(move || lease::follow_node(&following));
    spawned.map_err(|e| format!("cannot start a thread: {e}"))?;
    let freezer = Arc::clone(&host.freezer);
    spawn("freezer", move || freezer.run().map_err(|e| format!("cannot wait for the end of a lease: {e}")))?;
    observe::observe_host(&host, recorded)?;
    let watching = Arc::clone(&host);
    spawn("watch", move || {
        vmm_link::run(&watching).map_err(|e| format!("cannot wait for events of VMMs: {e}"))
    })?;
    let leasing = Arc::clone(&host);
    spawn("lease", move || lease::run(&leasing))?;
    let keeping = Arc::clone(&host);
    spawn("reserve", move || keep_reserve(&keeping))?;
    // Before any guest starts or continues. And before the first report, because a baseline that comes and
    // goes would change the plans of all hosts.
    if let Err(reason) = learn_processor(&host) {
        tracing::warn!("the processor features of this host are unknown: {reason}");
    }
    let checking = Arc::clone(&host);
    spawn("content", move || content_check::run(&checking))?;
    let warming = Arc::clone(&host);
    spawn("templates", move || blixard_agent::template::run(&warming))?;
    let preparing = Arc::clone(&host);
    spawn("spares", move || blixard_agent::spare_thread::run(&preparing))?;
    let polling = Arc::clone(&host);
    spawn("polling", move || polling.poll_for_report())?;
    let working = Arc::clone(&host);
    spawn("reconcile", move || reconcile::run(&working).map_err(|e| format!("cannot start workers: {e}")))?;
    let repairing = Arc::clone(&host);
    spawn("damage", move || damage::run(&repairing))?;
    let watching_idle = Arc::clone(&host);
    spawn("sleep", move || blixard_agent::sleep::run(&watching_idle))?;
    let offered_to = Arc::clone(&host);
    spawn("offers", move || offers::serve(&offered_to, &for_users).map_err(|e| sentence(&e)))?;
    notify_ready();
    tracing::info!(node_uid = host.config.node_uid, "serving");
    Server::new(host).serve(&listener).map_err(|e| sentence(&e))
}

fn learn_processor(host: &Host) -> Result<(), String> {
    let baseline = blixard_agent::cpu::baseline(&host.config.vmm)?;
    host.cpu.get_or_init(|| baseline);
    let all = blixard_agent::cpu::all(&host.config.vmm)?;
    host.all_cpu.get_or_init(|| all);
    Ok(())
}

/// Starts a thread that the agent cannot do without. If it fails, the agent ends with the reason, and systemd
/// starts it again.
fn spawn(name: &str, task: impl FnOnce() -> Result<!, String> + Send + 'static) -> Result<(), String> {
    let run = move || {
        let Err(reason) = task();
        log::fatal(&reason);
        std::process::exit(1);
    };
    let spawned = thread::Builder::new().name(name.into()).spawn(run);
    spawned.map(drop).map_err(|e| format!("cannot start a thread: {e}"))
}

fn notify_ready() {
    // Without systemd there is nothing to notify.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::debug!(%error, "cannot notify systemd that the process is ready");
    }
}

fn guard(
    config: &Config,
    read: impl Fn() -> Result<Config, Problems> + Send + 'static,
) -> Result<(), String> {
    // The agent uses its own cgroup by default. The guard runs in another one, so it needs the option.
    let Some(root) = &config.cgroup else {
        return Err("the guard needs --cgroup, with the same value as for the agent".into());
    };
    std::fs::create_dir_all(&config.run)
        .map_err(|e| format!("cannot create {}: {e}", config.run.display()))?;
    let guard =
        Guard::new(config, CgroupTree::of_others(root), system::boot_id()?).map_err(|e| sentence(&e))?;
    // The log's thread must inherit the blocked signal.
    if let Err(error) = SigSet::from(Signal::SIGHUP).thread_block() {
        tracing::warn!("cannot block SIGHUP, so it would end the guard: {error}");
    }
    log::detach();
    let ended = guard.run(|| {
        // The guard has locked its memory by now, so the stack of this thread is not locked.
        config.loaded.follow_hangups(move || read().map(|new| new.loaded));
        notify_ready();
        tracing::info!(cgroup = %root.display(), "watching the lease");
    });
    match ended {
        Err(error) => Err(sentence(&error)),
        Ok(never) => match never {},
    }
}

fn shut_down(config: &Config, within: Duration) -> Result<(), String> {
    let agent = AgentClient::new(config.run.join(SOCKET));
    let until = Instant::now() + AGENT_TIME;
    loop {
        match agent.stop_all(within) {
            // It may just be restarting, because it is upgraded before the reboot.
            Err(AgentError::Unreachable(_)) if Instant::now() < until => thread::sleep(AGENT_PAUSE),
            result => {
                return result.map_err(|e| format!("VMs are not stopped in good order: {}", sentence(&e)));
            }
        }
    }
}

fn release(config: &Config) -> Result<(), String> {
    let state = config.state.display();
    if !config.state.is_dir() {
        return Err(format!("there is no state folder {state}: pass the agent's with --state"));
    }
    let _only_one = lock(&config.state)?;
    upgrade::convert_plan(&config.state)?;
    let there_is_a_plan = plan_file::release(&config.state)?;
    let message = if there_is_a_plan {
        "released: start the agent again"
    } else {
        "nothing to release, no cluster has used this agent"
    };
    writeln!(io::stdout().lock(), "{state}: {message}")
        .map_err(|e| format!("cannot write to standard output: {e}"))
}

fn report_problems(host: &Host) {
    let cgroups = match &host.cgroups {
        Err(reason) => Some(format!("VMs cannot start: {reason}")),
        Ok(None) => Some("VMs run without limits (--no-cgroup)".into()),
        Ok(Some(_)) => host.config.no_limits.then(|| "VMs run without limits (--no-limits)".into()),
    };
    host.problem("cgroups", cgroups);
    let program = host.program.as_ref().err().map(|reason| format!("VMs cannot start: {reason}"));
    host.problem("program", program);
    host.note_full_disk();
    host.problem("init", host.init.as_ref().err().map(|reason| format!("VMs cannot boot: {reason}")));
}

/// Keeps disk space reserved for the agent's records, until the agent ends.
fn keep_reserve(host: &Host) -> ! {
    loop {
        if let Err(error) = reserve::keep(&host.config.state) {
            tracing::warn!(%error, "cannot keep a reserve of disk space");
        }
        host.problem("reserve", reserve::problem(&host.config.state));
        thread::sleep(reserve::PAUSE);
    }
}

fn create_folders(config: &Config) -> io::Result<()> {
    durable::folder(&config.state)?;
    durable::folder(&config.state.join("vm"))?;
    // Other users can enter this folder. The mode of each socket decides who may use it.
    std::fs::create_dir_all(&config.run)?;
    durable::folder(&config.run.join("vm"))?;
    durable::folder(&config.run.join("jail"))
}

fn lock(state: &Path) -> Result<File, String> {
    let path = state.join("lock");
    let file = File::create(&path).map_err(|e| format!("cannot open {}: {e}", path.display()))?;
    lock_exclusively(file, &path, || format!("another agent is using {}", state.display()))
}

fn lock_cgroup(root: &Path) -> Result<File, String> {
    let folder = File::open(root).map_err(|e| format!("cannot open {}: {e}", root.display()))?;
    lock_exclusively(folder, root, || {
        format!(
            "another agent has its VMs in {}: stop it first (if it is installed: `systemctl stop blixard-agent`)",
            root.display()
        )
    })
}

/// Locks a file or folder. `in_use` is the error if another process holds the lock.
fn lock_exclusively(file: File, path: &Path, in_use: impl Fn() -> String) -> Result<File, String> {
    // A child of an agent that was just killed holds its locks until it executes its program.
    match file_lock::within(Duration::from_secs(2), || file.try_lock()) {
        Ok(true) => Ok(file),
        Ok(false) => Err(in_use()),
        Err(error) => Err(format!("cannot lock {}: {error}", path.display())),
    }
}

fn own_listener(path: &Path, mode: u32, user: Option<u32>, group: Option<u32>) -> Result<Listener, String> {
    // We hold the lock, so an existing socket belongs to a dead agent.
    durable::remove_file(path).map_err(|e| format!("cannot remove {}: {e}", path.display()))?;
    let listener = Listener::bind(path, mode).map_err(|e| sentence(&e))?;
    std::os::unix::fs::chown(path, user, group)
        .map_err(|e| format!("cannot change the owner of {}: {e}", path.display()))?;
    Ok(listener)
}

/// Raises the limit of open descriptors: each VM needs up to three in the agent.
fn raise_descriptor_limit() {
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && let Err(errno) = setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
    {
        tracing::warn!(%errno, "cannot raise the limit of open descriptors");
    }
}

fn open_cgroups(config: &Config) -> Result<Option<CgroupTree>, String> {
    if config.no_cgroup {
        return Ok(None);
    }
    let root = config.cgroup.clone().map_or_else(cgroup::own, Ok).map_err(|e| sentence(&e))?;
    let open = if config.no_limits { CgroupTree::open_without_limits } else { CgroupTree::open };
    let tree = open(&root).map_err(|e| sentence(&e))?;
    Ok(Some(tree.with_swap(config.swap)))
}

#[cfg(test)]
mod tests {
    use nix::fcntl::{OFlag, open};
    use nix::sys::stat::Mode;

    use super::*;

    #[test]
    fn the_reference_lists_the_settings() {
        let options = <Options as clap::CommandFactory>::command();
        assert_eq!(blixard_daemon::reference::compare::<Settings>(&PROGRAM, &options).unwrap(), None);
    }

    #[test]
    fn only_a_lock_that_another_process_holds_means_another_agent() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lock");
        File::create(&path).unwrap();
        let lock = |flags| {
            let file = open(&path, flags, Mode::empty()).unwrap().into();
            lock_exclusively(file, &path, || "in use".into())
        };
        let _held = lock(OFlag::O_RDONLY).unwrap();
        assert_eq!(lock(OFlag::O_RDONLY).unwrap_err(), "in use");
        // The kernel refuses to lock such a descriptor.
        let refused = lock(OFlag::O_PATH).unwrap_err();
        assert!(refused.starts_with("cannot lock"), "{refused}");
    }
}
