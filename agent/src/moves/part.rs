//! Where a part is on this host, and which of its ranges have data.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use blixard_agent_api::moves::{DIRECT_ALIGNMENT, FileKind, MoveReply, PartName, RANGES_MAX};
use blixard_vmm_api::VmId;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek64};

use crate::disk::Saved;
use crate::error::sentence;
use crate::holes::Finder;
use crate::host::Host;
use crate::launch::{CONSOLE_LOG, OUTPUT_LOG};
use crate::snapshot::moved;
use crate::{disk, saved};

/// How often to ask a thin pool how much a volume uses, and by how much the pause grows. It gives no answer
/// while another thread changes the pool.
const POOL_TRIES: u32 = 5;
const POOL_PAUSE: Duration = Duration::from_millis(50);

/// The place of a part.
#[derive(Debug)]
pub enum Place {
    /// A named volume, or the disk of a VM.
    Volume(VmId),
    /// The copy of a disk in a snapshot.
    Saved(Saved),
    /// A file in the state folder.
    File(PathBuf),
}

impl Place {
    /// The place of the part with this name.
    pub fn of(host: &Host, name: PartName) -> Self {
        let (of, kind) = match name {
            PartName::Disk(id) => return Self::Volume(id),
            PartName::Shared(id) => return Self::Volume(id.untyped()),
            PartName::Saved { snapshot, mount } => return Self::Saved(moved::copy(host, snapshot, mount)),
            PartName::File { of, kind } => (of, kind),
        };
        let ([state, memory], [snapshot_state, snapshot_memory]) =
            (saved::paths(&host.config, of), moved::files(host, of));
        Self::File(match kind {
            FileKind::ConsoleLog => host.config.files_of(of).join(CONSOLE_LOG),
            FileKind::OutputLog => host.config.files_of(of).join(OUTPUT_LOG),
            FileKind::State => state,
            FileKind::Memory => memory,
            FileKind::SnapshotState => snapshot_state,
            FileKind::SnapshotMemory => snapshot_memory,
        })
    }

    /// Opens the part, without a lock. A device is opened with `O_DIRECT`: its page cache would hide the
    /// writes of a guest, and accept writes to a full pool.
    pub fn open(&self, host: &Host, writable: bool) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(writable);
        let opened = match self {
            Self::File(path) => return options.open(path),
            Self::Volume(id) => host.disks.open_to_read(*id),
            Self::Saved(saved) => host.disks.open_saved(saved),
        };
        let file = File::from(opened.map_err(|error| match error {
            disk::DiskError::Io { source, .. } => source,
            other => io::Error::other(sentence(&other)),
        })?);
        if !file.metadata()?.is_file() {
            options.custom_flags(libc::O_DIRECT);
        }
        options.open(format!("/proc/self/fd/{}", file.as_raw_fd()))
    }

    /// About how many bytes of this part are not in holes. `file` is the open part.
    pub fn used_bytes(&self, host: &Host, file: &File, size_bytes: u64) -> io::Result<u64> {
        let data = file.metadata()?;
        let in_pool = |id: VmId| {
            (0..POOL_TRIES).find_map(|tries| {
                thread::sleep(POOL_PAUSE * tries);
                host.disks.used_bytes(id)
            })
        };
        let used = match self {
            Self::Volume(id) | Self::Saved(Saved { snapshot: id, .. }) if !data.is_file() => in_pool(*id),
            // The kernel counts in units of 512 bytes, whatever the block size.
            _ => Some(data.blocks().saturating_mul(512)),
        };
        Ok(used.unwrap_or(size_bytes).min(size_bytes))
    }
}

/// The snapshot to which a part belongs.
pub fn snapshot_of(name: PartName) -> Option<VmId> {
    match name {
        PartName::Saved { snapshot, .. } => Some(snapshot),
        PartName::File { of, kind: FileKind::SnapshotState | FileKind::SnapshotMemory } => Some(of),
        PartName::File { .. } | PartName::Disk(_) | PartName::Shared(_) => None,
    }
}

/// The named volume or the disk of a VM that a part is.
pub fn volume_of(name: PartName) -> Option<VmId> {
    match name {
        PartName::Disk(id) => Some(id),
        PartName::Shared(id) => Some(id.untyped()),
        PartName::File { .. } | PartName::Saved { .. } => None,
    }
}

/// Whether a part is a disk, which may be in a thin pool.
pub fn is_disk(name: PartName) -> bool {
    !matches!(name, PartName::File { .. })
}

