//! The files of this host's copies of other hosts' disks.
//!
//! ```text
//! volumes/ID             the copy, like any other disk
//! STATE/copies/ID        says that this disk is a copy
//! STATE/journals/GROUP   the node's file for the copies of a group
//! ```
//!
//! A record is written before its disk exists, and removed after the disk is deleted or has another use. A
//! record without a disk has no meaning.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use blixard_agent_api::ProjectName;
use blixard_vmm_api::{MoveId, VmId};

use crate::disk::DiskError;
use crate::host::Host;
use crate::host::copies::CopyRecord;
use crate::{durable, system};

/// Largest record in bytes.
const FILE_BYTES_MAX: usize = 4096;

fn records(host: &Host) -> PathBuf {
    host.config.state.join("copies")
}

fn journals(host: &Host) -> PathBuf {
    host.config.state.join("journals")
}

fn failed(operation: &'static str) -> impl Fn(io::Error) -> DiskError {
    move |source| DiskError::Io { operation, source }
}

/// The ids that name the files of a folder, which need not exist.
fn ids_in(folder: &Path) -> io::Result<Vec<VmId>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(vec![]),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    Ok(entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

/// Finds the copies of earlier agents, and takes them out of `sizes`, which has the sizes of all disks. A
/// copy with a damaged record stays there, as a disk that belongs to nobody.
///
/// # Errors
/// A folder cannot be read, or a record cannot be removed.
pub fn load(host: &Host, sizes: &mut BTreeMap<VmId, u64>) -> io::Result<()> {
    let mut found = BTreeMap::new();
    for id in ids_in(&records(host))? {
        let path = records(host).join(id.to_string());
        let text = durable::read_bounded(&path, FILE_BYTES_MAX)?.unwrap_or_default();
        match serde_json::from_slice::<CopyRecord>(&text).ok().and_then(|it| Some((it, sizes.remove(&id)?))) {
            Some(copy) => drop(found.insert(id, copy)),
            None => durable::remove_file(&path).and_then(|()| durable::sync_folder_of(&path))?,
        }
    }
    let journals = ids_in(&journals(host))?.into_iter().collect();
    let copies = &mut host.core().copies;
    (copies.found, copies.journals, copies.due_at) = (found, journals, Some(Instant::now()));
    Ok(())
}

/// Adds a copy. `create` gives a disk its id, and returns the size in bytes.
///
/// # Errors
/// That of `create`, or the record cannot be written.
pub fn add(
    host: &Host,
    (id, project): (VmId, ProjectName),
    was_blank: bool,
    create: impl FnOnce() -> Result<u64, DiskError>,
) -> Result<(), DiskError> {
    let (cluster, restored_at_ms) =
        host.core().plan.as_ref().map_or((0, 0), |it| (it.cluster, it.restored_at_ms));
    let birth = system::random().map_err(io::Error::other).map_err(failed("record the copy of"))?;
    let record = CopyRecord { cluster, restored_at_ms, project, birth, was_blank };
    write(host, id, &record)?;
    let size_bytes = create().inspect_err(|_| drop(forget(host, id)))?;
    host.core().copies.found.insert(id, (record, size_bytes));
    host.kept_changed();
    Ok(())
}

fn write(host: &Host, id: VmId, record: &CopyRecord) -> Result<(), DiskError> {
    let write = || {
        durable::folder(&records(host)).and_then(|()| durable::sync_folder_of(&records(host)))?;
        durable::replace(&records(host).join(id.to_string()), &serde_json::to_vec(record)?)
    };
    write().map_err(failed("record the copy of"))
}

/// Records that the cluster of the plan knows a copy, so that it can have it deleted.
///
/// # Errors
/// The record cannot be written.
pub fn take_over(host: &Host, id: VmId) -> Result<(), DiskError> {
    let found = {
        let core = host.core();
        core.copies.found.get(&id).cloned().zip(core.plan.as_ref().map(|plan| plan.restored_at_ms))
    };
    let Some(((record, _), restored_at_ms)) = found else { return Ok(()) };
    write(host, id, &CopyRecord { restored_at_ms, ..record })?;
    host.core().copies.found.entry(id).and_modify(|(record, _)| record.restored_at_ms = restored_at_ms);
    Ok(())
}

/// Removes the record of a copy whose disk is gone or has another use. Durably, because the next agent would
/// take a disk with this id for a copy, and delete it.
///
/// # Errors
/// The record cannot be removed.
pub fn forget(host: &Host, id: VmId) -> Result<(), DiskError> {
    let path = records(host).join(id.to_string());
    let removed = durable::remove_file(&path).and_then(|()| durable::sync_folder_of(&path));
    removed.map_err(failed("remove the record of the copy of"))
}

/// Gives a disk another id, and returns its size in bytes.
///
/// # Errors
/// It is missing, or cannot be renamed.
pub fn rename(host: &Host, from: VmId, to: VmId) -> Result<u64, DiskError> {
    host.disks.rename(from, to)?.ok_or_else(|| failed("find")(io::ErrorKind::NotFound.into()))
}

/// Deletes the disk of a VM or named volume, unless the plan makes a copy of it.
///
/// # Errors
/// See [`DiskError`].
pub fn remove_disk(host: &Host, disk: VmId) -> Result<(), DiskError> {
    let copy = {
        let core = host.core();
        core.copy_that_reuses(disk).filter(|(id, _)| core.has_disk(disk) && !host.kept.contains(*id))
    };
    match copy {
        Some((id, project)) => add(host, (id, project), false, || rename(host, disk, id)),
        None => host.disks.remove(disk),
    }
}

/// The copy that the node has offered for a disk of this size that a move brings.
pub fn offered(host: &Host, to: MoveId, disk: VmId, size_bytes: u64) -> Option<VmId> {
    let copies = &host.core().copies;
    let fits = |id: &VmId| copies.found.get(id).is_some_and(|(_, size)| *size <= size_bytes);
    copies.offered.get(&(to, disk)).map(|(id, _)| *id).filter(fits)
}

/// Makes the part of a move of the copy that the node has offered for it. Returns false if there is none.
///
/// # Errors
/// See [`DiskError`].
pub fn give_to_move(host: &Host, to: MoveId, disk: VmId, size_bytes: u64) -> Result<bool, DiskError> {
    let Some(id) = offered(host, to, disk, size_bytes) else { return Ok(false) };
    rename(host, id, disk)?;
    host.core().copies.found.remove(&id);
    host.kept_changed();
    forget(host, id)?;
    host.disks.grow(disk, size_bytes)?;
    host.core().copies.offered.insert((to, disk), (id, true));
    Ok(true)
}

/// Opens the journal of a group, and creates it if there is none.
///
/// # Errors
/// An I/O error.
pub fn open_journal(host: &Host, group: VmId) -> io::Result<File> {
    let path = journals(host).join(group.to_string());
    let is_new = !host.core().copies.journals.contains(&group);
    durable::folder_for_data(&journals(host))?;
    let file =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(&path)?;
    if is_new {
        durable::sync_folder_of(&path).and_then(|()| durable::sync_folder_of(&journals(host)))?;
        host.core().copies.journals.insert(group);
    }
    Ok(file)
}

/// Opens the journal of a group for reading.
///
/// # Errors
/// An I/O error.
pub fn read_journal(host: &Host, group: VmId) -> io::Result<File> {
    File::open(journals(host).join(group.to_string()))
}

/// Deletes the journal of a group.
///
/// # Errors
/// An I/O error.
pub fn delete_journal(host: &Host, group: VmId) -> Result<(), DiskError> {
    host.core().copies.journals.remove(&group);
    let removed = durable::remove_file(&journals(host).join(group.to_string()));
    removed
        .inspect_err(|_| _ = host.core().copies.journals.insert(group))
        .map_err(failed("delete the journal of"))
}
