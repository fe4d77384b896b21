//! The limits of a configuration, and the names of its descriptors.

/// Longest payload of a record on the guest link, in bytes.
pub(crate) const LINK_PAYLOAD_MAX: usize = 512;
/// Maximum number of vCPUs of one VM.
pub const VCPUS_MAX: u8 = 32;
/// Smallest memory of one VM in MiB. A kernel does not fit into less.
pub const MEMORY_MIB_MIN: u32 = 16;
/// Largest memory of one VM in MiB (1 TiB).
pub const MEMORY_MIB_MAX: u32 = 1 << 20;
/// Longest kernel command line in bytes, without the final NUL (`COMMAND_LINE_SIZE` of Linux x86).
pub const CMDLINE_MAX: usize = 2047;
/// Maximum number of disks of one VM.
pub const DISKS_MAX: usize = 16;
/// Maximum number of persistent memories of one VM.
pub const PMEMS_MAX: usize = 8;
/// Maximum number of virtio-fs devices of one VM.
pub const FILE_SYSTEMS_MAX: usize = 16;
/// Longest tag of a virtio-fs device in bytes (virtio 1.3 section 5.11.4).
pub const TAG_MAX: usize = 36;
/// Maximum number of PCI functions of the host that one VM gets.
pub const HOST_FUNCTIONS_MAX: usize = 16;
/// Maximum number of nics of one VM.
pub const NICS_MAX: usize = 8;
/// Maximum number of TAP queues of one nic. Each has its own pair of virtio queues.
pub const QUEUE_PAIRS_MAX: usize = 8;
/// Largest configuration in bytes that a VMM reads.
pub const CONFIG_BYTES_MAX: usize = 1 << 20;
/// Longest descriptor name, id or serial number in bytes (a virtio-blk serial number has 20, virtio 1.3
/// section 5.2.6).
pub const NAME_MAX: usize = 20;

/// Name of an inherited descriptor, for example `kernel` or `disk-root`.
pub type DescriptorName = String;
