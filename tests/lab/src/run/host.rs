//! Process 1 of a host. It assembles the host's files and becomes systemd, which it starts as
//! <https://systemd.io/CONTAINER_INTERFACE> describes.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use blixard_lab::{IMAGES, LAB_TARGET, SOURCE, SOURCE_TREE};
use caps::{CapSet, Capability};
use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, makedev, mknod, umask};

use crate::FOLDER;
use crate::mounts::{self, bind, bind_read_only, link, write};
use crate::options::{Options, Stage};

/// The lab's cgroups have no controllers, and its VMM prepares nothing as a spare.
pub const AGENT_SETTINGS: &str = "BLIXARD_AGENT_NO_LIMITS=true BLIXARD_AGENT_SPARE_VMMS=0";

/// These capabilities act on the whole machine. Without them, a test cannot change it by accident.
const WITHHELD: [Capability; 11] = [
    Capability::CAP_AUDIT_CONTROL,
    Capability::CAP_AUDIT_READ,
    Capability::CAP_MAC_ADMIN,
    Capability::CAP_MKNOD,
    Capability::CAP_SYSLOG,
    Capability::CAP_SYS_BOOT,
    Capability::CAP_SYS_MODULE,
    Capability::CAP_SYS_RAWIO,
    Capability::CAP_SYS_TIME,
    Capability::CAP_SYS_TTY_CONFIG,
    Capability::CAP_WAKE_ALARM,
];
const LOOP_DEVICES: u64 = 128;
const DEVICES: [(&str, u64, u64); 8] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
    ("net/tun", 10, 200),
    ("fuse", 10, 229),
];
/// The units that a host starts. Debian's other units set up hardware, or redo setup that the image has.
/// Without `tmp.mount`, a later service could start that unit and hide the files of a test.
const TARGET: &str =
    "[Unit]\nAllowIsolate=yes\nWants=systemd-journald.service dbus.socket ssh.service tmp.mount\n";
/// The folders that enable Debian's other units.
const HIDDEN: [&str; 5] = [
    "usr/lib/systemd/system/sysinit.target.wants",
    "usr/lib/systemd/system/sockets.target.wants",
    "usr/lib/systemd/system/local-fs.target.wants",
    "usr/lib/systemd/system-generators",
    "etc/systemd/system/sysinit.target.wants",
];

/// The address of a host on `eth1`.
pub fn address(index: u8) -> String {
    format!("10.77.0.{}", u16::from(index) + 1)
}

/// Returns only if the host cannot start.
pub fn boot(options: &Options) -> Result<u8> {
    write(format!("{FOLDER}/cgroup/rig{}/cgroup.procs", options.index), "0")?;
    unshare(CloneFlags::CLONE_NEWCGROUP).context("cannot create a cgroup namespace")?;
    enter_disk(options.stage)?;
    mount_kernel()?;
    create_devices(options.index)?;
    bind_read_only(SOURCE_TREE, &format!(".{SOURCE}"))?;
    bind_read_only(format!("{FOLDER}/images"), &format!(".{IMAGES}"))?;
    for share in &options.share {
        let target = format!(".{}", share.target);
        if share.read_only { bind_read_only(&share.folder, &target) } else { bind(&share.folder, &target) }?;
    }
    nix::unistd::pivot_root(".", ".").context("cannot change the root")?;
    umount2(".", MntFlags::MNT_DETACH).context("cannot unmount the old root")?;
    mounts::make_shared()?;
    configure(options)?;
    for capability in WITHHELD {
        caps::drop(None, CapSet::Bounding, capability)
            .with_context(|| format!("cannot drop {capability}"))?;
    }
    caps::clear(None, CapSet::Inheritable).context("cannot drop inheritable capabilities")?;
    let mut systemd = Command::new("/sbin/init");
    Err(systemd.arg("systemd.unit=lab.target").env_clear().env("container", "blixard-lab").exec())
        .context("cannot run systemd")
}

