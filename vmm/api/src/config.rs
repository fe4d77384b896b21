//! Configuration of one VMM process.
//!
//! The VMM opens no path: each resource is an inherited descriptor with a name. [`VmConfig::descriptors`]
//! maps names to numbers; the other fields refer to names. The configuration itself arrives as JSON in the
//! descriptor whose number is given on the command line (`blixard-vmm --config-fd N`).

mod checks;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use crate::check::ConfigError;
use crate::cpu::CpuBaseline;
use crate::guest::GuestConfig;
use crate::id::VmId;
pub use crate::limits::{
    CMDLINE_MAX, CONFIG_BYTES_MAX, DISKS_MAX, DescriptorName, FILE_SYSTEMS_MAX, HOST_FUNCTIONS_MAX,
    MEMORY_MIB_MAX, MEMORY_MIB_MIN, NAME_MAX, NICS_MAX, PMEMS_MAX, QUEUE_PAIRS_MAX, TAG_MAX, VCPUS_MAX,
};
pub use crate::mac::{MacAddr, NotAMacAddr};
use crate::migration::Incoming;
use crate::rate::RateLimit;
use crate::snapshot::{MemoryConfig, RestoreConfig};
use crate::standby::Tracking;

/// The last argument of a VMM whose configuration has [`VmConfig::passthrough`]. The VMM applies its seccomp
/// filter before it reads the configuration, and allows the calls of VFIO only with this argument.
pub const PASSTHROUGH_ARGUMENT: &str = "--passthrough";

/// Configuration of one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VmConfig {
    /// Identity, which the VMM only repeats in its messages, status and exit record.
    pub vm: VmId,
    /// Number of vCPUs, 1 to [`VCPUS_MAX`].
    pub vcpus: u8,
    /// Guest memory in MiB, [`MEMORY_MIB_MIN`] to [`MEMORY_MIB_MAX`].
    pub memory_mib: u32,
    /// Descriptor of `/dev/kvm`.
    pub kvm: DescriptorName,
    /// Kernel: bzImage or ELF vmlinux. Empty for a VM that is restored or received.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kernel: DescriptorName,
    /// Initial RAM file system, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initramfs: Option<DescriptorName>,
    /// The program that the VMM appends to the initramfs as `/init`. Absent: the initramfs has its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub init: Option<DescriptorName>,
    /// Kernel command line, at most [`CMDLINE_MAX`] bytes of printable ASCII.
    #[serde(default)]
    pub cmdline: String,
    /// Instructions for `blixard-init`. The VMM passes them as `/blixard.json`, in an archive that it appends
    /// to the initramfs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestConfig>,
    /// Block devices, in the order in which the guest finds them.
    #[serde(default)]
    pub disks: Vec<DiskConfig>,
    /// Network devices, in the order in which the guest finds them.
    #[serde(default)]
    pub nics: Vec<NicConfig>,
    /// Streams between host and guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vsock: Option<VsockConfig>,
    /// Persistent memories, in the order in which the guest finds them (`/dev/pmem0`, …).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pmem: Vec<PmemConfig>,
    /// File systems that daemons of the host serve. With any, the memory is a shared file, and the VM can be
    /// neither saved nor restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_systems: Vec<FileSystemConfig>,
    /// PCI functions of the host. All memory is then pinned, and the VM cannot be saved or restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passthrough: Option<Box<PassthroughConfig>>,
    /// Entropy device.
    #[serde(default)]
    pub rng: bool,
    /// Rate limit of the entropy device.
    #[serde(default)]
    pub rng_limit: RateLimit,
    /// Memory balloon.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balloon: Option<BalloonConfig>,
    /// Serial console.
    #[serde(default)]
    pub console: ConsoleConfig,
    /// Listening SEQPACKET socket on which `control` requests arrive, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control: Option<DescriptorName>,
    /// File that receives one JSON [`crate::exit::ExitRecord`] when the VM ends, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_record: Option<DescriptorName>,
    /// Offer the one-byte boot timer at guest address 0xC000_0000 (the guest writes 123 when it has booted).
    #[serde(default)]
    pub boot_timer: bool,
    /// Where guest memory comes from.
    #[serde(default)]
    pub memory: MemoryConfig,
    /// An empty file on a tmpfs, which becomes the memory of a VM with `file_systems`. Absent: a memfd, which
    /// most hosts give no huge pages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_file: Option<DescriptorName>,
    /// `memory.swap.current` of a cgroup that may not swap. While it says 0, a copy of memory skips the pages
    /// that are not resident. Absent: it does so only if the host has no swap space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swap_counter: Option<DescriptorName>,
    /// CPU features that the guest may see. Absent: all features of the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<CpuBaseline>,
    /// Restore this snapshot instead of booting. vCPUs, memory and devices must match those of the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreConfig>,
    /// Receive the VM from another VMM instead of booting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incoming: Option<Incoming>,
    /// Connected SEQPACKET socket. With it the VMM is a [spare](crate::spare): it prepares what it can, also
    /// the memory of a template in `restore`, and then waits for the configuration of a VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<DescriptorName>,
    /// Record writes for a [standby](crate::standby) from the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Tracking>,
    /// Descriptor numbers by name. Each name is used exactly once above.
    pub descriptors: BTreeMap<DescriptorName, i32>,
}

