//! Creates and deletes the disks that a move fills.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;

use blixard_vmm_api::VmId;

use super::record::write_record;
use super::work::forget;
use crate::disk::DiskError;
use crate::disk::file::make_file_system_like;
use crate::disk::geometry::Geometry;
use crate::error::sentence;
use crate::host::Host;

/// Creates a disk that reads as zeros.
///
/// # Errors
/// See [`DiskError`].
pub fn create_blank(host: &Host, id: VmId, size_bytes: u64) -> Result<(), DiskError> {
    let nothing = File::open("/dev/null").map_err(|source| DiskError::Io { operation: "create", source })?;
    host.disks.import(id, size_bytes, &nothing)
}

/// Records a blank disk as an ordinary volume, so that the VMM that receives a VM can open it.
///
/// # Errors
/// Why the record cannot be written.
pub fn record(host: &Host, id: VmId, size_bytes: u64) -> Result<(), String> {
    record_as(host, id, size_bytes, false)
}

/// Formats a blank disk, and records it as a shared volume. The node must not write its blocks.
///
/// # Errors
/// Why it cannot be formatted or recorded.
pub fn make_shared(host: &Host, id: VmId, size_bytes: u64, geometry: Geometry) -> Result<(), String> {
    let not_formatted = |error: io::Error| format!("cannot format the volume: {error}");
    let disk = File::from(host.disks.open(id).map_err(|error| sentence(&error))?);
    let path = fs::read_link(format!("/proc/self/fd/{}", disk.as_raw_fd())).map_err(not_formatted)?;
    make_file_system_like(&path, size_bytes, geometry).map_err(|error| sentence(&error))?;
    disk.sync_all().map_err(not_formatted)?;
    record_as(host, id, size_bytes, true)
}

fn record_as(host: &Host, id: VmId, size_bytes: u64, shared: bool) -> Result<(), String> {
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
    host.disks.remove(id).map_err(|error| sentence(&error))?;
    forget(host, id)
}
