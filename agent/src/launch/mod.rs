//! Starts the VMM of a planned VM: builds its configuration, opens its descriptors in order, and puts it into
//! a jail.

mod configure;
pub(crate) mod spare;
pub(crate) mod template;

use std::ffi::CString;
use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use blixard_agent_api::VmPlan;
use blixard_vmm_api::VmConfig;
use blixard_vmm_api::config::{ConfigError, PASSTHROUGH_ARGUMENT, PassthroughConfig};
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::standby::Tracking;
use blixard_vmm_api::streams::StreamMode;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, UnixAddr, bind, listen, socket};

use self::configure::{KERNEL, SNAPSHOT, config_from, first_names, machine, memory, numbered, restore};
use crate::jail::{self, FIRST_DESCRIPTOR, JailCommand, JailError, JailedProcess, Program};
use crate::passthrough::Claim;
use crate::record::Slot;
use crate::{durable, share};

pub use configure::{CMDLINE, CONSOLE_LOG_BYTES_MAX, MODULES_DISK, Origin, config};

/// How much larger than the volume and the memory a VMM's file may be, in bytes. A VM that has little of both
/// needs this for its console log.
const FILE_ROOM_BYTES: u64 = 16 << 20;
/// Largest exit record that is read, in bytes.
const EXIT_RECORD_BYTES_MAX: usize = 64 << 10;

/// Name of the descriptor with the working set of a template.
const WORKING_SET: &str = "working-set";

/// Names of the sockets in a VM's folder.
pub const CONTROL_SOCKET: &str = "control.sock";
/// See [`CONTROL_SOCKET`].
pub const CONSOLE_SOCKET: &str = "console.sock";
/// See [`CONTROL_SOCKET`].
pub const VSOCK_SOCKET: &str = "vsock.sock";
/// Names of the files in a VM's folder.
pub const CONSOLE_LOG: &str = "console.log";
/// See [`CONSOLE_LOG`].
pub const OUTPUT_LOG: &str = "output.log";
/// See [`CONSOLE_LOG`].
pub const EXIT_RECORD: &str = "exit.json";