impl VmConfig {
    /// A VM without devices. It still needs a kernel, or a snapshot to restore. `kvm` names the descriptor of
    /// `/dev/kvm`.
    pub fn new(vm: VmId, vcpus: u8, memory_mib: u32, kvm: impl Into<DescriptorName>) -> Self {
        Self {
            vm,
            vcpus,
            memory_mib,
            kvm: kvm.into(),
            kernel: String::new(),
            initramfs: None,
            init: None,
            cmdline: String::new(),
            guest: None,
            disks: vec![],
            nics: vec![],
            vsock: None,
            pmem: vec![],
            file_systems: vec![],
            passthrough: None,
            rng: false,
            rng_limit: RateLimit::default(),
            balloon: None,
            console: ConsoleConfig::default(),
            control: None,
            exit_record: None,
            boot_timer: false,
            memory: MemoryConfig::default(),
            memory_file: None,
            swap_counter: None,
            cpu: None,
            restore: None,
            incoming: None,
            handover: None,
            standby: None,
            descriptors: BTreeMap::new(),
        }
    }

    /// Whether the VM starts from a [template](crate::template).
    pub fn is_warm(&self) -> bool {
        self.restore.as_ref().is_some_and(|restore| restore.template)
    }

    /// Whether a [spare](crate::spare) without a template can run the VM.
    pub fn fits_blank_spare(&self) -> bool {
        self.passthrough.is_none() && self.pmem.is_empty() && !self.memory.write_rings
    }
}

/// One virtio-blk device over a raw file or block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskConfig {
    /// Name of the device for messages and counters.
    pub id: String,
    /// Virtio-blk serial number: 1 to 20 letters, digits, - and _. Absent: the id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// The backing file or block device; its size is a multiple of 512 bytes and not 0.
    pub backing: DescriptorName,
    /// Refuse writes. The descriptor may then be read-only.
    #[serde(default)]
    pub read_only: bool,
    /// Rate limit of the disk.
    #[serde(default)]
    pub limit: RateLimit,
}

/// One virtio-pmem device: a file or block device that is mapped into the guest's physical memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PmemConfig {
    /// Name of the device for messages and counters.
    pub id: String,
    /// The backing file or block device. It must not be empty. Unless `read_only` is set, its size must be a
    /// multiple of 2 MiB.
    pub backing: DescriptorName,
    /// The guest cannot write, and all VMs with this backing share one copy in the host's memory. The
    /// descriptor may then be read-only.
    #[serde(default)]
    pub read_only: bool,
}

