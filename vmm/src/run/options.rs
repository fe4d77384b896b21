//! The options of `run`, from which the same configuration is built that an agent sends.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use blixard_vmm::Descriptors;
use blixard_vmm::snapshot::file::State;
use blixard_vmm::snapshot::sections::Machine;
use blixard_vmm_api::config::{
    BalloonConfig, ConsoleConfig, DiskConfig, FileSystemConfig, MacAddr, NicConfig, PmemConfig, VsockConfig,
};
use blixard_vmm_api::control::Request;
use blixard_vmm_api::cpu::CpuBaseline;
use blixard_vmm_api::guest::GuestConfig;
use blixard_vmm_api::migration::Incoming;
use blixard_vmm_api::rate::RateLimit;
use blixard_vmm_api::snapshot::{MemoryConfig, Paging, RestoreConfig, SnapshotFiles};
use blixard_vmm_api::{ExitReason, VmConfig, VmId};

use crate::connection::Client;
use crate::migrate;
use crate::open::{Opened, host, json, listen, open, tap};

/// The options of `run`.
#[derive(Debug, Default, Clone)]
pub struct Options {
    kernel: Option<String>,
    initramfs: Option<String>,
    init: Option<String>,
    cmdline: String,
    vcpus: u8,
    memory: u32,
    disks: Vec<(String, bool)>,
    pmems: Vec<(String, bool)>,
    /// Tags, and paths of the sockets of their daemons.
    file_systems: Vec<(String, String)>,
    balloon: Option<BalloonConfig>,
    taps: Vec<TapOption>,
    vsock: Option<(String, u32)>,
    rng: bool,
    control: Option<String>,
    boot_timer: bool,
    no_stdin: bool,
    log_syscalls: bool,
    /// Paths of the state file and the memory file.
    snapshot: Option<(String, String)>,
    /// Path of the socket on which the VM is received.
    incoming: Option<String>,
    working_set: Option<String>,
    clock_went_on: bool,
    paused: bool,
    memory_options: MemoryConfig,
    /// Path of a CPU baseline.
    cpu: Option<String>,
    /// Path of the configuration for `blixard-init`.
    guest: Option<String>,
}

