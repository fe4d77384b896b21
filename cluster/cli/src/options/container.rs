//! Options of `docker run` that need no action in a VM. Some of their values would, and those are refused.
//! Compose files have fields with the same values.

use blixard_api::attachments::{Attachments, Port};
use clap::{Arg, ArgAction, Args};

/// Checks a value. The error is the reason and the next step.
pub type Check = fn(&str) -> Result<(), &'static str>;

/// Options without a value.
const FLAGS: [&str; 4] = ["init", "oom-kill-disable", "disable-content-trust", "sig-proxy"];
/// Options of which each value is harmless.
const ANY_VALUE: &str = "blkio-weight blkio-weight-device cgroup-parent cgroupns cpu-period \
    cpu-rt-period cpu-rt-runtime cpu-shares cpuset-cpus cpuset-mems device-cgroup-rule isolation \
    kernel-memory log-opt memory-reservation memory-swap memory-swappiness userns";
/// Options of which some values are harmless.
const SOME_VALUES: [(&str, Check); 7] = [
    ("device", device),
    ("ipc", ipc),
    ("log-driver", log_driver),
    ("pid", pid),
    ("runtime", runtime),
    ("uts", uts),
    ("volume-driver", volume_driver),
];
/// Devices below `/dev` that the guest's kernel provides, and that are not tied to the host.
const GUEST_DEVICES: &str = "net net/tun fuse ppp loop-control null zero full random urandom tty";

/// The options of containers. The help does not list them.
#[derive(Debug, Args)]
#[command(args = harmless())]
pub struct ContainerOptions {
    /// Further port for --publish-all
    #[arg(long, hide = true)]
    expose: Vec<Port>,
}

impl ContainerOptions {
    /// Publishes the exposed ports if `-P` is given. Other VMs reach all ports anyway.
    pub fn add_to(&self, attachments: &mut Attachments) {
        for port in &self.expose {
            let is_same = |known: &Port| (known.vm, known.protocol) == (port.vm, port.protocol);
            if attachments.publish_exposed && !attachments.ports.iter().any(is_same) {
                attachments.ports.push(Port::anywhere(port.vm, port.count, port.protocol));
            }
        }
    }
}

fn harmless() -> Vec<Arg> {
    let option = |name: &'static str| Arg::new(name).long(name).hide(true).action(ArgAction::Append);
    let flags = FLAGS.map(|name| option(name).action(ArgAction::SetTrue));
    let any = ANY_VALUE.split(' ').map(|name| match name {
        "cpu-shares" => option(name).short('c'),
        _ => option(name).allow_negative_numbers(true),
    });
    let some = SOME_VALUES.map(|(name, check)| option(name).value_parser(check));
    flags.into_iter().chain(any).chain(some).collect()
}

fn allow(is_harmless: bool, otherwise: &'static str) -> Result<(), &'static str> {
    if is_harmless { Ok(()) } else { Err(otherwise) }
}

/// `HOST[:GUEST][:PERMISSIONS]`.
pub fn device(text: &str) -> Result<(), &'static str> {
    let mut parts = text.split(':').map(|part| part.trim_end_matches('/'));
    let source = parts.next().unwrap_or_default();
    allow(
        GUEST_DEVICES.split(' ').any(|name| source.strip_prefix("/dev/") == Some(name)),
        "a VM has its own /dev/net/tun and /dev/fuse, but no files of devices of the host; leave it out. \
        `blixard run` has --gpus and --accelerator for whole PCI devices",
    )?;
    allow(
        parts.all(|part| part == source || !part.starts_with('/')),
        "the device cannot have another path in a VM; use the same path twice",
    )
}

/// People ask for `host` to get more shared memory, which a VM has.
pub fn ipc(text: &str) -> Result<(), &'static str> {
    allow(
        matches!(text, "" | "none" | "private" | "shareable" | "host"),
        "VMs share no memory; run both programs in one VM",
    )
}

/// Drivers that keep the logs on the host.
pub fn log_driver(text: &str) -> Result<(), &'static str> {
    allow(
        matches!(text, "" | "json-file" | "local" | "journald" | "none"),
        "the host records the output and sends it nowhere; leave it out, and read `blixard logs -f`",
    )
}

/// The namespace of processes.
pub fn pid(text: &str) -> Result<(), &'static str> {
    allow(matches!(text, "" | "private"), "a VM sees only its own processes; leave it out")
}

/// Runtimes that only isolate a Linux program.
pub fn runtime(text: &str) -> Result<(), &'static str> {
    allow(
        text.is_empty() || ["runc", "crun", "runsc", "kata"].iter().any(|name| text.contains(name)),
        "a VM needs no runtime; leave it out. `blixard run --gpus` gives it GPUs",
    )
}

/// The namespace of the host name.
pub fn uts(text: &str) -> Result<(), &'static str> {
    allow(matches!(text, "" | "private"), "a VM has its own host name; set `hostname` instead")
}

fn volume_driver(text: &str) -> Result<(), &'static str> {
    allow(matches!(text, "" | "local"), "volumes are on the host of their VM; leave it out")
}