/// One virtio-fs device, whose queues a vhost-user daemon such as virtiofsd serves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileSystemConfig {
    /// The name by which the guest mounts it: 1 to [`TAG_MAX`] printable ASCII characters.
    pub tag: String,
    /// STREAM socket that is connected to the daemon. The VM fails when the daemon closes it.
    pub socket: DescriptorName,
}

/// PCI functions of the host that the guest drives itself, through VFIO.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PassthroughConfig {
    /// The VFIO container, with an IOMMU of type 1 and without mappings.
    pub container: DescriptorName,
    /// The IOMMU groups in that container.
    pub groups: Vec<DescriptorName>,
    /// VFIO devices of these groups, in the order in which the guest finds them.
    pub functions: Vec<DescriptorName>,
}

/// The virtio-balloon device, through which the guest lends memory back to the host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BalloonConfig {
    /// Initial size in MiB, less than the memory of the VM.
    #[serde(default)]
    pub target_mib: u32,
    /// The guest takes memory back by itself before it runs out of memory.
    #[serde(default)]
    pub deflate_on_oom: bool,
    /// Interval in seconds at which the guest reports its memory statistics; 0 means never.
    #[serde(default)]
    pub statistics_s: u16,
    /// The guest continuously reports free pages, and the VMM releases them.
    #[serde(default)]
    pub free_page_reporting: bool,
    /// The guest can be asked to report its free pages once, and the VMM releases them.
    #[serde(default)]
    pub free_page_hinting: bool,
}

/// One virtio-net device over the descriptors of one TAP (IFF_TAP, IFF_NO_PI, IFF_VNET_HDR, 12-byte header).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NicConfig {
    /// Name of the device for messages and counters.
    pub id: String,
    /// The TAP queue. Empty: the nic is connected to nothing, like that of a template.
    pub tap: DescriptorName,
    /// Further queues of the same TAP (IFF_MULTI_QUEUE). The device has a pair of virtio queues for each
    /// queue of the TAP, at most [`QUEUE_PAIRS_MAX`] in all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_taps: Vec<DescriptorName>,
    /// Descriptors of `/dev/vhost-net`, none or one per queue of the TAP. With them the kernel passes the
    /// frames itself, and rate limits are not possible.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vhost: Vec<DescriptorName>,
    /// Hardware address, unicast.
    pub mac: MacAddr,
    /// Largest packet the guest may send, in bytes (virtio-net MTU).
    #[serde(default = "mtu_default")]
    pub mtu: u16,
    /// Limit on frames to the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receive_limit: Option<RateLimit>,
    /// Limit on frames from the guest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub send_limit: Option<RateLimit>,
}

fn mtu_default() -> u16 {
    1500
}

/// The virtio-vsock device. Host programs connect to the listener and write `CONNECT <port>\n`. The reply is
/// `OK <port>\n`; after it the connection is the stream to that port of the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VsockConfig {
    /// Context id of the guest, 3 or more.
    pub cid: u32,
    /// Listening STREAM socket for connections from the host.
    pub listener: DescriptorName,
    /// Connected SEQPACKET socket for streams that the guest opens to the host, except for the guest link.
    /// For each such stream, the VMM sends the port (four bytes, little-endian) together with the connected
    /// stream socket. Without this socket the VMM refuses these streams.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hook: Option<DescriptorName>,
    /// File that records the output of a workload without a terminal ([`crate::output`]), open for reading
    /// and writing, but not in append mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<DescriptorName>,
}

/// Where the serial console's output goes and where its input comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConsoleConfig {
    /// Output is appended to this file, if any. When the file has reached `log_bytes_max`, the VMM empties
    /// it, so that a chatty guest cannot fill the host's disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<DescriptorName>,
    /// Size in bytes at which the VMM empties the log; 0 means 8 MiB.
    #[serde(default)]
    pub log_bytes_max: u64,
    /// Listening STREAM socket. A client first receives the latest output (up to 64 KiB), then all new
    /// output. What it sends becomes console input. There is one client at a time; a new one replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener: Option<DescriptorName>,
    /// Use the process's own standard input and output (developer front end).
    #[serde(default)]
    pub stdio: bool,
}
