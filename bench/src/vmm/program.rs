//! The compared programs: the command that starts a VM with each, and a running VM that is killed when it is
//! dropped.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::str::FromStr;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::AsFd;

use super::VmmError;

/// Longest that a VM may take to print its next byte, or to end.
const PATIENCE: Duration = Duration::from_secs(120);

/// The kind of a program, which decides its command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `blixard-vmm run`.
    Blixard,
    /// `firecracker --no-api --config-file`.
    Firecracker,
    /// `cloud-hypervisor`. Only `io` starts it.
    CloudHypervisor,
}

/// A peer on the command line: `firecracker=PATH`, or `blixard=PATH` for another version of our own program.
#[derive(Debug, Clone)]
pub struct Peer(pub Program);

impl FromStr for Peer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let kind = |name| match name {
            "firecracker" => Some(Kind::Firecracker),
            "blixard" => Some(Kind::Blixard),
            _ => None,
        };
        let peer = text.split_once('=').filter(|(_, path)| !path.is_empty());
        let program = peer.and_then(|(name, path)| Some(Program { kind: kind(name)?, path: path.into() }));
        program.map(Self).ok_or_else(|| "expected firecracker=PATH or blixard=PATH".into())
    }
}

/// The configuration of a VM.
#[derive(Debug, Clone)]
pub struct Shape {
    /// Kernel image.
    pub kernel: PathBuf,
    /// Initial RAM file system, if any.
    pub initramfs: Option<PathBuf>,
    /// Kernel command line.
    pub cmdline: String,
    /// Memory in MiB.
    pub memory_mib: u32,
    /// Disks and nic.
    pub devices: Devices,
}

/// Devices of a VM, and how a program implements them if it has a choice.
#[derive(Debug, Clone, Default)]
pub struct Devices {
    /// Backings of disks, and whether they are read-only.
    pub disks: Vec<(PathBuf, bool)>,
    /// The tap of a nic.
    pub tap: Option<String>,
    /// Blixard: the kernel passes the frames of the nic (vhost-net).
    pub vhost: bool,
    /// Firecracker: devices on a PCI bus instead of virtio-mmio.
    pub pci: bool,
    /// Peers: access disks by io_uring instead of one system call after the other.
    pub async_disks: bool,
    /// The guest's console gets the program's standard input.
    pub keyboard: bool,
}

/// One of the programs.
#[derive(Debug, Clone)]
pub struct Program {
    /// Its kind.
    pub kind: Kind,
    /// The file.
    pub path: PathBuf,
}

impl Program {
    /// The file that is executed to start VMs. `blixard-vmm` executes `blixard-vmm-run` beside it for this,
    /// and that step would be measured too. Earlier versions have no such file.
    pub fn starter(&self) -> PathBuf {
        let front_end = self.path.with_file_name("blixard-vmm-run");
        if self.kind == Kind::Blixard && front_end.is_file() { front_end } else { self.path.clone() }
    }

    /// The command that starts a VM with this configuration. Files for it are written to `folder`.
    pub fn command(&self, shape: &Shape, folder: &Path) -> Result<Command, VmmError> {
        let mut command = self.start(shape, folder)?;
        if self.kind == Kind::Firecracker {
            command.arg("--no-api");
        }
        Ok(command)
    }

    /// The same for a VM that receives requests on `socket`.
    pub fn command_with_socket(
        &self,
        shape: &Shape,
        folder: &Path,
        socket: &Path,
    ) -> Result<Command, VmmError> {
        let mut command = self.start(shape, folder)?;
        command.arg(if self.kind == Kind::Blixard { "--control" } else { "--api-sock" }).arg(socket);
        Ok(command)
    }

