//! Makes a snapshot from the saved memory and the disks of a suspended VM, whose guest does not run for that.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

use blixard_agent_api::VmPlan;

use super::capture::{new_file, volumes};
use super::{MEMORY, STATE, SnapshotError, failed};
use crate::disk::Saved;
use crate::host::{Core, Host};
use crate::{copy, saved};

/// Checks that another VM can continue from the saved memory.
pub(super) fn check(core: &Core, of: &VmPlan, with_volumes: bool) -> Result<(), SnapshotError> {
    match core.saved(of.vm) {
        None => Err(SnapshotError::NotReady(of.vm)),
        Some(memory) if memory.streamed.is_some() => Err(SnapshotError::Suspended(of.vm)),
        Some(memory) if memory.disks != saved::disks_of(of) || !(with_volumes || of.mounts.is_empty()) => {
            Err(SnapshotError::HasVolumes(of.vm))
        }
        Some(_) => Ok(()),
    }
}

/// Fills the folder of a snapshot that is being taken.
pub(super) fn copy(host: &Host, to: Saved, of: &VmPlan) -> Result<(), SnapshotError> {
    let (paths, wrong) = (saved::paths(&host.config, of.vm), failed("copy the saved memory"));
    let [state, memory] = paths.each_ref().map(File::open);
    let files = [state.map_err(&wrong)?, memory.map_err(&wrong)?];
    // A guest never runs while its saved memory is valid, and each suspension creates new files.
    let check_unchanged = || {
        let is_valid = host.core().saved(of.vm).is_some_and(|memory| memory.streamed.is_none());
        let is_same = files.iter().zip(&paths).all(|(file, path)| {
            file.metadata().and_then(|open| Ok(open.ino() == fs::metadata(path)?.ino())).unwrap_or(false)
        });
        if is_valid && is_same { Ok(()) } else { Err(SnapshotError::NotReady(of.vm)) }
    };
    check_unchanged()?;
    for (volume, to) in volumes(&to, of)? {
        host.disks.save(volume, &to).map_err(SnapshotError::Volume)?;
    }
    for (from, name) in files.iter().zip([STATE, MEMORY]) {
        let length = from.metadata().map_err(&wrong)?.len();
        copy::through_memory(from, &new_file(&to.folder, name)?, length).map_err(&wrong)?;
    }
    check_unchanged()
}
