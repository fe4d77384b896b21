//! Creates and deletes the disks that a move fills.

use std::fs::File;

use blixard_vmm_api::VmId;

use super::record::write_record;
use super::work::forget;
use crate::error::sentence;
use crate::host::Host;
use crate::volume::VolumeError;

/// Creates a disk that reads as zeros.
///
/// # Errors
/// See [`VolumeError`].
pub fn create_blank(host: &Host, id: VmId, size_bytes: u64) -> Result<(), VolumeError> {
    let nothing =
        File::open("/dev/null").map_err(|source| VolumeError::Io { operation: "create", source })?;
    host.volumes.import(id, size_bytes, &nothing)
}

/// Records a blank disk as a named volume, so that the VMM that receives a VM can open it. It is never
/// shared, because the node writes its blocks.
///
/// # Errors
/// Why the record cannot be written.
pub fn record(host: &Host, id: VmId, size_bytes: u64) -> Result<(), String> {
    write_record(host, id, false, false)?;
    host.core().change_volume(id, |volume| (volume.size_bytes, volume.recorded) = (Some(size_bytes), true));
    Ok(())
}

/// Deletes the volume of a move that has failed.
///
/// # Errors
/// Why the volume or its record cannot be removed.
pub fn discard(host: &Host, id: VmId) -> Result<(), String> {
    host.core().change_volume(id, |volume| volume.size_bytes = None);
    host.volumes.remove(id).map_err(|error| sentence(&error))?;
    forget(host, id)
}
