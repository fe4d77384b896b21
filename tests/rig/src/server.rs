//! A host that is built like a server: two NUMA nodes, two threads per core, and disks with 4 KiB sectors.

/// The file behind the disk for Blixard's state, in the host's folder.
pub const STATE_DISK: &str = "state";
/// Properties of QEMU's device for a disk that refuses smaller requests.
pub const SECTORS: &str = ",logical_block_size=4096,physical_block_size=4096";

/// Creates the file system for Blixard's state. A snapshot does not keep this disk.
///
/// QEMU describes threads only in CPUID leaf 0xB. Older kernels ignore that leaf on its AMD processor.
pub const SETUP: &str = "grep -qx 1 /sys/devices/system/cpu/smt/active ||
        { echo the kernel of this host sees no threads: use Debian 13; exit 1; }
    mkfs.xfs -qK /dev/vdc
    echo /dev/vdc /var/lib/blixard xfs noatime 0 0 >>/etc/fstab
    mkdir -p /var/lib/blixard; mount /var/lib/blixard\n";

/// QEMU's options for processors and memory. The nodes are equal, so the number of processors is rounded up.
pub fn options(cpus: u8, mem: u32) -> Vec<(&'static str, String)> {
    let cores = u32::from(cpus).div_ceil(4);
    let mut options = vec![("-smp", format!("sockets=2,cores={cores},threads=2"))];
    for (node, size) in [mem / 2, mem.div_ceil(2)].into_iter().enumerate() {
        options.extend([
            ("-object", format!("memory-backend-ram,id=ram{node},size={size}M,reserve=off")),
            ("-numa", format!("node,nodeid={node},memdev=ram{node}")),
            ("-numa", format!("cpu,node-id={node},socket-id={node}")),
        ]);
    }
    options
}