impl Options {
    /// Parses the arguments of `run`.
    ///
    /// # Errors
    /// Names the wrong argument and says what is wrong with it.
    pub fn parse(words: &[&str]) -> Result<Self, String> {
        let cmdline = "console=ttyS0 reboot=k panic=-1".to_owned();
        let mut options = Self { vcpus: 1, memory: 128, cmdline, ..Self::default() };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let mut value =
                || words.next().map(|w| (*w).to_owned()).ok_or(format!("{word}: value is missing"));
            match *word {
                "--kernel" => options.kernel = Some(value()?),
                "--initramfs" => options.initramfs = Some(value()?),
                "--init" => options.init = Some(value()?),
                "--cmdline" => options.cmdline = value()?,
                "--vcpus" => options.vcpus = number(word, &value()?)?,
                "--memory" => options.memory = number(word, &value()?)?,
                "--disk" => options.disks.push(path_and_mode(&value()?)),
                "--pmem" => options.pmems.push(path_and_mode(&value()?)),
                "--fs" => {
                    let text = value()?;
                    let (tag, path) = text.split_once(',').ok_or(format!("{word}: TAG,SOCKET expected"))?;
                    options.file_systems.push((tag.to_owned(), path.to_owned()));
                }
                "--balloon" => options.balloon = Some(balloon(word, &value()?)?),
                "--tap" => options.taps.push(TapOption::parse(word, &value()?)?),
                "--vsock" => {
                    let text = value()?;
                    let (path, cid) = text.rsplit_once(',').ok_or(format!("{word}: PATH,CID expected"))?;
                    options.vsock = Some((path.to_owned(), number(word, cid)?));
                }
                "--restore" => {
                    let text = value()?;
                    let files = text.split_once(',').ok_or(format!("{word}: STATE,MEMORY expected"))?;
                    options.snapshot = Some((files.0.to_owned(), files.1.to_owned()));
                }
                "--incoming" => options.incoming = Some(value()?),
                "--cpu" => options.cpu = Some(value()?),
                "--guest" => options.guest = Some(value()?),
                "--working-set" => options.working_set = Some(value()?),
                "--clock-went-on" => options.clock_went_on = true,
                "--paused" => options.paused = true,
                "--track-writes" => options.memory_options.track_writes = true,
                "--write-rings" => options.memory_options.write_rings = true,
                "--huge-pages" => options.memory_options.huge_pages = true,
                "--thp" => options.memory_options.transparent_huge_pages = true,
                "--merge" => options.memory_options.merge = true,
                "--fork-ready" => options.memory_options.fork_ready = true,
                "--rng" => options.rng = true,
                "--control" => options.control = Some(value()?),
                "--boot-timer" => options.boot_timer = true,
                "--no-stdin" => options.no_stdin = true,
                "--log-syscalls" => options.log_syscalls = true,
                _ => return Err(format!("{word}: no such option")),
            }
        }
        if options.incoming.is_some() {
            let fits = options.control.is_some() && options.kernel.is_none() && options.snapshot.is_none();
            let problem = "--incoming needs --control, and excludes --kernel and --restore";
            return if fits { Ok(options) } else { Err(problem.into()) };
        }
        match (&options.kernel, &options.snapshot) {
            (None, None) => Err("--kernel or --restore is missing".into()),
            (Some(_), Some(_)) => Err("give either --kernel or --restore".into()),
            _ => Ok(options),
        }
    }

    /// Whether standard input goes to the guest.
    pub fn reads_stdin(&self) -> bool {
        !self.no_stdin
    }

    /// Whether forbidden system calls are only logged, instead of ending the VM.
    pub fn log_syscalls(&self) -> bool {
        self.log_syscalls
    }

    /// Opens all files, sockets and devices.
    ///
    /// # Errors
    /// Something cannot be opened, or the configuration is invalid.
    // Out of line, so that a VM does not keep its stack.
    #[inline(never)]
    pub fn open(&self) -> Result<(VmConfig, Descriptors), ExitReason> {
        let config = self.configure()?;
        // SAFETY: `configure` gave up ownership of these descriptors, which are distinct.
        let given = unsafe { Descriptors::inherit(&config.descriptors) };
        given
            .map(|given| (config, given))
            .map_err(|error| ExitReason::Internal { detail: blixard_vmm::chain(&error) })
    }

    /// The caller owns the descriptors in the configuration.
    fn configure(&self) -> Result<VmConfig, ExitReason> {
        let mut opened = Opened::default();
        if self.no_stdin {
            let null = open("/dev/null", true)?;
            // SAFETY: both descriptors are open; standard input then refers to /dev/null.
            unsafe { libc::dup2(null.as_raw_fd(), libc::STDIN_FILENO) };
        }
        let kvm = open("/dev/kvm", false).map_err(|reason| match reason {
            ExitReason::BadConfig { detail } => ExitReason::HostProblem { detail },
            other => other,
        })?;
        let mut config = VmConfig {
            cmdline: self.cmdline.clone(),
            guest: self.guest.as_deref().map(json::<GuestConfig>).transpose()?,
            rng: self.rng,
            balloon: self.balloon.clone(),
            console: ConsoleConfig { stdio: true, ..ConsoleConfig::default() },
            boot_timer: self.boot_timer,
            memory: self.memory_options,
            cpu: self.cpu.as_deref().map(json::<CpuBaseline>).transpose()?,
            ..VmConfig::new(VmId::from_u128(1), self.vcpus, self.memory, opened.keep("kvm", kvm))
        };
        if let Some(path) = &self.kernel {
            config.kernel = opened.keep("kernel", open(path, true)?);
        }
        self.restore(&mut config, &mut opened)?;
        if let Some(path) = &self.initramfs {
            config.initramfs = Some(opened.keep("initramfs", open(path, true)?));
        }
        if let Some(path) = &self.init {
            config.init = Some(opened.keep("init", open(path, true)?));
        }
        for (number, (path, read_only)) in self.disks.iter().enumerate() {
            let backing = opened.keep(&format!("disk{number}"), open(path, *read_only)?);
            let (id, limit) = (format!("disk{number}"), RateLimit::default());
            config.disks.push(DiskConfig { id, serial: None, backing, read_only: *read_only, limit });
        }
        for (number, (path, read_only)) in self.pmems.iter().enumerate() {
            let backing = opened.keep(&format!("pmem{number}"), open(path, *read_only)?);
            config.pmem.push(PmemConfig { id: format!("pmem{number}"), backing, read_only: *read_only });
        }
        for (number, (tag, path)) in self.file_systems.iter().enumerate() {
            let socket = UnixStream::connect(path).map_err(|e| host(&format!("--fs {tag},{path}"), &e))?;
            let socket = opened.keep(&format!("fs{number}"), socket.into());
            config.file_systems.push(FileSystemConfig { tag: tag.clone(), socket });
        }
        for (number, tap) in (0u8..).zip(&self.taps) {
            config.nics.push(tap.open(number, &mut opened)?);
        }
        if let Some((path, cid)) = &self.vsock {
            let listener =
                listen(path, libc::SOCK_STREAM).map_err(|e| host(&format!("--vsock {path}"), &e))?;
            config.vsock = Some(VsockConfig {
                cid: *cid,
                listener: opened.keep("vsock", listener),
                hook: None,
                output: None,
            });
        }
        if let Some(path) = &self.control {
            let listener =
                listen(path, libc::SOCK_SEQPACKET).map_err(|e| host(&format!("--control {path}"), &e))?;
            config.control = Some(opened.keep("control", listener));
        }
        if let (Some(path), Some(control)) = (&self.incoming, &self.control) {
            let failed = |error| host(&format!("--incoming {path}"), &error);
            if !self.paused {
                // The request waits in the socket until the VM is loaded.
                Client::connect(control)
                    .and_then(|client| client.send(&Request::Resume, &[]))
                    .map_err(failed)?;
            }
            let stream = opened.keep("incoming", migrate::accept(path).map_err(failed)?);
            config.incoming = Some(Incoming { id: migrate::id(), stream });
        }
        config.descriptors = opened.numbers();
        config.validate().map_err(|error| ExitReason::BadConfig { detail: error.to_string() })?;
        Ok(config)
    }

    fn restore(&self, config: &mut VmConfig, opened: &mut Opened) -> Result<(), ExitReason> {
        let Some((state, memory)) = &self.snapshot else { return Ok(()) };
        let (state, memory) = (File::from(open(state, true)?), open(memory, true)?);
        let machine = State::read_from(&state).and_then(|mut s| s.take("machine", Machine::restore));
        let machine = machine.map_err(|e| ExitReason::BadConfig { detail: blixard_vmm::chain(&e) })?;
        config.vcpus = machine.vcpus;
        config.memory_mib = u32::try_from(machine.memory >> 20).unwrap_or(u32::MAX);
        let snapshot = SnapshotFiles {
            state: opened.keep("state", state.into()),
            memory: opened.keep("memory", memory),
        };
        let working_set = match &self.working_set {
            Some(path) => Some(opened.keep("working-set", open(path, true)?)),
            None => None,
        };
        config.restore = Some(RestoreConfig {
            template: false,
            same_vm: false,
            snapshot,
            bases: [],
            paging: Paging::Map,
            working_set,
            clock_went_on: self.clock_went_on,
            paused: self.paused,
        });
        Ok(())
    }
}

