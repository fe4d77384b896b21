//! Starts the VMM of a planned VM: builds its configuration, opens its descriptors in order, and puts it into
//! a jail.

pub(crate) mod spare;
pub(crate) mod template;

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use blixard_agent_api::plan::NicPlan;
use blixard_agent_api::{MountPlan, VmPlan};
use blixard_vmm_api::config::{
    BalloonConfig, ConfigError, ConsoleConfig, DiskConfig, FileSystemConfig, NicConfig, PASSTHROUGH_ARGUMENT,
    PassthroughConfig, VsockConfig,
};
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::guest::{GuestConfig, MountConfig, NicAddresses, RootConfig};
use blixard_vmm_api::migration::Incoming;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::rate::{Bucket, RateLimit};
use blixard_vmm_api::snapshot::{MemoryConfig, Paging, RestoreConfig, SnapshotFiles};
use blixard_vmm_api::streams::StreamMode;
use blixard_vmm_api::{VmConfig, VmId};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, UnixAddr, bind, listen, socket};

use crate::disks::{self, VOLUME_DISK};
use crate::durable;
use crate::jail::{self, FIRST_DESCRIPTOR, JailCommand, JailError, JailedProcess, Program};
use crate::passthrough::Claim;
use crate::record::Slot;
use crate::share::devices;

/// Words of every guest kernel's command line.
///
/// * `console=ttyS0 quiet loglevel=4`: warnings and worse on the serial console; each byte there is an exit
///   to the VMM.
/// * `panic=-1 oops=panic`: a guest kernel that failed resets at once, so its VM ends instead of hanging half
///   alive.
/// * `reboot=a`: a reset writes the ACPI reset register. Without this, Linux calls EFI on hardware-reduced
///   ACPI, even where there is none, and hangs (`reboot_init`, arch/x86/kernel/reboot.c).
/// * `tsc=reliable no_timer_check`: the clock and timer of a VM need no measuring.
/// * `cryptomgr.notests random.trust_cpu=on`: no self-tests at boot; entropy from the processor at once.
/// * `8250.nr_uarts=1`: no probing of serial ports that are not there.
/// * `pci=lastbus=0`: one root bus.
///
/// Nothing about the keyboard controller: ACPI says that there is none, and `i8042.nopnp` would make the
/// kernel probe it.
pub const CMDLINE: &str = "console=ttyS0 quiet loglevel=4 panic=-1 oops=panic reboot=a tsc=reliable no_timer_check cryptomgr.notests \
     random.trust_cpu=on 8250.nr_uarts=1 pci=lastbus=0";
/// Below this much memory in MiB a guest kernel gets [`SMALL_CMDLINE`] too.
const SMALL_MIB: u32 = 96;
/// More words for a guest whose memory is hardly larger than its kernel.
///
/// `initcall_blacklist=tracer_init_tracefs`: no files for trace events, which take 9 MiB before init runs.
/// With them Debian's cloud kernel 6.1, which occupies 46 MiB, panics for lack of memory in a guest of 64
/// MiB.
const SMALL_CMDLINE: &str = " initcall_blacklist=tracer_init_tracefs";
/// Size at which the VMM empties the console log, in bytes.
pub const CONSOLE_LOG_BYTES_MAX: u64 = 8 << 20;
/// How much larger than the volume and the memory a VMM's file may be, in bytes. A VM that has little of both
/// needs this for its console log.
const FILE_ROOM_BYTES: u64 = 16 << 20;
/// Largest exit record that is read, in bytes.
const EXIT_RECORD_BYTES_MAX: usize = 64 << 10;
/// How long a guest waits for its workload when the VM is stopped, in milliseconds (one day, the longest
/// grace time). The guest does not know the grace time of a stop request. The agent does, and ends the VM
/// when it is over.
const STOP_LIMIT_MS: u64 = 86_400_000;
/// Context id of the VM in slot 0. 0 to 2 are reserved (virtio 1.3 section 5.10.4).
const FIRST_CID: u32 = 3;
/// Disk id and serial number of the image.
const IMAGE_DISK: &str = "root";
/// Disk id and serial number of the kernel's modules.
pub const MODULES_DISK: &str = "modules";

