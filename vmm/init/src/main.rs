//! `blixard-init`: PID 1 of a guest. This file runs all steps from boot to power-off in order; each step has
//! a file of its own.
//!
//! * [`template`]: waits in a template until it becomes a VM; [`cmdline`]: words of the command line for init
//! * [`read_ahead`]: what a template reads for its VMs
//! * [`modules`], [`root`], [`volumes`], [`devices`]: kernel modules, disks, mounts
//! * [`mounts`], [`grow`]: further disks; file systems that grow with their disks
//! * [`stack`]: volumes, copies, tmpfs and secrets at their paths
//! * [`share_link`]: locks and changes of shared files
//! * [`shortage`]: reports of full disks and of a lack of memory
//! * [`modprobe`]: modules that programs need later
//! * [`settings`]: kernel settings; [`conventions`]: files that containers have
//! * [`process`], [`confine`]: sysctls, limits and capabilities of the workload
//! * [`names`], [`network`] over [`netlink`]: host name, addresses, routes
//! * [`name_relay`]: the address of Docker's name server
//! * [`cloud_init`]: data for cloud-init
//! * [`link`] over [`vsock`]: messages between guest and host; [`identity`]: the new identity of a restored
//!   or forked guest; [`clock`]: the host's time
//! * [`command`] with [`users`], [`children`], [`namespace`]: programs; [`workload`], [`exec`], [`health`]:
//!   the workload, further commands, and health checks; [`streams`]: the workload's streams
//! * [`log_paths`]: the paths at which other programs write to the workload's output
//! * [`probe`]: health checks over HTTP and TCP
//! * [`files`]: files of the user's computer that the workload waits for; [`secrets`]: its secrets;
//!   [`console_mask`]: keeps them out of the log of the console
//! * [`root_files`]: the files for an image of this VM
//! * [`saved`]: the files of a snapshot or backup
//! * [`access`]: the program with which clients use single files and ports
//! * [`power`] for the shutdown
//! * [`trial`]: the program in the guests of `blixard doctor --try`

mod access;
mod children;
mod clock;
mod cloud_init;
mod cmdline;
mod command;
mod confine;
mod console;
mod console_mask;
mod conventions;
mod copied;
mod devices;
mod docker_socket;
mod exec;
mod files;
mod grow;
mod health;
mod identity;
mod link;
mod log_paths;
mod modprobe;
mod modules;
mod mounts;
mod name_relay;
mod names;
mod namespace;
mod netlink;
mod network;
mod open_folder;
mod power;
mod probe;
mod process;
mod read_ahead;
mod regular;
mod root;
mod root_files;
mod saved;
mod secrets;
mod settings;
mod share_link;
mod shortage;
mod stack;
mod streams;
mod sys;
mod template;
mod trial;
mod users;
mod volumes;
mod vsock;
mod workload;

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use blixard_copy::delivery::Delivery;
use blixard_vmm_api::config::ConfigError;
use blixard_vmm_api::guest::{
    CONFIG_PATH, Command, GuestConfig, LINK_PORT, LinkRecord, MASK_PORT, OUTPUT_PORT, RESCUE_WORD,
    WorkloadExit,
};
use blixard_vmm_api::streams::StreamMode;
use blixard_vmm_api::template::TEMPLATE_WORD;
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{SigSet, Signal};

use children::Children;
use clock::Clock;
use command::NotStarted;
use devices::{Announcements, Disks};
use exec::Executor;
use health::Checks;
use identity::CurrentIdentity;
use link::Link;
use log_paths::LogPaths;
use network::Nics;
use stack::Stack;
use streams::{SecretIndex, Streams};
use workload::{End, Event, Workload};

/// Largest configuration in bytes: the workload's arguments and environment, and room for the rest.
const CONFIG_MAX: u64 = 1 << 20;
/// Maximum number of open files of init, which needs several per exec stream.
const OPEN_FILES: u64 = 1 << 20;
/// The module that is needed to reach the host.
const VSOCK_MODULE: &str = "vmw_vsock_virtio_transport.ko";

