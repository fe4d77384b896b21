//! Copies disks of a running VM, and for a snapshot also its memory and devices: most while the VM runs, the
//! rest while it is paused.

use std::error::Error;
use std::fs::{self, File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_agent_api::VmPlan;
use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::snapshot::{DISK_PIECE, PRE_COPY_PIECE, SnapshotKind};

use super::{MEMORY, STATE, SnapshotError, failed, mounts};
use crate::cgroup::Limits;
use crate::disk::Saved;
use crate::error::sentence;
use crate::host::Host;
use crate::saved::STATE_BYTES_MAX;
use crate::vm_disks::{self, Disk};
use crate::vmm_call::{CallError, VmmCall};
use crate::{copy, durable, guest_stream, vmm_link};

/// How long a VMM may take to pause its VM. The disks complete their requests first.
const REST_TIME_MAX: Duration = Duration::from_secs(30);
/// How long a VMM may take to write the memory of a small VM.
const WRITE_TIME_BASE: Duration = Duration::from_secs(300);
/// The time that each MiB of memory adds. It allows for a disk that writes 20 MiB/s.
const WRITE_TIME_PER_MIB: Duration = Duration::from_millis(50);
/// Names of the files that the VMM writes.
const WRITTEN: [&str; 2] = ["written-state", "written"];

/// A disk to which a running VM writes, and where its copy goes.
#[derive(Debug, Clone, Copy)]
pub struct DiskCopy<'a> {
    /// The disk.
    pub disk: &'a Disk,
    /// Its copy.
    pub to: &'a Saved,
}

pub(super) fn new_file(folder: &Path, name: &str) -> Result<File, SnapshotError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(0o600);
    options.open(folder.join(name)).map_err(failed("create a file of the snapshot"))
}

/// The volumes of a VM, each with a new folder for its copy in this snapshot.
pub(super) fn volumes(saved: &Saved, of: &VmPlan) -> Result<Vec<(VmId, Saved)>, SnapshotError> {
    let mut volumes = vec![(of.vm, saved.clone())];
    for (index, mount) in of.mounts.iter().enumerate() {
        let to = mounts::of_mount(saved, index);
        durable::folder_for_data(&to.folder).map_err(failed("create a folder for the copy of a volume"))?;
        volumes.push((mount.volume.untyped(), to));
    }
    Ok(volumes)
}

/// Fills the folder of a snapshot that is being taken. The VM keeps running, except for a short pause.
///
/// # Errors
/// See [`SnapshotError`].
pub fn capture(host: &Host, saved: Saved, of: &VmPlan) -> Result<(), SnapshotError> {
    let folder = &saved.folder;
    let [state, memory] = WRITTEN;
    let written = [new_file(folder, state)?, new_file(folder, memory)?];
    let volumes = volumes(&saved, of)?;
    let planned = vm_disks::planned(of);
    let mut copies = vec![];
    for (volume, to) in &volumes {
        match planned.iter().find(|disk| disk.volume == *volume && !disk.read_only) {
            Some(disk) => copies.push(DiskCopy { disk, to }),
            // This volume can be copied without a pause, because the VM does not write to it. It is either
            // read-only, or the unused disk of a VM whose root is on a named volume.
            None => host.disks.save(*volume, to).map_err(SnapshotError::Volume)?,
        }
    }
    let sizes = begin_copies(host, of.vm, &copies)?;
    let limits = Limits::of_plan(of, &host.config.devices);
    let set_limits = |limits: &Limits| match &host.cgroups {
        Ok(Some(tree)) => tree.limit(of.vm, limits).map_err(SnapshotError::Room),
        _ => Ok(()),
    };
    let memory_bytes = u64::from(of.memory_mib) << 20;
    set_limits(&limits.with_room(memory_bytes))?;
    let copied = write(host, of, &written, (&copies, &sizes)).and_then(|()| {
        let wrong = failed("copy what the VMM wrote");
        for (from, (what, most)) in
            written.iter().zip([(STATE, STATE_BYTES_MAX as u64), (MEMORY, memory_bytes)])
        {
            let length = from.metadata().map_err(&wrong)?.len();
            if length > most {
                return Err(SnapshotError::TooLarge { what, length, most });
            }
            copy::through_memory(from, &new_file(folder, what)?, length).map_err(&wrong)?;
        }
        Ok(())
    });
    // Free the pages of these files before the limit is lowered again.
    let emptied = written.iter().try_for_each(|file| file.set_len(0));
    let emptied = emptied.map_err(failed("empty a file of the snapshot"));
    let limited = set_limits(&limits);
    copied.and(emptied).and(limited)?;
    let removed = WRITTEN.iter().try_for_each(|name| fs::remove_file(folder.join(name)));
    removed.map_err(failed("remove a file of the snapshot"))
}

