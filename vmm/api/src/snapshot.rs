//! Snapshots: the source of a restored VM, kinds of guest memory, and results.

use serde::{Deserialize, Serialize};

use crate::check::{ConfigError, check};
use crate::limits::DescriptorName;

/// Maximum number of descriptors that one control message carries.
pub const DESCRIPTORS_MAX: usize = 8;
/// Largest file with a working set, in bytes.
pub const WORKING_SET_BYTES_MAX: usize = 1 << 20;

/// The files of a snapshot. State and memory belong to the same moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotFiles {
    /// The state file.
    pub state: DescriptorName,
    /// The memory file.
    pub memory: DescriptorName,
}

/// How a restored VM gets its memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Paging {
    /// The memory file is mapped; a page is read when it is first used, and copied when it is first written.
    #[default]
    Map,
}

/// Source of a restored VM. Devices, consoles and sockets come from the [`crate::VmConfig`]: each device of
/// the snapshot uses what the configuration lists under the same id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreConfig {
    /// The snapshot.
    pub snapshot: SnapshotFiles,
    /// Agents of the last release send an empty list.
    #[serde(default, skip_serializing)]
    pub bases: [u8; 0],
    /// They also send this.
    #[serde(default, skip_serializing)]
    pub paging: Paging,
    /// A recorded working set. Its pages are loaded before the guest resumes. For a template, the written
    /// pages are copied, and a spare also maps the whole set into the guest. A second trial start gets the
    /// result of the first here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_set: Option<DescriptorName>,
    /// Let the guest's kvmclock include the time since the snapshot. Otherwise it continues from where it
    /// was.
    #[serde(default)]
    pub clock_went_on: bool,
    /// Leave the VM paused.
    #[serde(default)]
    pub paused: bool,
    /// The snapshot is a [template](crate::template). Its guest gets the command line and the guest
    /// configuration of this VM. Devices are matched by their order instead of their ids. With
    /// [`MemoryConfig::track_writes`], the VM records its working set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub template: bool,
    /// The VM continues after a suspension, and no other copy of it runs. The guest keeps its identity, its
    /// generation id and its connections; init only gets the time. Readiness and health carry over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub same_vm: bool,
}

impl RestoreConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        check(!(self.template && self.paused), "restore.template", || "excludes a pause".into())?;
        check(!(self.template && self.same_vm), "restore.same_vm", || "excludes a template".into())
    }

    pub(crate) fn descriptor_uses(&self) -> Vec<(String, &str)> {
        let mut uses: Vec<(String, &str)> = vec![];
        uses.push(("restore.snapshot.state".to_owned(), &self.snapshot.state));
        uses.push(("restore.snapshot.memory".to_owned(), &self.snapshot.memory));
        uses.extend(self.working_set.as_deref().map(|name| ("restore.working_set".to_owned(), name)));
        uses
    }
}

/// The kind of guest memory, and how it is tracked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemoryConfig {
    /// Use pages of 2 MiB from the host's pool (`hugetlbfs`), which must have enough of them.
    #[serde(default)]
    pub huge_pages: bool,
    /// Allow transparent huge pages, also on hosts that use them only on request (`madvise`). A restored VM
    /// then tracks writes only with [`Self::track_writes`], because KVM tracks small pages.
    #[serde(default)]
    pub transparent_huge_pages: bool,
    /// Share equal pages between VMs: the host may merge them (KSM), and kernel and initramfs are mapped from
    /// their files instead of read. This rules out huge pages and makes the start slower. VMs that share
    /// pages can find that out by timing.
    #[serde(default)]
    pub merge: bool,
    /// Track which pages a restored VM writes, for its working set.
    #[serde(default)]
    pub track_writes: bool,
    /// Let KVM record written pages in one ring per vCPU instead of a bitmap of all memory. That is cheaper
    /// to read when memory is large and few pages are written. The host's KVM must support it (Linux 5.11).
    #[serde(default)]
    pub write_rings: bool,
    /// Keep memory in a file, which other processes can map. This rules out transparent huge pages on most
    /// hosts, and so makes the start slower.
    #[serde(default)]
    pub fork_ready: bool,
}

/// Which memory a snapshot has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotKind {
    /// All pages that are not zero.
    Full,
}

/// Result of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMade {
    /// Its id, random, in hexadecimal.
    pub id: String,
    /// Bytes of memory that were written.
    pub memory_bytes: u64,
    /// Bytes of state.
    pub state_bytes: u64,
    /// How long the vCPUs were stopped for it, in microseconds; absent if the VM was already paused.
    #[serde(default)]
    pub pause_us: Option<u64>,
}

/// Bytes of memory that one [`crate::control::Request::PreCopy`] copies. When less is left, writing the rest
/// pauses the VM for about a millisecond.
pub const PRE_COPY_PIECE: u64 = 4 << 20;

/// Size in bytes of the disk pieces that [`crate::control::Request::TakeWritten`] reports.
pub const DISK_PIECE: u64 = 64 << 10;

/// Copies a VM's memory ahead while the VM runs, until a snapshot has little left to write. The VMM slows
/// down a guest that writes faster, so that this needs at most about three times the VM's memory. It gives up
/// after four. `ask` sends one [`crate::control::Request::PreCopy`] and returns the bytes left.
///
/// # Errors
/// That of `ask`.
pub fn pre_copy<E>(mut ask: impl FnMut() -> Result<u64, E>) -> Result<(), E> {
    let mut left = ask()?;
    let mut pieces = 4 * (left / PRE_COPY_PIECE);
    while left > PRE_COPY_PIECE && pieces > 0 {
        left = ask()?;
        pieces -= 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copying_ahead_ends_when_little_is_left_and_with_guests_that_write_faster() {
        let asked = |lefts: &mut dyn Iterator<Item = u64>| {
            let mut count = 0;
            let done = pre_copy(|| {
                count += 1;
                lefts.next().ok_or("no reply")
            });
            (count, done)
        };
        let piece = PRE_COPY_PIECE;
        assert_eq!(asked(&mut [piece].into_iter()), (1, Ok(())));
        assert_eq!(asked(&mut [6 * piece, 5 * piece, 9 * piece, 0].into_iter()), (4, Ok(())));
        assert_eq!(asked(&mut std::iter::repeat(10 * piece)), (41, Ok(())));
        assert_eq!(asked(&mut [10 * piece].into_iter()), (2, Err("no reply")));
    }
}