/// Why a VMM was not started.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The plan does not result in a valid configuration.
    #[error("the plan cannot be run")]
    Config(#[source] ConfigError),
    /// The configuration cannot be encoded.
    #[error("cannot encode the configuration")]
    Encode(#[source] serde_json::Error),
    /// The host has no KVM, or the agent may not use it.
    #[error("cannot open /dev/kvm")]
    Kvm(#[source] io::Error),
    /// Something else cannot be opened or created.
    #[error("cannot {operation}")]
    Open {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The jail failed.
    #[error("cannot start the VMM")]
    Jail(#[source] JailError),
}

fn failed<E: Into<io::Error>>(operation: &'static str) -> impl Fn(E) -> LaunchError {
    move |source| LaunchError::Open { operation, source: source.into() }
}

/// Where and as whom a VMM runs.
#[derive(Debug)]
pub struct Jail<'a> {
    /// The VMM's program.
    pub program: &'a Program,
    /// Folder on which the empty root is mounted.
    pub root: &'a Path,
    /// Its uid.
    pub identity: u32,
    /// Its cgroup, if any.
    pub cgroup: Option<OwnedFd>,
}

/// What a launch needs besides the plan.
#[derive(Debug)]
pub struct Resources<'a> {
    /// Folder of the VM's sockets.
    pub sockets: &'a Path,
    /// Folder of the VM's files.
    pub files: &'a Path,
    /// The VM's slot.
    pub slot: Slot,
    /// Where the guest comes from.
    pub origin: Origin,
    /// The descriptors of that origin.
    pub source: Vec<OwnedFd>,
    /// The image, open for reading.
    pub image: OwnedFd,
    /// The working set of a template, if it has one.
    pub working_set: Option<OwnedFd>,
    /// The volumes in the order of `disks::planned`, open for writing where the VM may write.
    pub volumes: Vec<OwnedFd>,
    /// The connections to its file daemons, in the order of `devices::planned`.
    pub file_systems: Vec<OwnedFd>,
    /// Its PCI devices, when the plan has any.
    pub devices: Option<Claim>,
    /// All modules of the kernel, open for reading, when the plan has them.
    pub module_image: Option<OwnedFd>,
    /// The counter of its pages in swap, if it may have none.
    pub swap_counter: Option<OwnedFd>,
    /// The TAP of each nic.
    pub taps: Vec<OwnedFd>,
    /// The result of [`vhost_net`] for each nic, when [`can_use_vhost`] allows it.
    pub vhost: Option<Vec<OwnedFd>>,
    /// MTU of the nic's network in bytes.
    pub mtu: u16,
    /// Search domains and options for the guest's resolver.
    pub name_options: NameOptions,
    /// The processor features of a guest that boots. Any other guest keeps those that it has.
    pub cpu: Option<Baseline>,
    /// How the VMM tracks writes, if the VM has a standby.
    pub standby: Option<Tracking>,
}

/// Whether the host's kernel can pass the frames of the VM's nic. It does not count them, so a nic with a
/// limit needs the VMM.
pub fn can_use_vhost(plan: &VmPlan) -> bool {
    plan.nic.is_some() && plan.limits.nic_bps.is_none()
}

/// Opens `/dev/vhost-net`, with which the kernel passes the frames of a nic: up to twice as many as the VMM.
/// Returns `None` if the host does not have it. Opening it loads the module where that is possible.
pub fn vhost_net() -> Option<OwnedFd> {
    let opened = OpenOptions::new().read(true).write(true).open("/dev/vhost-net");
    opened.inspect_err(|error| tracing::debug!(%error, "no vhost-net")).ok().map(Into::into)
}

/// Builds the configuration for the VMM of a plan, and opens its descriptors.
///
/// # Errors
/// See [`LaunchError`].
pub fn invocation(plan: &VmPlan, resources: Resources) -> Result<Invocation, LaunchError> {
    let mut config =
        config_from(plan, resources.slot, resources.mtu, resources.vhost.is_some(), resources.origin)
            .map_err(LaunchError::Config)?;
    config.standby = resources.standby;
    config.cpu = resources.cpu.filter(|_| !config.kernel.is_empty());
    if let Some(guest) = &mut config.guest {
        guest.name_options = match &plan.domains {
            Some(own) => resources.name_options.replaced_by(&own.name_options),
            None => resources.name_options,
        };
    }
    // A VMM writes to its volumes, and to a file for the memory when that is copied. A disk has length 0
    // here, and this limit does not apply to it.
    let volumes: Vec<File> = resources.volumes.into_iter().map(File::from).collect();
    let mut largest = 0;
    for volume in &volumes {
        largest = volume.metadata().map_err(failed("read the size of a volume"))?.len().max(largest);
    }
    let file_bytes_max = file_bytes_max(plan, largest);
    let mut descriptors = first_descriptors(resources.sockets, resources.files, resources.source)?;
    descriptors.push(resources.image);
    descriptors.extend(volumes.into_iter().map(OwnedFd::from));
    descriptors.extend(resources.file_systems);
    descriptors.extend(resources.module_image);
    descriptors.extend(resources.taps);
    descriptors.extend(resources.vhost.into_iter().flatten());
    if StreamMode::in_cmdline(&plan.cmdline).is_some() {
        descriptors.push(output_log(&resources.files.join(OUTPUT_LOG))?.into());
    }
    if descriptors.len() != config.descriptors.len() {
        return Err(failed("pass the TAP to the VMM")(io::Error::from(io::ErrorKind::NotFound)));
    }
    add_working_set(&mut config, &mut descriptors, resources.working_set);
    config.swap_counter = resources.swap_counter.map(|it| add(&mut config, &mut descriptors, "swap", it));
    if let Some(file) = (!config.file_systems.is_empty()).then(share::memory::file).flatten() {
        config.memory_file = Some(add(&mut config, &mut descriptors, "shared-memory", file));
    }
    match resources.devices {
        Some(claim) => add_devices(&mut config, &mut descriptors, claim).map_err(LaunchError::Config)?,
        None if plan.devices.is_empty() => {}
        None => return Err(failed("continue a guest that has devices")(io::ErrorKind::Unsupported)),
    }
    Invocation::new(&config, descriptors, file_bytes_max)
}

fn add_devices(
    config: &mut VmConfig,
    descriptors: &mut Vec<OwnedFd>,
    claim: Claim,
) -> Result<(), ConfigError> {
    let mut add = |descriptor| {
        let number = next_number(descriptors);
        let name = format!("vfio-{number}");
        config.descriptors.insert(name.clone(), number);
        descriptors.push(descriptor);
        name
    };
    let passthrough = PassthroughConfig {
        container: add(claim.container),
        groups: claim.groups.into_iter().map(&mut add).collect(),
        functions: claim.functions.into_iter().map(add).collect(),
    };
    (config.passthrough, config.balloon) = (Some(Box::new(passthrough)), None);
    config.validate()
}

fn open_kvm() -> Result<OwnedFd, LaunchError> {
    OpenOptions::new().read(true).write(true).open("/dev/kvm").map(Into::into).map_err(LaunchError::Kvm)
}

/// Opens the descriptors that every VMM has, in the order of [`first_names`].
fn first_descriptors(
    sockets: &Path,
    files: &Path,
    source: Vec<OwnedFd>,
) -> Result<Vec<OwnedFd>, LaunchError> {
    let mut descriptors = vec![open_kvm()?];
    descriptors.extend(source);
    descriptors.extend([
        listener(&sockets.join(CONTROL_SOCKET), SockType::SeqPacket)?,
        exit_record(&files.join(EXIT_RECORD))?.into(),
        console_log(&files.join(CONSOLE_LOG))?.into(),
        listener(&sockets.join(CONSOLE_SOCKET), SockType::Stream)?,
        listener(&sockets.join(VSOCK_SOCKET), SockType::Stream)?,
    ]);
    Ok(descriptors)
}

fn add_working_set(config: &mut VmConfig, descriptors: &mut Vec<OwnedFd>, working_set: Option<OwnedFd>) {
    if let (Some(restore), Some(file)) = (&mut config.restore, working_set) {
        restore.working_set = Some(WORKING_SET.into());
        add(config, descriptors, WORKING_SET, file);
    }
}

/// Adds a descriptor, and returns its name.
fn add(config: &mut VmConfig, descriptors: &mut Vec<OwnedFd>, name: &str, descriptor: OwnedFd) -> String {
    config.descriptors.insert(name.into(), next_number(descriptors));
    descriptors.push(descriptor);
    name.into()
}

/// The number that the VMM sees for the descriptor after these.
fn next_number(descriptors: &[OwnedFd]) -> i32 {
    FIRST_DESCRIPTOR.saturating_add(i32::try_from(descriptors.len()).unwrap_or(i32::MAX))
}

/// How long a VMM may run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    OutlivesAgent,
    EndsWithThread,
}

/// All that a VMM gets for one guest.
#[derive(Debug)]
pub struct Invocation {
    /// The last one is the file with the configuration.
    descriptors: Vec<OwnedFd>,
    file_bytes_max: u64,
    /// All memory of a guest with devices, and otherwise 0.
    pinned_bytes: u64,
}

impl Invocation {
    fn new(
        config: &VmConfig,
        mut descriptors: Vec<OwnedFd>,
        file_bytes_max: u64,
    ) -> Result<Self, LaunchError> {
        let encoded = serde_json::to_vec(config).map_err(LaunchError::Encode)?;
        descriptors.push(jail::sealed("config", &encoded).map_err(LaunchError::Jail)?);
        let pinned_bytes = config.passthrough.as_ref().map_or(0, |_| u64::from(config.memory_mib) << 20);
        Ok(Self { descriptors, file_bytes_max, pinned_bytes })
    }

    /// Starts a new VMM that outlives the agent.
    ///
    /// # Errors
    /// See [`LaunchError`]; no process is left then.
    pub fn launch(self, jail: &Jail<'_>) -> Result<JailedProcess, LaunchError> {
        self.start(jail, Lifetime::OutlivesAgent)
    }

    fn start(self, jail: &Jail<'_>, lifetime: Lifetime) -> Result<JailedProcess, LaunchError> {
        let number = next_number(&self.descriptors) - 1;
        let mut words = vec!["blixard-vmm".into(), "--config-fd".into(), number.to_string()];
        words.extend((self.pinned_bytes > 0).then(|| PASSTHROUGH_ARGUMENT.into()));
        let command = JailCommand {
            program: jail.program,
            arguments: words.into_iter().filter_map(|word| CString::new(word).ok()).collect(),
            cgroup: jail.cgroup.as_ref().map(AsFd::as_fd),
            root: jail.root,
            identity: jail.identity,
            file_bytes_max: self.file_bytes_max,
            pinned_bytes: self.pinned_bytes,
            ends_with_caller: lifetime == Lifetime::EndsWithThread,
            descriptors: self.descriptors.iter().map(AsFd::as_fd).collect(),
        };
        jail::start(&command).map_err(LaunchError::Jail)
    }
}

/// How large a file of this VM's VMM may become, in bytes, when its largest volume has this size.
pub fn file_bytes_max(plan: &VmPlan, volume_bytes: u64) -> u64 {
    volume_bytes.max(u64::from(plan.memory_mib) << 20).saturating_add(FILE_ROOM_BYTES)
}

/// A listening socket at `path`, for root only. It replaces the socket of an earlier start.
fn listener(path: &Path, kind: SockType) -> Result<OwnedFd, LaunchError> {
    let wrong = failed::<Errno>("listen at a socket of the VM");
    durable::remove_file(path).map_err(failed("remove a socket of the VM"))?;
    let fd = socket(AddressFamily::Unix, kind, SockFlag::SOCK_CLOEXEC, None).map_err(&wrong)?;
    bind(fd.as_raw_fd(), &UnixAddr::new(path).map_err(&wrong)?).map_err(&wrong)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o600))
        .map_err(failed("set the mode of a socket"))?;
    listen(&fd, Backlog::new(16).map_err(&wrong)?).map_err(&wrong)?;
    Ok(fd)
}

fn console_log(path: &Path) -> Result<File, LaunchError> {
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(0o600);
    options.open(path).map_err(failed("open the console log"))
}

fn output_log(path: &Path) -> Result<File, LaunchError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    options.open(path).map_err(failed("open the file for the workload's output"))
}

/// Empties the exit record in a VM's folder. If it has content later, a VMM has run and ended since.
///
/// # Errors
/// See [`LaunchError::Open`].
pub fn clear_exit_record(files: &Path) -> Result<(), LaunchError> {
    exit_record(&files.join(EXIT_RECORD)).map(drop)
}

/// The exit record in a folder, if a VMM has written one.
pub fn read_exit_record(files: &Path) -> Option<ExitRecord> {
    let bytes = durable::read_bounded(&files.join(EXIT_RECORD), EXIT_RECORD_BYTES_MAX).ok()??;
    serde_json::from_slice(&bytes).ok()
}

fn exit_record(path: &Path) -> Result<File, LaunchError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true).mode(0o600);
    options.open(path).map_err(failed("create the exit record"))
}
