//! One emulated host: a QEMU process with its disks, two network cards and four slots for shared folders.

use crate::accel::Accel;
use crate::leash::{self, Leash, Running};
use crate::qcow2::{self, Base};
use crate::qmp::{self, Qmp};
use crate::symptoms::{hung, last_words, places};
use crate::{iommu, programs, recipe, server, shell};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum number of shared folders. Each host always has all of their devices, so that one snapshot fits all
/// runs.
pub const MAX_SHARES: usize = 4;
/// Maximum number of hosts on the private segment.
pub const MAX_HOSTS: u8 = 4;

/// How many times the registers of a host that does not respond are read.
const SAMPLES: usize = 6;
/// Time between two of these samples.
const BETWEEN_SAMPLES: Duration = Duration::from_millis(300);
/// How long QEMU may take to return the registers of a host that does not respond.
const AUTOPSY: Duration = Duration::from_secs(10);

const KERNEL_LINE: &str = "console=ttyS0 net.ifnames=0 mitigations=off nokaslr tsc=reliable no_timer_check \
    cryptomgr.notests apparmor=0 quiet panic=-1";
/// TCG translates a program again for each address at which it runs. Without random addresses, a program
/// starts three times as fast. Clearing each allocation of the kernel is slow under TCG too. A fault of QEMU
/// can crash a kernel while it boots, and the host must then boot again instead of hanging.
const TCG_OPTIONS: &str = "norandmaps init_on_alloc=0 oops=panic";

/// Errors of a host.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file of the host could not be created or read.
    #[error("cannot prepare {path}")]
    File {
        /// The file.
        path: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A disk could not be created.
    #[error("cannot create a disk")]
    Disk(#[from] qcow2::Error),
    /// QEMU could not be started.
    #[error("cannot start a host")]
    Start(#[source] leash::Error),
    /// The rig could not wait for the end of QEMU.
    #[error("cannot end a host")]
    End(#[source] leash::Error),
    /// QEMU has ended, refused a command or sent an invalid reply.
    #[error("{host} failed ({log})")]
    Talk {
        /// Name of the host.
        host: String,
        /// The end of QEMU's log and of the host's console.
        log: String,
        /// The cause.
        #[source]
        source: qmp::Error,
    },
    /// QEMU did not report the port of the control connection.
    #[error("QEMU does not forward the control connection")]
    NoPort,
}

/// The size of a host. A snapshot only fits hosts of the same size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shape {
    /// Virtual processors.
    pub cpus: u8,
    /// Memory in MiB.
    pub mem: u32,
    /// It has an IOMMU, and devices for passthrough.
    pub iommu: bool,
    /// It has NUMA nodes, threads and large sectors.
    pub server: bool,
}

impl Shape {
    /// The files behind the disks that are empty in each run.
    fn empty_disks(&self) -> &'static [&'static str] {
        if self.server { &["scratch", server::STATE_DISK] } else { &["scratch"] }
    }
}

/// A folder of this machine that is mounted in the hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    /// Path on this machine.
    pub folder: PathBuf,
    /// Absolute path in the hosts.
    pub target: String,
    /// The files do not change during the run, so the hosts may cache them.
    pub read_only: bool,
}

/// Where the memory and the root disk of a host come from.
pub enum Origin<'a> {
    /// Boots the image.
    Boot,
    /// Continues a snapshot, whose disk is used copy-on-write.
    Snapshot(&'a Path),
}

/// Everything that is the same for all hosts of a run.
pub struct Plan<'a> {
    /// Accelerator.
    pub accel: &'a Accel,
    /// Processors and memory.
    pub shape: &'a Shape,
    /// Folder of the image.
    pub image: &'a Path,
    /// Shared folders.
    pub shares: &'a [Share],
    /// Socket of the network switch.
    pub switch: Option<&'a Path>,
}

/// A running host. Dropping it kills QEMU.
pub struct Host {
    /// Number on the segment, from 0.
    pub index: u8,
    folder: PathBuf,
    process: Running,
    socket: Option<UnixStream>,
    qmp: Option<Qmp>,
}

/// State of a host that does not respond.
pub struct Autopsy {
    /// A processor runs, but stays at one instruction.
    pub hung: bool,
    /// Description for the user.
    pub text: String,
}

/// The host's own socket on the segment.
pub fn port(folder: &Path) -> PathBuf {
    folder.join("lan")
}