    fn start(&self, shape: &Shape, folder: &Path) -> Result<Command, VmmError> {
        let mut command = Command::new(self.starter());
        let devices = &shape.devices;
        match self.kind {
            Kind::Blixard => {
                command.args(["run", "--boot-timer", "--cmdline", &shape.cmdline]);
                if !devices.keyboard {
                    command.arg("--no-stdin");
                }
                command.arg("--memory").arg(shape.memory_mib.to_string()).arg("--kernel").arg(&shape.kernel);
                if let Some(initramfs) = &shape.initramfs {
                    command.arg("--initramfs").arg(initramfs);
                }
                for (path, read_only) in &devices.disks {
                    let mode = if *read_only { ",ro" } else { "" };
                    command.arg("--disk").arg(format!("{}{mode}", path.display()));
                }
                if let Some(tap) = &devices.tap {
                    command.arg("--tap").arg(format!("{tap}{}", if devices.vhost { ",vhost" } else { "" }));
                }
            }
            Kind::Firecracker => {
                let mut source = serde_json::json!({
                    "kernel_image_path": shape.kernel,
                    "boot_args": shape.cmdline,
                });
                if let (Some(initramfs), Some(fields)) = (&shape.initramfs, source.as_object_mut()) {
                    fields.insert("initrd_path".into(), serde_json::json!(initramfs));
                }
                let engine = if devices.async_disks { "Async" } else { "Sync" };
                let drives = (0..).zip(&devices.disks).map(|(number, (path, read_only))| {
                    serde_json::json!({"drive_id": format!("disk{number}"), "path_on_host": path, "is_root_device": false,
                        "is_read_only": read_only, "io_engine": engine})
                });
                let nics = devices.tap.iter().map(|tap| {
                    serde_json::json!({"iface_id": "nic0", "guest_mac": "52:54:00:00:00:00", "host_dev_name": tap})
                });
                let config = serde_json::json!({
                    "boot-source": source,
                    "drives": drives.collect::<Vec<_>>(),
                    "network-interfaces": nics.collect::<Vec<_>>(),
                    "machine-config": {"vcpu_count": 1, "mem_size_mib": shape.memory_mib},
                });
                let path = folder.join("firecracker.json");
                // Only write it after a change: a Firecracker of another thread may be reading it.
                let config = config.to_string();
                if fs::read_to_string(&path).ok().as_ref() != Some(&config) {
                    fs::write(&path, config).map_err(|e| VmmError::file(&path, e))?;
                }
                command.args(["--boot-timer", "--level", "Error", "--log-path", "/dev/null"]);
                command.arg("--config-file").arg(path);
                if devices.pci {
                    command.arg("--enable-pci");
                }
            }
            Kind::CloudHypervisor => configure_cloud_hypervisor(&mut command, shape),
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        Ok(command)
    }
}

fn configure_cloud_hypervisor(command: &mut Command, shape: &Shape) {
    command.args([
        "--cpus",
        "boot=1,core_scheduling=off",
        "--serial",
        "tty",
        "--console",
        "off",
        "--cmdline",
        &shape.cmdline,
    ]);
    command.arg("--memory").arg(format!("size={}M", shape.memory_mib)).arg("--kernel").arg(&shape.kernel);
    if let Some(initramfs) = &shape.initramfs {
        command.arg("--initramfs").arg(initramfs);
    }
    let engine = if shape.devices.async_disks { "" } else { ",_disable_io_uring=on,_disable_aio=on" };
    for (path, read_only) in &shape.devices.disks {
        let mode = if *read_only { "on" } else { "off" };
        command.arg("--disk").arg(format!("path={},image_type=raw,readonly={mode}{engine}", path.display()));
    }
    if let Some(tap) = &shape.devices.tap {
        command.arg("--net").arg(format!("tap={tap},mac=52:54:00:00:00:00"));
    }
}

/// A running VM. It is killed when it is dropped.
pub struct Running {
    program: PathBuf,
    child: Child,
    output: ChildStdout,
    begun: Instant,
    heard: String,
    last: bool,
}

impl Running {
    /// Starts `command`. Times are measured from just before.
    pub fn start(mut command: Command) -> Result<Self, VmmError> {
        let program = PathBuf::from(command.get_program());
        let begun = Instant::now();
        let mut child =
            command.spawn().map_err(|source| VmmError::Start { program: program.clone(), source })?;
        let output = child.stdout.take().ok_or(VmmError::NoOutput)?;
        Ok(Self { program, child, output, begun, heard: String::new(), last: false })
    }

    /// Process id.
    pub fn process(&self) -> u32 {
        self.child.id()
    }

    /// Reads until `text` was printed. Returns the time since the start.
    pub fn hears(&mut self, text: &str) -> Result<Duration, VmmError> {
        loop {
            if let Some(at) = self.heard.find(text) {
                let end = at.saturating_add(text.len());
                self.heard = self.heard.get(end..).unwrap_or_default().to_owned();
                return Ok(self.begun.elapsed());
            }
            if self.last || !self.read()? {
                return Err(self.silent(text));
            }
        }
    }

    /// Reads until a line with `text` is complete. Returns the rest of the line after `text`.
    pub fn hears_line(&mut self, text: &str) -> Result<String, VmmError> {
        self.hears(text)?;
        loop {
            if let Some((line, rest)) = self.heard.split_once('\n') {
                let (line, rest) = (line.trim().to_owned(), rest.to_owned());
                self.heard = rest;
                return Ok(line);
            }
            if self.last || !self.read()? {
                return Err(self.silent(text));
            }
        }
    }

    /// The error that `text` was not printed, with the state of the program.
    fn silent(&mut self, text: &str) -> VmmError {
        // After the end of its output the program ends soon, so wait for it.
        let status = if self.last { self.child.wait().map(Some) } else { self.child.try_wait() };
        let ended = match status {
            Ok(Some(status)) => format!("ended, {status}"),
            Ok(None) => "still runs".to_owned(),
            Err(error) => error.to_string(),
        };
        let program = self.program.clone();
        VmmError::Silent { program, text: text.into(), heard: self.heard.clone(), ended }
    }

    /// Reads more; false at the end of the output or after [`PATIENCE`].
    fn read(&mut self) -> Result<bool, VmmError> {
        let limit = PollTimeout::try_from(PATIENCE).unwrap_or(PollTimeout::NONE);
        let ready = loop {
            match poll(&mut [PollFd::new(self.output.as_fd(), PollFlags::POLLIN)], limit) {
                Err(Errno::EINTR) => {}
                other => break other.map_err(VmmError::Poll)?,
            }
        };
        let mut bytes = [0; 4096];
        let count = if ready == 0 { 0 } else { self.output.read(&mut bytes).map_err(VmmError::Read)? };
        self.heard.push_str(&String::from_utf8_lossy(bytes.get(..count).unwrap_or_default()));
        self.last = count == 0;
        Ok(count > 0)
    }

    /// Waits for the end of the process. Returns the time since its start.
    pub fn ends(mut self) -> Result<Duration, VmmError> {
        self.child.wait().map_err(VmmError::Read)?;
        Ok(self.begun.elapsed())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Ignore errors: the process may have ended and been waited for already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
