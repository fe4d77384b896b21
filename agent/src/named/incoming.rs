//! Creates and deletes the disks that a move fills.

use std::fs::File;
use std::io;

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

/// Creates a disk with an empty file system.
///
/// # Errors
/// See [`VolumeError`]. A disk that exists is refused, because others may have written its blocks.
pub fn create_empty(host: &Host, id: VmId, size_bytes: u64) -> Result<(), VolumeError> {
    if host.volumes.open_to_read(id).is_ok() {
        return Err(VolumeError::Io { operation: "create", source: io::ErrorKind::AlreadyExists.into() });
    }
    host.volumes.create(id, size_bytes)
}

/// Records a new disk as a named volume, so that a VMM can open it or the host can mount it. Only a disk of
/// [`create_empty`] may be shared, and the node must never get to write its blocks.
///
/// # Errors
/// Why the record cannot be written.
pub fn record(host: &Host, id: VmId, size_bytes: u64, shared: bool) -> Result<(), String> {
    write_record(host, id, false, shared)?;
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