impl Plan<'_> {
    /// Everything that the state in a snapshot depends on, apart from the contents of files.
    pub fn fingerprint(&self) -> String {
        let plain =
            Plan { accel: self.accel, shape: self.shape, image: self.image, shares: &[], switch: None };
        plain.args(Path::new(""), &Origin::Boot).join(" ")
    }

    fn args(&self, folder: &Path, origin: &Origin<'_>) -> Vec<String> {
        let file = |path: &Path| shell::qemu(&path.to_string_lossy());
        let (cpus, mem) = (self.shape.cpus, self.shape.mem);
        let (cpus, line) = match (self.accel.emulated, cpus) {
            (false, _) => (cpus, KERNEL_LINE.to_owned()),
            // QEMU's XRSTOR race cannot occur with one processor, so no spare one is needed (README.md).
            (true, 1) if !self.shape.server => (cpus, format!("{KERNEL_LINE} {TCG_OPTIONS}")),
            (true, _) => (cpus.saturating_add(1), format!("{KERNEL_LINE} {TCG_OPTIONS} isolcpus=0")),
        };
        let mut args: Vec<String> = "-nodefaults -no-user-config -display none -vga none"
            .split(' ')
            .chain(self.accel.args)
            .map(str::to_owned)
            .collect();
        let line = if self.shape.iommu {
            args.extend(iommu::args(folder, self.accel.emulated));
            format!("{line} intel_iommu=on")
        } else {
            line
        };
        let mut add = |option: &str, value: String| args.extend([option.to_owned(), value]);
        // Unlike a mapped snapshot, anonymous memory can have huge pages. It is not reserved, so three large
        // hosts fit on a small machine as long as they do not use all of it.
        if self.shape.server {
            add("-m", format!("{mem}M"));
            add("-machine", "q35,vmport=off".into());
            server::options(cpus, mem).into_iter().for_each(|(option, value)| add(option, value));
        } else {
            add("-smp", cpus.to_string());
            add("-m", format!("{mem}M"));
            add("-machine", "q35,memory-backend=ram,vmport=off".into());
            add("-object", format!("memory-backend-ram,id=ram,size={mem}M,reserve=off"));
        }
        add("-kernel", self.image.join("kernel").to_string_lossy().into_owned());
        add("-initrd", self.image.join("initramfs").to_string_lossy().into_owned());
        add("-append", line);
        let sectors = if self.shape.server { server::SECTORS } else { "" };
        let empty = self.shape.empty_disks().iter().map(|&id| (id, "raw", sectors));
        for (id, format, sectors) in [("root", "qcow2", "")].into_iter().chain(empty) {
            let file = file(&folder.join(id));
            add("-drive", format!("if=none,id={id},format={format},file={file},cache=unsafe,discard=unmap"));
            add("-device", format!("virtio-blk-pci,drive={id},serial={id}{sectors}"));
        }
        add("-netdev", "user,id=control,hostfwd=tcp:127.0.0.1:0-:22".into());
        add("-device", "virtio-net-pci,netdev=control,romfile=".into());
        add(
            "-netdev",
            match self.switch {
                None => "hubport,id=segment,hubid=1".into(),
                Some(switch) => format!(
                    "dgram,id=segment,local.type=unix,local.path={},remote.type=unix,remote.path={}",
                    file(&port(folder)),
                    file(switch)
                ),
            },
        );
        add("-device", "virtio-net-pci,netdev=segment,romfile=".into());
        add("-device", "virtio-rng-pci".into());
        add("-device", "vmgenid,guid=auto".into()); // makes a restored kernel reseed its random numbers
        add("-serial", format!("file:{}", file(&folder.join("console"))));
        for slot in 0..MAX_SHARES {
            let path = file(self.shares.get(slot).map_or(folder, |share| &share.folder));
            add("-fsdev", format!("local,id=share{slot},path={path},security_model=none,multidevs=remap"));
            add("-device", format!("virtio-9p-pci,fsdev=share{slot},mount_tag=share{slot}"));
        }
        if matches!(origin, Origin::Snapshot(_)) {
            add("-incoming", "defer".into());
        }
        args
    }

    /// Starts QEMU in a new folder. The processors do not run before [`Host::resume`].
    pub fn start(&self, index: u8, folder: &Path, origin: &Origin<'_>, leash: &Leash) -> Result<Host, Error> {
        let failed = |path: &Path| {
            let path = path.display().to_string();
            move |source| Error::File { path, source }
        };
        fs::create_dir_all(folder).map_err(failed(folder))?;
        let (base, format) = match origin {
            Origin::Boot => (self.image.join("root.ext4"), Base::Raw),
            Origin::Snapshot(snapshot) => (snapshot.join("root"), Base::Qcow2),
        };
        qcow2::create(&folder.join("root"), &base, format, recipe::ROOT_SIZE)?;
        let empty = self.shape.empty_disks().iter().map(|name| (name, recipe::SCRATCH_SIZE));
        let passed = iommu::DISKS.iter().filter(|_| self.shape.iommu).map(|name| (name, iommu::DISK_SIZE));
        for (name, size) in empty.chain(passed) {
            let disk = folder.join(name);
            File::create_new(&disk).and_then(|file| file.set_len(size)).map_err(failed(&disk))?;
        }
        let log = File::create(folder.join("qemu.log")).map_err(failed(folder))?;
        let (ours, theirs) = UnixStream::pair().map_err(failed(folder))?;
        let mut command = programs::command("qemu-system-x86_64");
        command.args(self.args(folder, origin));
        // TCG keeps its index of translated code on the heap, and reads it at most jumps.
        command.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1");
        command.args(["-S", "-chardev", "socket,id=qmp,fd=0", "-mon", "chardev=qmp,mode=control"]);
        // Such a host can be switched on again. The command runs in host 0, so the run ends with that one.
        if index > 0 {
            command.arg("-no-shutdown");
        }
        command.stdin(OwnedFd::from(theirs)).stdout(log.try_clone().map_err(failed(folder))?).stderr(log);
        let process = leash.start_host(&mut command).map_err(Error::Start)?;
        Ok(Host { index, folder: folder.to_owned(), process, socket: Some(ours), qmp: None })
    }
}