/// Names of the descriptors from which a guest boots, and of those from which it continues.
const KERNEL: [&str; 3] = ["kernel", "initramfs", "init"];
const SNAPSHOT: [&str; 2] = ["state", "memory"];
/// Name of the descriptor on which a VM arrives from another host.
const INCOMING: &str = "incoming";
/// Name of the descriptor for the output of the workload.
const OUTPUT: &str = "output-log";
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

/// The names of the descriptors that every VMM has, in the order of [`first_descriptors`]. `source` names
/// those of the [`Origin`].
fn first_names<'a>(source: &[&'a str]) -> Vec<&'a str> {
    [&["kvm"], source, &["control", "exit-record", "console-log", "console", "vsock"]].concat()
}

/// A machine with the parts that all VMs and templates have. `words` are added to the kernel's command line,
/// and `names` are those of all descriptors.
fn machine((vm, slot): (VmId, Slot), vcpus: u8, memory_mib: u32, words: &str, names: &[&str]) -> VmConfig {
    let small = if memory_mib < SMALL_MIB { SMALL_CMDLINE } else { "" };
    let separator = if words.is_empty() { "" } else { " " };
    VmConfig {
        cmdline: format!("{CMDLINE}{small}{separator}{words}"),
        vsock: Some(VsockConfig {
            cid: FIRST_CID.saturating_add(slot),
            listener: "vsock".into(),
            hook: None,
            output: names.contains(&OUTPUT).then(|| OUTPUT.into()),
        }),
        rng: true,
        // Memory that the guest has freed goes back to the host.
        balloon: Some(BalloonConfig { free_page_reporting: true, ..BalloonConfig::default() }),
        console: ConsoleConfig {
            log: Some("console-log".into()),
            log_bytes_max: CONSOLE_LOG_BYTES_MAX,
            listener: Some("console".into()),
            stdio: false,
        },
        control: Some("control".into()),
        exit_record: Some("exit-record".into()),
        memory: memory(),
        descriptors: numbered(names),
        ..VmConfig::new(vm, vcpus, memory_mib, "kvm")
    }
}

/// Asks for huge pages, since some hosts give them only on request. With them a guest kernel causes far fewer
/// page faults while it boots.
fn memory() -> MemoryConfig {
    MemoryConfig { transparent_huge_pages: true, ..MemoryConfig::default() }
}

fn numbered(names: &[&str]) -> BTreeMap<String, i32> {
    (FIRST_DESCRIPTOR..).zip(names).map(|(number, name)| ((*name).into(), number)).collect()
}

/// The configuration to restore from the [`SNAPSHOT`] descriptors; `template` is true for a template.
fn restore(template: bool) -> RestoreConfig {
    let [first, second] = SNAPSHOT;
    RestoreConfig {
        snapshot: SnapshotFiles { state: first.into(), memory: second.into() },
        bases: vec![],
        paging: Paging::Map,
        userfaultfd: None,
        working_set: None,
        // The snapshot may be years old. So the guest's timers continue from where they were, and init gets
        // the current time.
        clock_went_on: false,
        paused: false,
        same_vm: false,
        template,
    }
}

/// Where a VMM gets its guest from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// Kernel, initramfs and init, or the state and memory of the snapshot of a fork.
    Plan,
    /// The state and memory of a template.
    Template,
    /// The state and memory that were saved when the VM was suspended. The guest stays paused.
    Memory,
    /// Like [`Self::Memory`], for a VM that was saved as a stream.
    Stream,
    /// The stream of this move. The guest stays paused.
    Move(VmId),
}

/// The configuration for a plan. With `vhost` the kernel passes the frames of the nic. With `is_warm` the VM
/// starts from a template.
///
/// # Errors
/// The first field with an invalid value.
pub fn config(
    plan: &VmPlan,
    slot: Slot,
    mtu: u16,
    vhost: bool,
    is_warm: bool,
) -> Result<VmConfig, ConfigError> {
    config_from(plan, slot, mtu, vhost, if is_warm { Origin::Template } else { Origin::Plan })
}

