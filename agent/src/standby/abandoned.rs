//! Makes kept disks of copies that no cluster knows. No node will apply their journals, so the agent does.

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use blixard_agent_api::KeptDisk;
use blixard_standby::{Disk, last_cut, salvage};
use blixard_vmm_api::VmId;
use nix::fcntl::{FallocateFlags, fallocate};

use crate::error::sentence;
use crate::host::Host;
use crate::host::copies::{CopyRecord, Step};
use crate::host::named::NAMED_EPOCH;
use crate::system::unix_ms;
use crate::{copy_files, kept};

/// A copy or a journal, without `O_DIRECT`.
struct Plain(File);

impl Disk for Plain {
    fn size(&self) -> io::Result<u64> {
        (&self.0).seek(SeekFrom::End(0))
    }

    fn read(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(into, offset)
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if offset.saturating_add(bytes.len() as u64) > self.size()? {
            return Err(io::Error::other("a block lies beyond the end of the copy"));
        }
        self.0.write_all_at(bytes, offset)
    }

    fn clear(&self, offset: u64, length: u64) -> io::Result<()> {
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        // A thin volume cannot do that.
        fallocate(&self.0, hole, offset.cast_signed(), length.cast_signed())
            .or_else(|_| self.write(&vec![0; usize::try_from(length).map_err(io::Error::other)?], offset))
    }

    fn flush(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn truncate(&self, size: u64) -> io::Result<()> {
        self.0.set_len(size)
    }

    fn data_from(&self, from: u64) -> io::Result<Option<u64>> {
        Ok(Some(from))
    }

    fn room(&self) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// What the node calls a copy in its journal.
fn name_of(id: VmId, record: &CopyRecord) -> String {
    format!("{id}-{:x}", record.birth)
}

/// Whether a copy that is to be kept is in the cut of this journal. The node would drop its records.
pub(super) fn needs(host: &Host, journal: &File) -> io::Result<bool> {
    let names: Vec<String> = {
        let core = host.core();
        let cluster = core.plan.as_ref().map(|plan| (plan.cluster, plan.restored_at_ms));
        if core.copies.found.values().all(|(it, _)| Some((it.cluster, it.restored_at_ms)) == cluster) {
            return Ok(false);
        }
        let ids = core.copy_steps().into_iter().filter(|(_, step)| *step == Step::Abandon);
        ids.filter_map(|(id, _)| Some(name_of(id, &core.copies.found.get(&id)?.0))).collect()
    };
    let cut = last_cut(&Plain(journal.try_clone()?))?;
    Ok(cut.is_some_and(|cut| names.iter().any(|name| cut.disks.contains_key(name))))
}

/// Brings a copy to its last cut. Returns false if it has none.
fn complete(host: &Host, id: VmId, name: &str) -> io::Result<bool> {
    let found = host.disks.open_to_read(id).map_err(|error| io::Error::other(sentence(&error)))?;
    let path = format!("/proc/self/fd/{}", found.as_raw_fd());
    let disk = Plain(OpenOptions::new().read(true).write(true).open(path)?);
    let groups = host.core().copies.journals.clone();
    for group in groups {
        if salvage(&Plain(copy_files::read_journal(host, group)?), name, &disk)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Makes a kept disk of a copy. An interrupted call can be repeated.
pub(super) fn keep(host: &Host, id: VmId) -> Result<(), String> {
    let Some((record, size_bytes)) = host.core().copies.found.get(&id).cloned() else { return Ok(()) };
    let is_whole = complete(host, id, &name_of(id, &record))
        .map_err(|error| format!("cannot apply the journal of the copy: {error}"))?;
    // The projects of another cluster mean nothing here.
    if host.core().plan.as_ref().is_none_or(|plan| plan.cluster != record.cluster) {
        copy_files::forget(host, id).map_err(|error| sentence(&error))?;
        host.core().copies.found.remove(&id);
        host.kept.add_stray(id, size_bytes, unix_ms());
        return Ok(());
    }
    let disk = KeptDisk {
        id: kept::new_id().map_err(|error| format!("cannot name a kept disk: {error}"))?,
        vm: id,
        name: if is_whole { "standby-copy" } else { "incomplete-standby-copy" }.into(),
        project: record.project,
        // So a user can adopt it as a volume.
        epoch: NAMED_EPOCH,
        size_bytes,
        since_ms: unix_ms(),
        went_back: false,
        image: None,
        vm_removed: false,
        diverged: false,
        shared: false,
    };
    let kept_id = disk.id;
    kept::put_renamed(host, disk, id).map_err(|error| sentence(&error))?;
    host.core().copies.found.remove(&id);
    tracing::warn!(copy = %id, id = %kept_id, "the restored cluster does not know a standby copy, so it is kept");
    copy_files::forget(host, id).map_err(|error| sentence(&error))
}
