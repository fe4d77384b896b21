//! How full a thin pool is, as the kernel reports it, and what follows from that.

use super::Space;
use super::layout::BLOCK_BYTES;

/// Thresholds for one kind of space in a pool, in percent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Bounds {
    /// From here on the operator is warned.
    filling: u64,
    /// From here on no new disks and copies are created.
    full: u64,
}

const DATA: Bounds = Bounds { filling: 80, full: 95 };
/// Existing disks need more metadata whenever they write to a block that they share with a copy. The rest
/// is reserved for this.
const METADATA: Bounds = Bounds { filling: 50, full: 70 };

/// The state of a pool as the kernel reports it: used blocks and all blocks, of metadata and data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filled {
    metadata: (u64, u64),
    data: (u64, u64),
    writable: bool,
    /// The kernel has found errors in the metadata, and changes nothing in it before a check.
    pub needs_check: bool,
}

impl Filled {
    /// Parses the status of a `thin-pool` target (Linux
    /// `Documentation/admin-guide/device-mapper/thin-provisioning.rst`).
    pub fn parse(status: &str) -> Option<Self> {
        let mut words = status.split(' ').skip(1);
        let mut pair = || {
            let (used, all) = words.next()?.split_once('/')?;
            Some((used.parse().ok()?, all.parse().ok()?))
        };
        let (metadata, data) = (pair()?, pair()?);
        let writable = words.nth(1)? == "rw";
        Some(Self { metadata, data, writable, needs_check: words.any(|word| word == "needs_check") })
    }

    /// For data and for metadata: how a message names it, how full it is in percent, and its thresholds.
    fn kinds(self) -> [(&'static str, u64, Bounds); 2] {
        let percent = |(used, all): (u64, u64)| used.saturating_mul(100) / all.max(1);
        [("", percent(self.data), DATA), ("the metadata of ", percent(self.metadata), METADATA)]
    }

    /// Whether no new disks and copies are created.
    pub fn is_full(self) -> bool {
        self.kinds().iter().any(|(_, percent, bounds)| *percent >= bounds.full)
    }

    /// The space for data, or less if metadata is scarcer: nothing if the metadata is full, and all if half
    /// of it is left.
    pub fn space(self) -> Space {
        let (used, all) = self.data;
        let (metadata, all_metadata) = self.metadata;
        let usable = all_metadata.saturating_mul(METADATA.full) / 100;
        let left =
            u128::from(usable.saturating_sub(metadata)) * 2 * u128::from(all) / u128::from(usable.max(1));
        let free = all.saturating_sub(used).min(u64::try_from(left).unwrap_or(u64::MAX));
        let bytes = |blocks: u64| blocks.saturating_mul(BLOCK_BYTES);
        Space { bytes: bytes(all), free_bytes: bytes(free) }
    }

    /// A problem of the pool on `drive` that the operator must fix.
    pub fn problem(self, drive: &std::path::Display<'_>) -> Option<String> {
        if self.needs_check {
            return Some(format!(
                "the metadata of the thin pool on {drive} needs a check. Until then the pool can be neither written nor enlarged. The steps are \
                 in docs/how-to/use-a-thin-pool.md"
            ));
        }
        if !self.writable {
            return Some(format!(
                "the thin pool on {drive} cannot be written, because it is full. VMs that need room are paused: remove VMs, or make the \
                 disk larger and start the agent again"
            ));
        }
        let scarce = self.kinds().into_iter().filter(|(_, percent, bounds)| *percent >= bounds.filling);
        let (what, percent, Bounds { full, .. }) =
            scarce.max_by_key(|(_, percent, bounds)| percent * 100 / bounds.full)?;
        Some(format!(
            "{what}the thin pool on {drive} is {percent} % full, and it creates no new volumes from {full} % on: remove VMs, or make the disk \
             larger and start the agent again"
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_state_of_a_pool_is_understood_and_so_is_none() {
        let status = "1 141/4096 950/1000 - rw discard_passdown queue_if_no_space - 1024 ";
        let filled = Filled::parse(status).unwrap();
        assert_eq!(
            filled,
            Filled { metadata: (141, 4096), data: (950, 1000), writable: true, needs_check: false }
        );
        assert!(filled.is_full());
        let full = "1 141/4096 1000/1000 - out_of_data_space no_discard_passdown error_if_no_space - 1024";
        let told = Filled::parse(full).unwrap().problem(&Path::new("/dev/vdb").display()).unwrap();
        assert!(told.contains("it is full") && told.contains("paused"), "{told}");
        let wrong = "1 141/4096 10/1000 - ro discard_passdown queue_if_no_space needs_check 1024 ";
        let told = Filled::parse(wrong).unwrap().problem(&Path::new("/dev/vdb").display()).unwrap();
        assert!(told.contains("needs a check"), "{told}");
        for none in ["", "Fail", "Error", "1 2", "1 2/3 4/5", "1 2/3 x/5 - rw"] {
            assert_eq!(Filled::parse(none), None, "{none}");
        }
    }

    #[test]
    fn whichever_room_is_scarcer_is_told_and_stops_new_volumes() {
        let drive = Path::new("/dev/vdb").display();
        let of = |metadata, data| {
            let (metadata, data) = ((metadata, 1000), (data, 1000));
            let filled = Filled { metadata, data, writable: true, needs_check: false };
            let free = filled.space().free_bytes / BLOCK_BYTES;
            (free, filled.is_full(), filled.problem(&drive).unwrap_or_default())
        };
        assert_eq!(of(10, 100), (900, false, String::new()));
        assert_eq!(of(340, 100), (900, false, String::new()), "volumes that share nothing fill a third");
        let (free, full, problem) = of(600, 100);
        assert!(
            free == 285 && !full && problem.contains("metadata") && problem.contains("60 % full"),
            "{problem}"
        );
        let (free, full, problem) = of(700, 100);
        assert!(free == 0 && full && problem.contains("from 70 % on"), "{problem}");
        let (free, full, problem) = of(300, 950);
        assert!(
            free == 50 && full && !problem.contains("metadata") && problem.contains("95 % full"),
            "{problem}"
        );
    }
}
