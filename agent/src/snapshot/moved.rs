//! The files of flushed snapshots that move to or from another host.

use std::io;
use std::path::PathBuf;

use blixard_agent_api::plan::MOUNTS_MAX;
use blixard_vmm_api::VmId;
use blixard_vmm_api::cpu::Baseline;

use super::{MEMORY, STATE, discard, features, flushed_folder, mounts};
use crate::disk::Saved;
use crate::durable;
use crate::host::Host;

fn own(host: &Host, snapshot: VmId) -> Saved {
    Saved { snapshot, folder: flushed_folder(host).join(snapshot.to_string()) }
}

/// The paths of state and memory.
pub fn files(host: &Host, snapshot: VmId) -> [PathBuf; 2] {
    [STATE, MEMORY].map(|name| own(host, snapshot).folder.join(name))
}

/// The copy of the VM's own disk, or of the volume that it had as this mount.
pub fn copy(host: &Host, snapshot: VmId, mount: Option<usize>) -> Saved {
    let own = own(host, snapshot);
    mount.map(|index| mounts::of_mount(&own, index)).unwrap_or(own)
}

/// The mounts of which a snapshot has copies.
pub fn saved_mounts(host: &Host, snapshot: VmId) -> Vec<usize> {
    (0..MOUNTS_MAX).filter(|index| copy(host, snapshot, Some(*index)).folder.exists()).collect()
}

/// Stores the processor features of a snapshot that is being received. Its folder must exist.
///
/// # Errors
/// An I/O error.
pub fn set_features(host: &Host, snapshot: VmId, cpu: &Baseline) -> io::Result<()> {
    let folder = own(host, snapshot).folder;
    features::write(&folder, Some(cpu)).and_then(|()| features::flush(&folder))?;
    if let Some(complete) = host.core().snapshots.complete.get_mut(&snapshot) {
        complete.cpu = Some(cpu.clone());
    }
    Ok(())
}

/// Deletes a snapshot that a failed move has left. It must be reserved.
///
/// # Errors
/// Its folder cannot be removed.
pub fn discard_received(host: &Host, snapshot: VmId) -> io::Result<()> {
    let folder = own(host, snapshot).folder;
    discard(host, snapshot, &folder)?;
    durable::sync_folder_of(&folder)?;
    host.core().snapshots.complete.remove(&snapshot);
    Ok(())
}