/// Mounts the root file system, and makes it the current folder. What the host writes stays in memory.
fn enter_disk(stage: Stage) -> Result<()> {
    let disk = format!("{FOLDER}/disk");
    mounts::new("tmpfs", &disk, "size=8G,mode=755")?;
    mounts::create_folder(format!("{disk}/upper"))?;
    mounts::create_folder(format!("{disk}/work"))?;
    let layers = match stage {
        Stage::Bare => &["programs"][..],
        Stage::Unpacked => &["installed", "programs"],
        Stage::Loaded | Stage::Ready => &["imported", "installed", "programs"],
    };
    let layers: Vec<String> = layers.iter().map(|layer| format!("{FOLDER}/blixard/{layer}")).collect();
    let lower = format!("{}:{FOLDER}/debian", layers.join(":"));
    let root = format!("{FOLDER}/root");
    mounts::new("overlay", &root, &format!("lowerdir={lower},upperdir={disk}/upper,workdir={disk}/work"))?;
    std::env::set_current_dir(root).context("cannot enter the host's root")
}

/// Of the kernel's settings, a host can change only those of its own network.
fn mount_kernel() -> Result<()> {
    mounts::new("proc", "proc", "")?;
    bind("proc/sys/net", "proc/sys/net")?;
    for path in ["proc/sys", "proc/sysrq-trigger", "proc/irq", "proc/bus"] {
        if Path::new(path).exists() {
            bind_read_only(path, path)?;
        }
    }
    let boot_id = format!("{FOLDER}/disk/boot_id");
    write(&boot_id, &uuid()?)?;
    bind_read_only(boot_id, "proc/sys/kernel/random/boot_id")?;
    mounts::new("sysfs", "sys", "")?;
    mounts::make_read_only("sys")?;
    mounts::new("cgroup2", "sys/fs/cgroup", "")?;
    mounts::new("tmpfs", "run", "mode=755")
}

fn create_devices(index: u8) -> Result<()> {
    mounts::new("tmpfs", "dev", "mode=755")?;
    mounts::new("devpts", "dev/pts", "newinstance,ptmxmode=666,mode=620,gid=5")?;
    link("pts/ptmx", "dev/ptmx")?;
    mounts::create_folder("dev/net")?;
    let usual = umask(Mode::empty());
    for (name, major, minor) in DEVICES {
        mknod(
            &Path::new("dev").join(name),
            SFlag::S_IFCHR,
            Mode::from_bits_truncate(0o666),
            makedev(major, minor),
        )
        .with_context(|| format!("cannot create /dev/{name}"))?;
    }
    // For shared volumes. The kernel hands out the lowest free device of the whole machine.
    let loops = (0..LOOP_DEVICES).map(|number| (format!("loop{number}"), SFlag::S_IFBLK, makedev(7, number)));
    for (name, kind, device) in loops.chain([("loop-control".into(), SFlag::S_IFCHR, makedev(10, 237))]) {
        mknod(&Path::new("dev").join(&name), kind, Mode::S_IRUSR | Mode::S_IWUSR, device)
            .with_context(|| format!("cannot create /dev/{name}"))?;
    }
    umask(usual);
    let console = format!("{FOLDER}/console{index}");
    write(&console, "")?;
    bind(console, "dev/console")?;
    bind(format!("{FOLDER}/kvm"), "dev/kvm")
}

/// Gives the host the name and the addresses that it would have in the rig.
fn configure(options: &Options) -> Result<()> {
    let index = options.index;
    write("/etc/hostname", &format!("rig{index}\n"))?;
    write("/etc/machine-id", &uuid()?.replace('-', ""))?;
    let hosts: Vec<String> =
        (0..options.hosts).map(|other| format!("{} rig{other}\n", address(other))).collect();
    write("/etc/hosts", &format!("127.0.0.1 localhost\n{}", hosts.concat()))?;
    write("/etc/rig/segment", &format!("52:54:00:77:00:{:02x} {}/24\n", index + 1, address(index)))?;
    write(
        "/etc/systemd/system.conf.d/lab.conf",
        &format!("[Manager]\nDefaultEnvironment={AGENT_SETTINGS} {}\n", blixard_lab::SMALL_DEFAULTS),
    )?;
    write(LAB_TARGET, TARGET)?;
    // The lab has no name server. Without the route, each query would wait for a timeout.
    let network = "rig-network control; rig-network segment; ip route add unreachable 10.0.2.3";
    // The other nodes get their state when they join the first one.
    let state = if index == 0 { "" } else { "var/lib/blixard/node" };
    let script = format!("{network}; cd /; rm -rf {} {state}", HIDDEN.join(" "));
    crate::output(Command::new("/bin/sh").args(["-ec", &script]).env_clear()).map(drop)
}

fn uuid() -> Result<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/uuid").context("cannot read a random id")
}