impl Host {
    /// Its host name.
    pub fn name(&self) -> String {
        format!("rig{}", self.index)
    }

    /// Its folder on this machine.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Restores the state of the snapshot, if the host started from one, and lets the processors run.
    pub fn resume(&mut self, origin: &Origin<'_>) -> Result<(), Error> {
        if let Origin::Snapshot(snapshot) = origin {
            self.talk(|qmp| qmp.restore(&snapshot.join("state")))?;
        }
        self.talk(|qmp| qmp.ask("cont", json!({}))).map(drop)
    }

    /// Stops the processors, saves memory and devices, and ends QEMU.
    pub fn save(&mut self, state: &Path) -> Result<(), Error> {
        self.talk(|qmp| qmp.ask("stop", json!({})))?;
        // QEMU's default limit is meant for networks.
        self.talk(|qmp| qmp.ask("migrate-set-parameters", json!({ "max-bandwidth": 1_u64 << 40 })))?;
        self.talk(|qmp| qmp.save(state))?;
        // `quit` makes QEMU close the disks properly. Its reply may get lost when QEMU ends.
        _ = self.talk(|qmp| qmp.ask("quit", json!({})));
        self.process.wait().map(drop).map_err(Error::End)
    }

    /// The TCP port of 127.0.0.1 that leads to the host's ssh server.
    pub fn control_port(&mut self) -> Result<u16, Error> {
        let arguments = json!({ "command-line": "info usernet" });
        let table = self.talk(|qmp| qmp.ask("human-monitor-command", arguments))?;
        parse_port(table.as_str().unwrap_or_default()).ok_or(Error::NoPort)
    }

    /// Whether QEMU has ended.
    pub fn ended(&mut self) -> bool {
        self.process.ended()
    }

    /// Takes the next step to start a host that is off. Returns whether this step has started it.
    pub fn switch_on(&mut self) -> Result<bool, Error> {
        // QEMU replies to a reset before it has made it, and refuses `cont` until then.
        match self.status()?.as_str() {
            "shutdown" => self.talk(|qmp| qmp.ask("system_reset", json!({}))).map(|_| false),
            "prelaunch" | "paused" => self.talk(|qmp| qmp.ask("cont", json!({}))).map(|_| true),
            _ => Ok(false),
        }
    }

    /// QEMU's name for the state of the machine, such as `running` or `shutdown`.
    fn status(&mut self) -> Result<String, Error> {
        let reply = self.talk(|qmp| qmp.ask("query-status", json!({})))?;
        Ok(reply.get("status").and_then(Value::as_str).unwrap_or_default().to_owned())
    }