/// `PATH` or `PATH,ro`.
fn path_and_mode(text: &str) -> (String, bool) {
    let read_only = text.strip_suffix(",ro");
    (read_only.unwrap_or(text).to_owned(), read_only.is_some())
}

/// `MIB` with any of `,oom`, `,reporting`, `,hinting`, `,statistics=SECONDS`.
fn balloon(word: &str, text: &str) -> Result<BalloonConfig, String> {
    let mut parts = text.split(',');
    let target_mib = number(word, parts.next().unwrap_or_default())?;
    let mut config = BalloonConfig { target_mib, ..BalloonConfig::default() };
    for part in parts {
        match part.split_once('=') {
            None if part == "oom" => config.deflate_on_oom = true,
            None if part == "reporting" => config.free_page_reporting = true,
            None if part == "hinting" => config.free_page_hinting = true,
            Some(("statistics", seconds)) => config.statistics_s = number(word, seconds)?,
            _ => return Err(format!("{word}: {part}: no such option")),
        }
    }
    Ok(config)
}

fn number<N: std::str::FromStr>(word: &str, text: &str) -> Result<N, String> {
    text.parse().map_err(|_| format!("{word}: {text} is not a valid number"))
}

/// A TAP on the command line: `NAME[,QUEUES][,vhost]`.
#[derive(Debug, Clone)]
struct TapOption {
    name: String,
    queues: u8,
    vhost: bool,
}

impl TapOption {
    fn parse(word: &str, text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let name = parts.next().unwrap_or_default().to_owned();
        let mut tap = Self { name, queues: 1, vhost: false };
        for part in parts {
            match part {
                "vhost" => tap.vhost = true,
                queues => tap.queues = number::<u8>(word, queues)?.max(1),
            }
        }
        Ok(tap)
    }

    fn open(&self, number: u8, opened: &mut Opened) -> Result<NicConfig, ExitReason> {
        let mut taps = vec![];
        let mut vhost = vec![];
        for queue in 0..self.queues {
            let fd = tap(&self.name, self.queues > 1);
            let fd = fd.map_err(|error| host(&format!("--tap {}", self.name), &error))?;
            taps.push(opened.keep(&format!("tap{number}-{queue}"), fd));
            if self.vhost {
                vhost.push(opened.keep(&format!("vhost{number}-{queue}"), open("/dev/vhost-net", false)?));
            }
        }
        Ok(NicConfig {
            id: format!("nic{number}"),
            tap: taps.remove(0),
            more_taps: taps,
            vhost,
            mac: MacAddr([0x52, 0x54, 0, 0, 0, number]),
            mtu: 1500,
            receive_limit: None,
            send_limit: None,
        })
    }
}
