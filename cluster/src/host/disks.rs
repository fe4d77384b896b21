//! What the kernel has counted for the disks of this host.

use std::collections::BTreeMap;
use std::path::Path;

use crate::usage::speed::DiskCounters;

/// Bytes of a sector in `/proc/diskstats`. It is the same for all disks.
const SECTOR: u64 = 512;

/// The counters of one disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Bytes that were read.
    pub read_bytes: u64,
    /// Bytes that were written.
    pub written_bytes: u64,
    /// Both together, and their times.
    pub work: DiskCounters,
}

/// Reads the disks by their names. This blocks.
pub fn read() -> BTreeMap<String, Disk> {
    // Partitions and the like pass on what a device has counted already. Each volume of a thin pool is a
    // `dm-` device, and the name saves a lookup for each.
    let is_disk =
        |name: &str| !name.starts_with("dm-") && Path::new("/sys/block").join(name).join("device").exists();
    parse(&std::fs::read_to_string("/proc/diskstats").unwrap_or_default(), is_disk)
}

/// Reads lines `MAJOR MINOR NAME READS MERGED SECTORS MS WRITES MERGED SECTORS MS ACTIVE BUSY-MS …`
/// (Documentation/admin-guide/iostats.rst of Linux).
pub(super) fn parse(text: &str, is_disk: impl Fn(&str) -> bool) -> BTreeMap<String, Disk> {
    let disk = |line: &str| {
        let mut words = line.split_ascii_whitespace().skip(2);
        let name = words.next().filter(|name| is_disk(name))?;
        let numbers: Vec<u64> = words.map_while(|word| word.parse().ok()).collect();
        let [reads, _, read, read_ms, writes, _, written, write_ms, _, busy_ms] = *numbers.first_chunk()?;
        let [read_bytes, written_bytes] = [read, written].map(|sectors| sectors.saturating_mul(SECTOR));
        let work = DiskCounters {
            requests: reads.saturating_add(writes),
            bytes: read_bytes.saturating_add(written_bytes),
            waited_ms: read_ms.saturating_add(write_ms),
            busy_ms,
        };
        Some((name.to_owned(), Disk { read_bytes, written_bytes, work }))
    };
    text.lines().filter_map(disk).collect()
}