    /// The text of `console` or `qemu.log`. It is empty if the file cannot be read.
    pub fn log(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.folder.join(name)).unwrap_or_default()).into_owned()
    }

    /// The end of QEMU's log and of the console.
    pub fn last_words(&self) -> String {
        let words = |name: &str| last_words(&self.log(name));
        format!("QEMU: {}\nconsole: {}", words("qemu.log"), words("console"))
    }

    /// Examines a host that does not respond: whether QEMU runs, where its processors are, and the end of its
    /// logs.
    pub fn autopsy(&mut self) -> Autopsy {
        if self.ended() {
            return Autopsy { hung: false, text: format!("QEMU has ended\n{}", self.last_words()) };
        }
        // The processors of a host that is off stay at one instruction too.
        let status = self.talk(|qmp| qmp.patience(Some(AUTOPSY))).and_then(|()| self.status());
        if status.is_ok_and(|status| status == "shutdown") {
            return Autopsy { hung: false, text: format!("the host is off\n{}", self.last_words()) };
        }
        let asked = self.talk(|qmp| {
            let mut samples = Vec::new();
            // Wait between the samples: a processor that hangs stays where it is, a slow one does not.
            for _ in 0..SAMPLES {
                let registers = json!({ "command-line": "info registers -a" });
                samples.push(qmp.ask("human-monitor-command", registers)?);
                std::thread::sleep(BETWEEN_SAMPLES);
            }
            Ok(samples)
        });
        let (hung, places) = match asked {
            Ok(samples) => {
                let samples: Vec<_> =
                    samples.iter().map(|text| places(text.as_str().unwrap_or_default())).collect();
                (hung(&samples), samples.concat())
            }
            Err(error) => (false, error.to_string()),
        };
        let how = if hung { "QEMU runs, a processor hangs" } else { "QEMU runs" };
        Autopsy { hung, text: format!("{how}\n{places}{}", self.last_words()) }
    }

    fn talk<T>(&mut self, talk: impl FnOnce(&mut Qmp) -> Result<T, qmp::Error>) -> Result<T, Error> {
        let result = match (&mut self.qmp, self.socket.take()) {
            (Some(qmp), _) => talk(qmp),
            (None, None) => Err(qmp::Error::Ended),
            (empty, Some(socket)) => Qmp::connect(socket).and_then(|qmp| talk(empty.insert(qmp))),
        };
        result.map_err(|source| Error::Talk { host: self.name(), log: self.last_words(), source })
    }
}

/// Finds the forwarded port in the table of `info usernet`: protocol with state, descriptor, address, port, …
fn parse_port(table: &str) -> Option<u16> {
    let line = table.lines().find(|line| line.contains("HOST_FORWARD"))?;
    line.split_whitespace().nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accel() -> Accel {
        Accel {
            args: ["-accel", "tcg", "-cpu", "max"],
            name: "tcg".into(),
            why: String::new(),
            emulated: true,
        }
    }

    #[test]
    fn the_forwarded_port_is_found() {
        let table = "Hub -1 (control):\r\n  Protocol[State]    FD  Source Address  Port   Dest. Address  Port \
                     RecvQ SendQ\r\n  TCP[HOST_FORWARD]  14       127.0.0.1 41233       10.0.2.15    22     0     0\r\n";
        assert_eq!(parse_port(table), Some(41233));
        assert_eq!(parse_port("nothing"), None);
    }

    #[test]
    fn a_snapshot_depends_on_the_size_of_the_host_and_not_on_shared_folders() {
        let (accel, image) = (accel(), Path::new("/image"));
        let shape = Shape { cpus: 2, mem: 1024, iommu: false, server: false };
        let plan = Plan { accel: &accel, shape: &shape, image, shares: &[], switch: None };
        let share = [Share { folder: "/x".into(), target: "/y".into(), read_only: false }];
        let shared = Plan { shares: &share, switch: Some(Path::new("/s")), ..plan };
        assert_eq!(plan.fingerprint(), shared.fingerprint());
        let more = Shape { cpus: 3, mem: 1024, iommu: false, server: false };
        assert_ne!(plan.fingerprint(), Plan { shape: &more, ..plan }.fingerprint());
    }

    #[test]
    fn an_emulated_host_has_an_additional_isolated_processor() {
        let shape = Shape { cpus: 2, mem: 512, iommu: false, server: false };
        let line = |accel: &Accel| {
            let image = Path::new("/i");
            let plan = Plan { accel, shape: &shape, image, shares: &[], switch: None };
            plan.args(Path::new("/run"), &Origin::Boot).join(" ")
        };
        assert!(line(&accel()).contains("-smp 3 ") && line(&accel()).contains("isolcpus=0"));
        let kvm = Accel { emulated: false, ..accel() };
        assert!(line(&kvm).contains("-smp 2 ") && !line(&kvm).contains("isolcpus"));
    }

    #[test]
    fn commas_in_folders_do_not_become_options() {
        let (accel, shape) = (accel(), Shape { cpus: 1, mem: 512, iommu: false, server: false });
        let share = [Share { folder: "/a,path=/etc".into(), target: "/y".into(), read_only: false }];
        let plan =
            Plan { accel: &accel, shape: &shape, image: Path::new("/i"), shares: &share, switch: None };
        let args = plan.args(Path::new("/run"), &Origin::Boot);
        assert!(args.iter().any(|arg| arg.contains("path=/a,,path=/etc,security_model")));
    }
}