fn config_from(
    plan: &VmPlan,
    slot: Slot,
    mtu: u16,
    vhost: bool,
    origin: Origin,
) -> Result<VmConfig, ConfigError> {
    let volumes = disks::planned(plan);
    let served = devices::planned(plan);
    let (source, restore, incoming): (&[&str], _, _) = match origin {
        Origin::Plan if plan.fork.is_none() => (&KERNEL, None, None),
        Origin::Plan | Origin::Template => (&SNAPSHOT, Some(restore(origin == Origin::Template)), None),
        Origin::Memory => {
            (&SNAPSHOT, Some(RestoreConfig { same_vm: true, paused: true, ..restore(false) }), None)
        }
        Origin::Stream => (&[INCOMING], None, Some(Incoming { id: plan.vm, stream: INCOMING.into() })),
        Origin::Move(id) => (&[INCOMING], None, Some(Incoming { id, stream: INCOMING.into() })),
    };
    let mut names = first_names(source);
    names.push("disk-root");
    // Serial numbers of named volumes have no lower-case letters, so they differ from all other names.
    names.extend(volumes.iter().map(|disk| disk.id.as_str()));
    names.extend(served.iter().map(|(tag, _)| tag.as_str()));
    names.extend(plan.module_image.is_some().then_some("disk-modules"));
    let nics = nics(plan, mtu, vhost);
    names.extend(nics.iter().map(|nic| nic.tap.as_str()));
    names.extend(nics.iter().flat_map(|nic| &nic.vhost).map(String::as_str));
    let disk_limit =
        RateLimit { bytes: bucket(plan.limits.disk_bps), operations: bucket(plan.limits.disk_iops) };
    let streams = StreamMode::in_cmdline(&plan.cmdline);
    names.extend(streams.map(|_| OUTPUT));
    let disk = |id: &str, backing: &str, read_only| DiskConfig {
        id: id.into(),
        serial: None,
        backing: backing.into(),
        read_only,
        limit: disk_limit,
    };
    let mut disks = vec![disk(IMAGE_DISK, "disk-root", true)];
    disks.extend(volumes.iter().map(|volume| disk(&volume.id, &volume.id, volume.read_only)));
    disks.extend(plan.module_image.map(|_| disk(MODULES_DISK, "disk-modules", true)));
    let addresses = |nic: &NicPlan| NicAddresses {
        mac: nic.spec.mac,
        addresses: nic.addresses.clone(),
        gateways: nic.gateways.clone(),
        mtu,
    };
    let mount = |mount: &MountPlan| MountConfig {
        disk: disks::serial(mount.volume),
        path: mount.path.clone(),
        read_only: mount.read_only,
        shared: mount.shared,
    };
    let (boots, [kernel, initramfs, init]) = (source == KERNEL, KERNEL);
    let config = VmConfig {
        kernel: if boots { kernel.into() } else { String::new() },
        initramfs: boots.then(|| initramfs.into()),
        init: boots.then(|| init.into()),
        guest: Some(GuestConfig {
            hostname: if plan.hostname.is_empty() { plan.name.clone() } else { plan.hostname.clone() },
            vm: Some(plan.vm),
            root: Some(RootConfig {
                image_disk: IMAGE_DISK.into(),
                image_fs: plan.image_fs.clone(),
                volume_disk: Some(VOLUME_DISK.into()),
                modules_disk: plan.module_image.map(|_| MODULES_DISK.into()),
            }),
            nics: plan.nics().map(addresses).collect(),
            domainname: plan.domains.as_ref().map(|own| own.domainname.clone()).unwrap_or_default(),
            resolvers: plan.resolvers.clone(),
            name_options: NameOptions::default(),
            workload: plan.workload.clone(),
            health: plan.health.clone(),
            stop_limit_ms: Some(STOP_LIMIT_MS),
            streams,
            hosts: plan.hosts.clone(),
            more_hosts: plan.domains.as_ref().map(|own| own.more_hosts.clone()).unwrap_or_default(),
            ipv4_names_only: plan.ipv4_names_only,
            growing: Some(disks::growing(plan).map(|(_, name)| name).collect()),
            mounts: disks::mounts(plan).map(mount).collect(),
            stack: Stack { shares: devices::guest_parts(&served), ..plan.stack.clone() },
        }),
        disks,
        file_systems: served
            .iter()
            .map(|(tag, _)| FileSystemConfig { tag: tag.clone(), socket: tag.clone() })
            .collect(),
        nics: nics.clone(),
        restore,
        incoming,
        ..machine((plan.vm, slot), plan.vcpus, plan.memory_mib, &plan.cmdline, &names)
    };
    config.validate()?;
    Ok(config)
}