/// Why init cannot continue.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
    #[error("cannot read {CONFIG_PATH}")]
    NoConfig(#[source] io::Error),
    #[error("{CONFIG_PATH}")]
    BadConfig(#[source] serde_json::Error),
    #[error("{CONFIG_PATH}")]
    Config(#[from] ConfigError),
    #[error("module order")]
    Modules(#[from] modules::OrderError),
    #[error("cannot listen for the kernel's device announcements")]
    Announcements(#[source] nix::Error),
    #[error("template")]
    Template(#[from] template::TemplateError),
    #[error("root file system")]
    Root(#[from] root::RootError),
    #[error(transparent)]
    Files(#[from] files::FilesError),
    #[error(transparent)]
    Secrets(#[from] secrets::SecretsError),
    #[error(transparent)]
    Mounts(#[from] mounts::MountError),
    #[error("network")]
    Network(#[from] network::NetworkError),
    #[error(transparent)]
    Process(#[from] process::ProcessError),
    #[error("workload")]
    Workload(#[from] NotStarted),
}

/// The parts that have to be ended in order. Each is set as soon as it has been started.
#[derive(Default)]
struct Guest {
    children: Option<Arc<Children>>,
    link: Option<Arc<Link>>,
    identity: Arc<CurrentIdentity>,
    /// Streams of a workload that does not use the serial console.
    streams: Arc<OnceLock<Arc<Streams>>>,
    executor: Option<Arc<Executor>>,
    checks: Option<Arc<Checks>>,
    volume: Option<root::MountedDisk>,
    /// Further disks that are written to, in the order in which they were mounted.
    mounted: Vec<root::MountedDisk>,
    /// It resets instead of powering off.
    restarts: bool,
}

fn main() -> ExitCode {
    if std::process::id() != 1 {
        if let Some(name) = modprobe::asked_for(std::env::args_os()) {
            let loaded = modprobe::folder().and_then(|folder| modprobe::load(&folder, &name));
            return if loaded.is_ok_and(|any| any) { ExitCode::SUCCESS } else { ExitCode::FAILURE };
        }
        if std::env::args_os().next().is_some_and(|name| name == blixard_copy::program::NAME) {
            return copy_files();
        }
        if std::env::args_os().next().is_some_and(|name| name == trial::PROGRAM) {
            return trial::main();
        }
        if std::env::args_os().next().is_some_and(|name| Path::new(&name).ends_with(share_link::PROGRAM)) {
            return share_link::main();
        }
        if workload::is_placeholder(std::env::args()) {
            loop {
                std::thread::park();
            }
        }
        console::line("this program only runs as PID 1 of a guest");
        return ExitCode::from(2);
    }
    power::off_on_panic();
    let signals = power::Forwarded::hold();
    let mut guest = Guest::default();
    if let Err(problem) = run(&mut guest, signals) {
        power::report_problem(&guest, &console::chain(&problem));
        if let (Problem::Workload(refusal), Some(link)) = (&problem, &guest.link) {
            link.report(LinkRecord::WorkloadExited(refusal.exit()));
        }
        if let Some(executor) = &guest.executor {
            executor.end_start(false);
        }
    }
    power::off(&guest)
}

/// Reads or writes files for the host, which has started this program in the guest for that.
fn copy_files() -> ExitCode {
    let args: Vec<String> = std::env::args_os().map_while(|word| word.into_string().ok()).collect();
    let step = blixard_copy::saved::Step::from_args(&args);
    if let Err(error) = step.clone().map_or_else(saved::enter, saved::run) {
        let _unread = writeln!(io::stderr(), "cannot read the saved disk: {error}");
        return ExitCode::FAILURE;
    } else if step.is_some() {
        return ExitCode::SUCCESS;
    }
    if let Some(operation) = blixard_copy::operation::Operation::from_args(&args) {
        return access::main(operation);
    }
    // If the connection breaks, this program gets SIGHUP and the end of its input. It then deletes the file
    // that is not complete.
    let mut hang_up = SigSet::empty();
    hang_up.add(Signal::SIGHUP);
    let _not_blocked = hang_up.thread_block();
    // Clear the umask, so that files keep their modes.
    nix::sys::stat::umask(nix::sys::stat::Mode::empty());
    let result = if let Some(delivery) = Delivery::from_args(&args) {
        stack::stores::receive(&delivery).map_err(|error| (console::chain(&error), 1))
    } else if matches!(args.as_slice(), [_, word] if word == blixard_copy::program::ROOT_WORD) {
        root_files::send(io::stdout().lock()).map_err(|error| (console::chain(&error), error.code()))
    } else if matches!(args.as_slice(), [_, word] if word == blixard_copy::program::STILL_ROOT_WORD) {
        root_files::send_still(io::stdout().lock()).map_err(|error| (console::chain(&error), error.code()))
    } else if let Some(request) = blixard_copy::program::Request::from_args(std::env::args_os()) {
        let copied = request.run(io::stdin().lock(), io::stdout().lock());
        copied.map_err(|error| (console::chain(&error), error.code()))
    } else {
        return ExitCode::from(blixard_copy::program::UNKNOWN);
    };
    let Err((reason, code)) = result else { return ExitCode::SUCCESS };
    // If this cannot be written, the client still gets the exit code.
    let _unread = writeln!(io::stderr(), "{reason}");
    ExitCode::from(code)
}

/// Runs the guest from the first mount to the end of the workload.
fn run(guest: &mut Guest, signals: power::Forwarded) -> Result<(), Problem> {
    let children = Children::start().map_err(Problem::Thread)?;
    guest.children = Some(Arc::clone(&children));
    // Whatever is the same for all VMs comes first, so that a template does it for them.
    root::mount_kernel(|minor| console::line(&console::chain(minor)))?;
    // If the kernel refuses it, the lower limit stays.
    let _lower = setrlimit(Resource::RLIMIT_NOFILE, OPEN_FILES, OPEN_FILES);
    // The kernel derives this limit from the memory. Containers have none, and all programs inherit it.
    let _lower = setrlimit(Resource::RLIMIT_NPROC, libc::RLIM_INFINITY, libc::RLIM_INFINITY);
    let (send, events) = mpsc::channel();
    signals.pass_on(send.clone()).map_err(Problem::Thread)?;
    load_modules(guest, &send)?;
    for failed in settings::make(Path::new("/proc")) {
        console::line(&failed);
    }
    let announcements = Announcements::listen().map_err(Problem::Announcements)?;
    let resizes = Announcements::listen().map_err(Problem::Announcements)?;
    let mut hidden = mounts::Hidden::open(Path::new(root::HIDDEN))?;
    let is_template = !Path::new(CONFIG_PATH).exists() && cmdline::has(TEMPLATE_WORD);
    let mut config = match guest.link.as_ref().filter(|_| is_template) {
        Some(link) => template::wait(link, &guest.identity, &announcements)?,
        None => read_config()?,
    };
    let user_data = cloud_init::UserData::take(&mut config);
    shortage::begin(&config, guest.link.as_ref());

    let mut disks = Disks::new(Path::new("/sys"), &announcements);
    if let Some(root) = &config.root {
        let folders = config.workload.as_ref().map_or(&[][..], |workload| &workload.volumes);
        guest.volume = root::enter(root, folders, &config.stack, &mut disks)?;
    }
    root::make_folders()?;
    if let Some(workload) = &config.workload {
        conventions::add(workload);
    }
    let sources = hidden.mount_all(&config.mounts, &mut disks, &mut guest.mounted)?;
    if let Some(link) = guest.link.as_ref().filter(|_| !sources.is_empty()) {
        link.report(LinkRecord::Mounted);
    }
    // A volume may have to grow while it is filled.
    let growing = guest.volume.iter().chain(&guest.mounted).map(root::MountedDisk::growing);
    let growing = growing.collect::<io::Result<Vec<_>>>();
    if let Err(error) = growing.and_then(|disks| grow::follow(disks, resizes)) {
        console::line(&format!("cannot enlarge file systems while the VM runs: {error}"));
    }
    if let Err(error) = nix::unistd::sethostname(&config.hostname) {
        console::line(&format!("cannot set the host name: {error}"));
    }
    for failed in names::write_all(&config) {
        console::line(&failed);
    }
    let awaits_files = config.workload.is_some() && files::are_awaited(guest.volume.as_ref());
    let mut stack = Stack::new(&config, hidden, guest.volume.as_ref(), &sources, awaits_files)?;
    let is_rescue = cmdline::has(RESCUE_WORD);
    if is_rescue {
        stack.accept_files(false);
    }
    stack.show()?;
    for failed in cloud_init::write(&config, &user_data, Path::new("/")) {
        console::line(&failed);
    }
    let configures = !cloud_init::configures_nics(&config, Path::new("/"));
    let nics = Nics::set_up(&config.nics, configures, &announcements)?;
    drop(announcements);
    guest.identity.set(config.clone(), nics);
    if !config.nics.is_empty() {
        name_relay::start();
    }
    if let Some(workload) = &config.workload {
        process::set_up(&workload.process)?;
    }

    let executor = Executor::new(Arc::clone(&children), config.workload.clone().unwrap_or_default());
    executor.set_volumes(guest.mounted.iter().map(root::MountedDisk::path).collect());
    guest.executor = Some(Arc::clone(&executor));
    let serve = || {
        if let Err(error) = vsock::serve_exec(Arc::clone(&executor)) {
            console::line(&format!("cannot serve exec streams: {error}"));
        }
    };
    let awaits_files = awaits_files || (!is_rescue && stack.is_outdated());
    executor.accept_files(stack.stores.clone(), awaits_files);
    let awaits_secrets = secrets::are_awaited();
    if awaits_secrets {
        executor.expect_start();
        executor.secrets.expect(|list| console_mask::send(|| vsock::connect_to(MASK_PORT), list));
    }
    if awaits_files || awaits_secrets {
        serve();
        if let Some(link) = &guest.link {
            // The host refuses exec streams until the guest is ready.
            link.report(LinkRecord::Ready);
        }
        if awaits_files && !files::wait(&executor, guest.volume.as_ref(), &mut stack, &events)? {
            return Ok(());
        }
    }
    stack.show()?;
    if awaits_secrets {
        // The secrets may take long.
        if executor.secrets.are_missing() {
            executor.confirm_files();
        }
        if !executor.secrets.wait(&mut config, &mut stack, &events, &send)? {
            return Ok(());
        }
        stack.show()?;
    }
    stack.seal(&config, is_rescue)?;
    executor.pass_signals(send.clone());
    let _trial_memory = is_template.then(template::simulate_workload);
    let log_paths = LogPaths::cover();
    let workload = match &config.workload {
        Some(command) => {
            let with_secrets = awaits_secrets.then(|| Arc::clone(&executor));
            start(guest, &children, command, config.streams, with_secrets, log_paths.as_ref(), send)?
        }
        None => {
            let shell = workload::shell().or_else(|refusal| workload::placeholder().ok_or(refusal))?;
            let shell = Command { env: executor.secrets.variables(), ..shell };
            log_paths.iter().for_each(LogPaths::lead_to_console);
            let mut shell = Workload::start(&children, &shell, None, send)?;
            shell.hang_up_too();
            shell
        }
    };
    if let Some(streams) = guest.streams.get() {
        executor.connect(Arc::clone(streams));
    }
    executor.secrets.admit_clients();
    executor.end_start(true);
    if !awaits_files && !awaits_secrets {
        // After the start of the workload, because commands run in its namespaces.
        serve();
    }
    if let (Some(check), Some(link)) = (config.health, &guest.link) {
        let link = Arc::clone(link);
        let report = move |health| link.report(LinkRecord::Health(health));
        let executor = Arc::clone(&executor);
        let mask = move |output: &[u8]| executor.secrets.mask(output);
        let checks = Checks::start(check, Arc::clone(&children), mask, report);
        guest.checks = Some(checks.map_err(Problem::Thread)?);
    }
    if let Some(link) = &guest.link {
        link.report(LinkRecord::Ready);
    }
    let limit = config.stop_limit_ms.map(Duration::from_millis);
    let end = workload.wait(&children, &events, limit);
    if let End::Exit(exit) = end {
        shortage::explain(exit);
    }
    if let Some(streams) = guest.streams.get() {
        let exit = if let End::Exit(exit) = end { exit } else { WorkloadExit::Code(0) };
        streams.finish(exit, || matches!(events.try_recv(), Ok(Event::Stop)));
    }
    match (end, &guest.link) {
        (End::Restart, _) => guest.restarts = true,
        (End::Exit(exit), Some(link)) => link.report(LinkRecord::WorkloadExited(exit)),
        (End::Exit(_), None) => {}
    }
    Ok(())
}

/// Starts the workload, with pipes as its streams if the host wants that. The secrets of `with_secrets` are
/// masked in the output that the host records.
fn start(
    guest: &Guest,
    children: &Children,
    command: &Command,
    mode: Option<StreamMode>,
    with_secrets: Option<Arc<Executor>>,
    log_paths: Option<&LogPaths>,
    send: Sender<Event>,
) -> Result<Workload, Problem> {
    let Some(mode) = mode.filter(|mode| !workload::keeps_console(command, *mode)) else {
        log_paths.into_iter().for_each(LogPaths::lead_to_console);
        return Ok(Workload::start(children, command, None, send)?);
    };
    let secrets = with_secrets.map(|executor| -> SecretIndex {
        // Build the index before the workload starts. Large values take seconds, and init does not wait that
        // long for the output of a workload that has ended.
        drop(executor.secrets.index());
        Arc::new(move || executor.secrets.index())
    });
    let (ours, theirs) = streams::ends::open(&command.process, mode, log_paths).map_err(Problem::Thread)?;
    let opened = Streams::open(mode, streams::PATIENCE, secrets, ours, || vsock::connect_to(OUTPUT_PORT));
    let streams = opened.map_err(Problem::Thread)?;
    let streams = guest.streams.get_or_init(|| streams);
    let started = Workload::start(children, command, Some(theirs), send);
    Ok(started.inspect_err(|refusal| streams.refuse(&format!("{refusal}\n"), refusal.exit()))?)
}

/// Loads the kernel modules, and starts the guest link as soon as they allow it.
fn load_modules(guest: &mut Guest, send: &Sender<Event>) -> Result<(), Problem> {
    let directory = Path::new(modules::FOLDER);
    let order = std::fs::read_to_string(directory.join("order")).unwrap_or_default();
    let names = modules::parse_order(&order);
    let (identity, streams) = (Arc::clone(&guest.identity), Arc::clone(&guest.streams));
    let start = || {
        let (identity, streams) = (Arc::clone(&identity), Arc::clone(&streams));
        let restored = move |new: &_| {
            identity.refresh(new);
            if let Some(streams) = streams.get() {
                streams.reconnect();
            }
        };
        let clock = Clock::default();
        let time = move |host: &_| clock.correct(host);
        let link = Link::start(|| vsock::connect_to(LINK_PORT), send.clone(), || Event::Stop, restored, time);
        link.map(Arc::new).map_err(Problem::Thread)
    };
    for name in names.as_deref().unwrap_or(&[]) {
        // A later step that needs this module reports its own error.
        if let Err(error) = modules::load(directory, name) {
            console::line(&format!("cannot load the module {name}: {error}"));
        }
        if *name == VSOCK_MODULE {
            guest.link = Some(start()?);
        }
    }
    if guest.link.is_none() {
        guest.link = Some(start()?);
    }
    names?;
    Ok(())
}

fn read_config() -> Result<GuestConfig, Problem> {
    let mut text = vec![];
    let file = File::open(CONFIG_PATH).map_err(Problem::NoConfig)?;
    file.take(CONFIG_MAX).read_to_end(&mut text).map_err(Problem::NoConfig)?;
    let config: GuestConfig = serde_json::from_slice(&text).map_err(Problem::BadConfig)?;
    config.validate()?;
    Ok(config)
}