/// Logs that something cannot be copied while its VM runs, for example by an older VMM. The VM is then paused
/// for longer.
fn log_postponed(of: VmId, what: &'static str, error: &dyn Error) {
    tracing::info!(vm = %of, error = sentence(error), "cannot copy {what} in advance");
}

/// Copies disks of a running VM as they are at one moment. The guest flushes its file systems shortly before.
/// If it does not, the copies are like the disks after a power failure.
///
/// # Errors
/// See [`SnapshotError`]; the VM keeps running.
pub fn copy_disks(host: &Host, of: VmId, copies: &[DiskCopy<'_>]) -> Result<(), SnapshotError> {
    let sizes = begin_copies(host, of, copies)?;
    flush_guest(host, of);
    follow(host, of, copies, &sizes)?;
    while_paused(host, of, |vmm| finish_copies(host, vmm, copies, &sizes))
}

/// Has a guest flush its file systems before its disks are copied. One that is paused cannot answer.
pub fn flush_guest(host: &Host, of: VmId) {
    let is_paused = host.core().stays_paused(of);
    if !is_paused && let Err(error) = guest_stream::flush(&host.config.sockets_of(of)) {
        tracing::info!(vm = %of, error = sentence(&error), "copying disks that the guest has not flushed");
    }
}

/// Copies disks while their VM runs. Returns the size of each, or `None` for one that is copied during the
/// pause.
fn begin_copies(host: &Host, of: VmId, copies: &[DiskCopy<'_>]) -> Result<Vec<Option<u64>>, SnapshotError> {
    let begin = |copy: &DiskCopy<'_>| match save_ahead(host, of, *copy) {
        Err(error @ SnapshotError::Vmm { .. }) => {
            log_postponed(of, "its volume", &error);
            Ok(None)
        }
        size => size,
    };
    copies.iter().map(begin).collect()
}

/// Copies again what was written since, while the VM runs.
fn follow(
    host: &Host,
    of: VmId,
    copies: &[DiskCopy<'_>],
    sizes: &[Option<u64>],
) -> Result<(), SnapshotError> {
    for (copy, size) in copies.iter().zip(sizes) {
        if let Some(size) = size {
            save_part(host, *copy, &connect(host, of)?, *size)?;
        }
    }
    Ok(())
}

/// Completes the copies while the VM is paused.
fn finish_copies(
    host: &Host,
    vmm: &VmmCall,
    copies: &[DiskCopy<'_>],
    sizes: &[Option<u64>],
) -> Result<(), SnapshotError> {
    for (copy, size) in copies.iter().zip(sizes) {
        match size {
            Some(size) => save_rest(host, *copy, vmm, *size)?,
            None => host.disks.save(copy.disk.volume, copy.to).map_err(SnapshotError::Volume)?,
        }
    }
    Ok(())
}

/// Has the VMM write state and memory of its VM to `files`, and completes the copies of its disks at the same
/// moment.
fn write(
    host: &Host,
    plan: &VmPlan,
    files: &[File; 2],
    (copies, sizes): (&[DiskCopy<'_>], &[Option<u64>]),
) -> Result<(), SnapshotError> {
    let (of, time) = (plan.vm, WRITE_TIME_BASE + WRITE_TIME_PER_MIB * plan.memory_mib);
    let [_, memory] = files;
    if let Err(error) = pre_copy(host, of, memory, time) {
        log_postponed(of, "its memory", &error);
    }
    follow(host, of, copies, sizes)?;
    while_paused(host, of, |vmm| {
        finish_copies(host, vmm, copies, sizes)?;
        let passed = files.each_ref().map(AsFd::as_fd);
        let deadline = Instant::now() + time;
        vmm.ask(&Request::Snapshot(SnapshotKind::Full), &passed, deadline)
            .map_err(wrong("take a snapshot of the VM"))
    })?;
    Ok(())
}

/// Copies the volume while its VM runs, and then what the VM has written meanwhile, until that is little.
/// Returns the volume's size, or `None` if copying takes no time: then it is done while the VM is paused.
fn save_ahead(host: &Host, of: VmId, copy: DiskCopy<'_>) -> Result<Option<u64>, SnapshotError> {
    let vmm = connect(host, of)?;
    // From now on the VMM tracks what the VM writes.
    take_written(&vmm, copy.disk)?;
    let size = host.disks.save_ahead(copy.disk.volume, copy.to).map_err(SnapshotError::Volume)?;
    let Some(size) = size else { return Ok(None) };
    // Limits the work for a VM that writes faster than it is copied.
    let mut most = size;
    loop {
        let bytes = save_part(host, copy, &vmm, size)?;
        most = most.saturating_sub(bytes);
        if bytes <= PRE_COPY_PIECE || most == 0 {
            return Ok(Some(size));
        }
    }
}

/// Copies what is still missing of a volume of this size while its VM is paused.
fn save_rest(host: &Host, copy: DiskCopy<'_>, vmm: &VmmCall, size: u64) -> Result<(), SnapshotError> {
    let mut left = size;
    loop {
        match save_part(host, copy, vmm, left)? {
            0 => return Ok(()),
            bytes => left = left.saturating_sub(bytes),
        }
    }
}

/// Copies pieces of a volume that were written since they were last copied. Each reply of the VMM has only
/// some of them, and each piece once. More than `most` bytes are an error. Returns the number of bytes.
fn save_part(host: &Host, copy: DiskCopy<'_>, vmm: &VmmCall, most: u64) -> Result<u64, SnapshotError> {
    let mut bytes = 0;
    for (first, count) in take_written(vmm, copy.disk)? {
        let (begin, length) = (u64::from(first) * DISK_PIECE, u64::from(count) * DISK_PIECE);
        bytes += length;
        if bytes > most.next_multiple_of(DISK_PIECE) {
            return Err(wrong("get the written pieces of the volume")(CallError::Confused));
        }
        let part = begin..begin + length;
        host.disks.save_part(copy.disk.volume, copy.to, part).map_err(SnapshotError::Volume)?;
    }
    Ok(bytes)
}

fn connect(host: &Host, of: VmId) -> Result<VmmCall, SnapshotError> {
    VmmCall::connect(&host.config.sockets_of(of)).map_err(wrong("reach the VM"))
}

/// The pieces of a disk that were written since the last call. The first call starts the recording.
///
/// # Errors
/// [`SnapshotError::Vmm`].
pub fn take_written(vmm: &VmmCall, disk: &Disk) -> Result<Vec<(u32, u32)>, SnapshotError> {
    let request = Request::TakeWritten { id: disk.id.clone() };
    let asked = vmm.ask(&request, &[], Instant::now() + REST_TIME_MAX).and_then(|reply| match reply {
        Reply::Written { runs } => Ok(runs),
        _ => Err(CallError::Confused),
    });
    asked.map_err(wrong("get the written pieces of the volume"))
}

/// Has the VMM copy memory while its VM runs, so that little is left to copy during the pause.
fn pre_copy(host: &Host, of: VmId, memory: &File, time: Duration) -> Result<(), CallError> {
    let vmm = VmmCall::connect(&host.config.sockets_of(of))?;
    let deadline = Instant::now() + time;
    blixard_vmm_api::snapshot::pre_copy(|| match vmm.ask(&Request::PreCopy, &[memory.as_fd()], deadline)? {
        Reply::PreCopied { left_bytes } => Ok(left_bytes),
        _ => Err(CallError::Confused),
    })
}

fn wrong(operation: &'static str) -> impl Fn(CallError) -> SnapshotError {
    move |source| SnapshotError::Vmm { operation, source }
}

/// Pauses all processors and devices of a VM while `work` runs.
///
/// # Errors
/// Those of `work`, and [`SnapshotError::Vmm`].
pub fn while_paused<T>(
    host: &Host,
    of: VmId,
    work: impl FnOnce(&VmmCall) -> Result<T, SnapshotError>,
) -> Result<T, SnapshotError> {
    let vmm = connect(host, of)?;
    let set_copying = |copying| {
        host.change(of, |entry| {
            if let Some(vmm) = entry.vmm.running_mut() {
                vmm.copying = copying;
            }
        });
    };
    set_copying(true);
    let begin = Instant::now();
    let rested = vmm.ask(&Request::Pause, &[], begin + REST_TIME_MAX).map_err(wrong("pause the VM"));
    let done = rested.and_then(|_| work(&vmm));
    // Use a new connection: a late reply may still arrive on the first one.
    let resume = || {
        let vmm = VmmCall::connect(&host.config.sockets_of(of))?;
        vmm.ask(&Request::Resume, &[], Instant::now() + REST_TIME_MAX).map(drop)
    };
    let stays_paused = host.core().stays_paused(of);
    let resumed = if stays_paused { Ok(()) } else { resume() };
    tracing::info!(vm = %of, stood_still_ms = begin.elapsed().as_millis(), "paused a VM to copy it");
    set_copying(false);
    if resumed.is_err() {
        vmm_link::set_interrupted(host, of);
    }
    resumed.map_err(wrong("resume the VM"))?;
    done
}
