//! Copies disks of a running VM, and for a snapshot also its memory and devices: most while the VM runs, the
//! rest while it is paused.

use std::fs::{self, File, OpenOptions};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_agent_api::VmPlan;
use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::snapshot::SnapshotKind;

use super::error::wrong;
use super::live_copy::LiveCopy;
use super::pauses::Pauses;
use super::{MEMORY, STATE, SnapshotError, cycles, failed, mounts};
use crate::cgroup::Limits;
use crate::disk::Saved;
use crate::error::sentence;
use crate::host::Host;
use crate::saved::STATE_BYTES_MAX;
use crate::vm_disks::{self, Disk};
use crate::vmm_call::{CallError, VmmCall};
use crate::{copy, durable, guest_stream};

/// If the disks take longer to catch up after the memory, that is copied ahead again.
const CATCH_UP_TIME_MAX: Duration = Duration::from_millis(100);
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
    let limits = Limits::of_plan(of, &host.config.devices);
    let set_limits = |limits: &Limits| match &host.cgroups {
        Ok(Some(tree)) => tree.limit(of.vm, limits).map_err(SnapshotError::Room),
        _ => Ok(()),
    };
    let memory_bytes = u64::from(of.memory_mib) << 20;
    set_limits(&limits.with_room(memory_bytes))?;
    let copied = write(host, of, &written, &copies).and_then(|()| {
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

/// Copies disks of a running VM as they are at one moment. The guest flushes its file systems shortly before.
/// If it does not, the copies are like the disks after a power failure.
///
/// # Errors
/// See [`SnapshotError`]; the VM keeps running.
pub fn copy_disks(host: &Host, of: VmId, copies: &[DiskCopy<'_>]) -> Result<(), SnapshotError> {
    let mut copies = begin(host, copies)?;
    Pauses::during(host, of, |vm| {
        cycles::catch_up(vm, &mut copies)?;
        flush_guest(host, of);
        cycles::complete(vm, &mut copies)
    })
}

fn begin<'a>(host: &'a Host, copies: &[DiskCopy<'a>]) -> Result<Vec<LiveCopy<'a>>, SnapshotError> {
    copies.iter().map(|copy| LiveCopy::begin(host, copy.disk, copy.to, true)).collect()
}

/// Has a guest flush its file systems before its disks are copied. One that is paused cannot answer.
pub fn flush_guest(host: &Host, of: VmId) {
    let is_paused = host.core().stays_paused(of);
    if !is_paused && let Err(error) = guest_stream::flush(&host.config.sockets_of(of)) {
        tracing::info!(vm = %of, error = sentence(&error), "copying disks that the guest has not flushed");
    }
}

/// Has the VMM write state and memory of its VM to `files`, and copies its disks as they are at the same
/// moment.
fn write(
    host: &Host,
    plan: &VmPlan,
    files: &[File; 2],
    copies: &[DiskCopy<'_>],
) -> Result<(), SnapshotError> {
    let (of, time) = (plan.vm, WRITE_TIME_BASE + WRITE_TIME_PER_MIB * plan.memory_mib);
    let [_, memory] = files;
    let copy_memory = |vm: &Pauses<'_>, copies: &mut [LiveCopy<'_>]| -> Result<bool, SnapshotError> {
        let Err(error) = pre_copy(host, of, memory, time) else { return Ok(true) };
        tracing::info!(vm = %of, error = sentence(&error), "cannot copy its memory in advance");
        // A VMM that does not know `Proceed` forgets the written pieces of the disks when it refuses.
        if !vm.can_proceed {
            copies.iter_mut().try_for_each(LiveCopy::lose_track)?;
        }
        Ok(false)
    };
    let mut copies = begin(host, copies)?;
    Pauses::during(host, of, |vm| {
        cycles::catch_up(vm, &mut copies)?;
        if copy_memory(vm, &mut copies)? {
            let copied_at = Instant::now();
            cycles::catch_up(vm, &mut copies)?;
            if copied_at.elapsed() > CATCH_UP_TIME_MAX {
                copy_memory(vm, &mut copies)?;
            }
        }
        cycles::complete(vm, &mut copies)?;
        let passed = files.each_ref().map(AsFd::as_fd);
        let taken = vm.vmm.ask(&Request::Snapshot(SnapshotKind::Full), &passed, Instant::now() + time);
        taken.map(drop).map_err(wrong("take a snapshot of the VM"))
    })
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