fn nics(plan: &VmPlan, mtu: u16, vhost: bool) -> Vec<NicConfig> {
    let limit = plan.limits.nic_bps.map(|rate| RateLimit { bytes: bucket(Some(rate)), operations: None });
    let config = |(index, nic): (usize, &NicPlan)| NicConfig {
        id: format!("nic{index}"),
        tap: format!("nic-{index}"),
        more_taps: vec![],
        vhost: vhost.then(|| format!("vhost-{index}")).into_iter().collect(),
        mac: nic.spec.mac,
        mtu,
        receive_limit: limit,
        send_limit: limit,
    };
    plan.nics().enumerate().map(config).collect()
}

/// A bucket that lets this many pass per second. It is full after a second without traffic.
fn bucket(rate: Option<u64>) -> Option<Bucket> {
    rate.map(|size| Bucket { size, burst: 0, refill_ms: 1000 })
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
    /// The connections to its virtiofsd processes, in the order of `devices::planned`.
    pub file_systems: Vec<OwnedFd>,
    /// Its PCI devices, when the plan has any.
    pub devices: Option<Claim>,
    /// All modules of the kernel, open for reading, when the plan has them.
    pub module_image: Option<OwnedFd>,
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
        config.descriptors.insert(WORKING_SET.into(), next_number(descriptors));
        descriptors.push(file);
    }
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

#[cfg(test)]
mod tests {
    use blixard_agent_api::LimitsPlan;
    use blixard_netd_api::{NicId, NicSpec};
    use blixard_vmm_api::config::MacAddr;

    use super::*;

    fn plan(limits: LimitsPlan) -> VmPlan {
        let plan: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
        let spec = NicSpec {
            id: NicId::new(plan.vm, 0),
            network: "default".into(),
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
            addresses: vec![],
            ports: vec![],
            outbound: Default::default(),
            standby: false,
        };
        VmPlan { nic: Some(NicPlan { spec, addresses: vec![], gateways: vec![] }), limits, ..plan }
    }

    #[test]
    fn limits_are_those_of_each_disk_and_of_each_direction_of_the_nic() {
        let limits = LimitsPlan { disk_bps: Some(5_000_000), disk_iops: Some(300), nic_bps: Some(400_000) };
        let plan = plan(limits);
        assert!(!can_use_vhost(&plan), "the kernel does not count the frames that it passes");
        let config = config(&plan, 0, 1500, false, false).unwrap();
        let rate = |size| Some(Bucket { size, burst: 0, refill_ms: 1000 });
        let disk = RateLimit { bytes: rate(5_000_000), operations: rate(300) };
        assert!(config.disks.len() == 2 && config.disks.iter().all(|other| other.limit == disk));
        let nic = Some(RateLimit { bytes: rate(400_000), operations: None });
        assert_eq!((config.nics[0].receive_limit, config.nics[0].send_limit), (nic, nic));
    }

    #[test]
    fn without_limits_the_kernel_may_pass_the_frames() {
        let plan = plan(LimitsPlan::default());
        assert!(can_use_vhost(&plan));
        let config = config(&plan, 0, 1500, true, false).unwrap();
        assert!(config.disks.iter().all(|disk| disk.limit == RateLimit::default()));
        assert_eq!((config.nics[0].vhost.len(), config.nics[0].send_limit), (1, None));
    }
}
