//! The copies of disks in a thin pool. They outlive a state folder that is lost, not mounted or restored from
//! a backup, and may then be the only disks of suspended VMs. So a copy is deleted only if the state folder
//! shows that it is not needed. Any other that the agent finds at its start becomes a kept disk.
//!
//! ```text
//! STATE/snapshots/BOOT/ID.dropped/    the copies of ID are not needed, but may still be in the pool
//! ```
//!
//! This mark takes the place of the folder of a snapshot or an export. The copies cannot always go before
//! that folder, because the node may still read them.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use blixard_vmm_api::VmId;

use super::{SnapshotError, boot_folder, failed, flushed_folder, mounts, orphans};
use crate::disk::Saved;
use crate::durable;
use crate::error::sentence;
use crate::host::Host;

/// The end of the name of a mark.
pub(super) const MARK: &str = ".dropped";

fn mark(host: &Host, id: VmId) -> PathBuf {
    boot_folder(host).join(format!("{id}{MARK}"))
}

/// The identities that have a mark.
fn marked(host: &Host) -> Result<BTreeSet<VmId>, SnapshotError> {
    let wrong = failed("list the snapshots");
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(boot_folder(host)).map_err(&wrong)? {
        let name = entry.map_err(&wrong)?.file_name();
        found.extend(name.to_str().and_then(|name| name.strip_suffix(MARK)?.parse::<VmId>().ok()));
    }
    Ok(found)
}

/// All copies in the pool.
fn list(host: &Host) -> Result<Vec<VmId>, SnapshotError> {
    let found = RefCell::new(Vec::new());
    let is_needed = |copy: VmId| {
        found.borrow_mut().push(copy);
        true
    };
    host.disks.drop_saved(&is_needed).map_err(SnapshotError::Volume)?;
    Ok(found.take())
}

/// Whether one of these copies belongs to the snapshot `id`.
fn has_copy(copies: &[VmId], id: VmId) -> bool {
    copies.iter().any(|copy| mounts::possible_snapshots(*copy).any(|of| of == id))
}

/// Removes the folder of the snapshot or copy `id`, and marks its copies in the pool as not needed.
///
/// # Errors
/// The folder cannot be removed.
pub fn discard(host: &Host, id: VmId, folder: &Path) -> io::Result<()> {
    // Removing the folder makes room, so a failure here must not prevent it.
    if list(host).is_ok_and(|copies| has_copy(&copies, id))
        && let Err(error) = durable::folder(&mark(host, id))
    {
        tracing::warn!(%id, %error, "cannot note that the copy of a volume is no longer needed");
    }
    durable::remove_folder(folder)
}

/// Notes the copies that have neither a snapshot nor a mark. Call this before the first [`clean`].
pub(super) fn find_unknown(host: &Host) -> Result<(), SnapshotError> {
    let (marked, copies) = (marked(host)?, list(host)?);
    let mut core = host.core();
    let is_known = |id: VmId| marked.contains(&id) || core.snapshots.has(id);
    let unknown =
        copies.into_iter().filter(|copy| !mounts::possible_snapshots(*copy).any(is_known)).collect();
    core.snapshots.unknown = unknown;
    Ok(())
}

/// Keeps the unknown copies, and removes those that no longer belong to a snapshot. The next call tries again
/// what fails.
pub(super) fn clean(host: &Host) {
    let unknown = host.core().snapshots.unknown.clone();
    for copy in unknown {
        let saved = Saved { snapshot: copy, folder: flushed_folder(host) };
        if let Err(error) = orphans::keep_unknown(host, &saved) {
            tracing::warn!(%copy, error = sentence(&error), "cannot keep an unknown copy of a volume");
            continue;
        }
        host.core().snapshots.unknown.remove(&copy);
    }
    let is_needed = |copy: VmId| {
        let core = host.core();
        core.snapshots.unknown.contains(&copy)
            || mounts::possible_snapshots(copy).any(|id| core.snapshots.has(id))
    };
    let dropped = host.disks.drop_saved(&is_needed).map_err(SnapshotError::Volume);
    if let Err(error) = dropped.and_then(|()| remove_marks(host)) {
        tracing::warn!(error = sentence(&error), "cannot remove the copy of a volume");
    }
}

/// Removes the marks whose copies are gone.
fn remove_marks(host: &Host) -> Result<(), SnapshotError> {
    // In this order, so that a mark that is made meanwhile stays.
    let (marked, copies) = (marked(host)?, list(host)?);
    // A snapshot that failed may have been taken again.
    let is_flushed = |id: &VmId| host.core().snapshots.complete.get(id).is_some_and(|found| found.flushed);
    let mut over = marked.into_iter().filter(|id| !has_copy(&copies, *id) || is_flushed(id));
    over.try_for_each(|id| durable::remove_folder(&mark(host, id))).map_err(failed("remove a mark"))
}
