//! Settings of containers that need no action in a VM. Some of their values would, and those are refused.

/// Checks a value. The error is the reason and the next step.
pub type Check = fn(&str) -> Result<(), &'static str>;

/// Devices below `/dev` that the guest's kernel provides, and that are not tied to the host.
const GUEST_DEVICES: &str = "net net/tun fuse ppp loop-control null zero full random urandom tty";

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

/// The driver of volumes.
pub fn volume_driver(text: &str) -> Result<(), &'static str> {
    allow(matches!(text, "" | "local"), "volumes are on the host of their VM; leave it out")
}