/// A part for messages.
pub fn label(name: PartName) -> String {
    match name {
        PartName::Disk(id) => format!("the disk {id}"),
        PartName::Shared(id) => format!("the shared volume {id}"),
        PartName::Saved { snapshot, mount: None } => format!("the disk in the snapshot {snapshot}"),
        PartName::Saved { snapshot, mount: Some(index) } => {
            format!("mount {index} in the snapshot {snapshot}")
        }
        PartName::File { of, kind: FileKind::ConsoleLog } => format!("the console log of {of}"),
        PartName::File { of, kind: FileKind::OutputLog } => format!("the output of {of}"),
        PartName::File { of, kind: FileKind::State | FileKind::SnapshotState } => {
            format!("the state of {of}")
        }
        PartName::File { of, kind: FileKind::Memory | FileKind::SnapshotMemory } => {
            format!("the memory of {of}")
        }
    }
}

/// Like [`used`], for a disk to which a guest writes. The ranges have more holes in them.
pub fn used_beside_guest(file: &File, from: u64, end: u64) -> io::Result<MoveReply> {
    if !file.metadata()?.is_file() {
        return used(file, from, end);
    }
    let found = Finder::beside_guest(file).data(file, from..end).take(RANGES_MAX);
    let ranges =
        found.map(|data| data.map(|it| (it.start, it.end - it.start))).collect::<io::Result<Vec<_>>>()?;
    let behind = ranges.last().map(|(begin, length)| begin + length);
    Ok(MoveReply::Ranges { next: behind.filter(|at| ranges.len() == RANGES_MAX && *at < end), ranges })
}

/// The ranges from `from` to before `end` that may have data. A device does not tell where its holes are.
pub fn used(file: &File, from: u64, end: u64) -> io::Result<MoveReply> {
    let is_file = file.metadata()?.is_file();
    let seek = |at: u64, whence| match lseek64(file, at.cast_signed(), whence) {
        Ok(found) => Ok(found.cast_unsigned().min(end)),
        // No data after this point.
        Err(Errno::ENXIO) => Ok(end),
        Err(errno) => Err(io::Error::from(errno)),
    };
    let (mut ranges, mut at) = (vec![], from);
    while at < end && ranges.len() < RANGES_MAX {
        let data = if is_file { seek(at, Whence::SeekData)? } else { at };
        if data == end {
            at = end;
            break;
        }
        // A guest may have discarded the block meanwhile, which must not end the search.
        let hole = if is_file { seek(data, Whence::SeekHole)?.max(data + 1) } else { end };
        // The other host may need whole blocks, and this file system may have smaller ones.
        let begin = (data - data % DIRECT_ALIGNMENT).max(at);
        at = hole.next_multiple_of(DIRECT_ALIGNMENT).min(end);
        ranges.push((begin, at - begin));
    }
    Ok(MoveReply::Ranges { ranges, next: (at < end).then_some(at) })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn the_replies_for_a_file_with_many_holes_have_all_its_data_once() {
        let file = tempfile::tempfile().unwrap();
        let blocks: Vec<(u64, u64)> =
            (0..RANGES_MAX as u64 + 2).map(|it| ((2 * it + 1) * 4096, 4096)).collect();
        blocks.iter().for_each(|(at, _)| file.write_all_at(b"x", at + 4095).unwrap());
        let (first, rest) = blocks.split_at(RANGES_MAX);
        let (next, end) = (rest[0].0 - 4096, 1 << 30);
        file.set_len(end).unwrap();
        assert_eq!(
            used(&file, 0, end).unwrap(),
            MoveReply::Ranges { ranges: first.into(), next: Some(next) }
        );
        assert_eq!(used(&file, next, end).unwrap(), MoveReply::Ranges { ranges: rest.into(), next: None });
        let MoveReply::Ranges { ranges, next: None } = used_beside_guest(&file, 0, end).unwrap() else {
            panic!()
        };
        let has = |at: u64| ranges.iter().any(|(begin, length)| (*begin..begin + length).contains(&at));
        assert!(blocks.iter().all(|(at, _)| has(*at)) && !has(end / 2));
        assert!(ranges.iter().all(|(begin, length)| (begin | length).is_multiple_of(DIRECT_ALIGNMENT)));
        let device = File::open("/dev/zero").unwrap();
        assert_eq!(used(&device, 0, end).unwrap(), MoveReply::Ranges { ranges: vec![(0, end)], next: None });
    }
}
