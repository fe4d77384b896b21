//! Captures disks for a backup: copies from one instant, with the segments that have changed since a mark.

use std::collections::BTreeSet;

use blixard_agent_api::capture::CAPTURED_DISKS_MAX;
use blixard_agent_api::{Capture, Problem, ProblemKind, WantedDisk};
use blixard_vmm_api::VmId;

use super::attach::writer_of;
use super::copying::{Reserved, has_ended_soon};
use super::segments::{SegmentCopy, check_room};
use crate::disk::Saved;
use crate::error::{refused, sentence};
use crate::host::Host;
use crate::system::unix_ms;
use crate::vmm_call::VmmCall;
use crate::{kept, snapshot};

/// If a round of copying has no more bytes than this, the next one is short enough for a pause.
const LITTLE_BYTES: u64 = 16 << 20;
/// Limits the rounds for a VM that writes faster than it is copied.
const ROUNDS_MAX: usize = 6;

/// Copies disks and opens the copies, which are removed when their descriptors are closed.
///
/// # Errors
/// The request is wrong, a disk is missing or busy, or there is no room for the copies.
pub fn capture(host: &Host, wanted: &[WantedDisk]) -> Result<Capture, Problem> {
    if !(1..=CAPTURED_DISKS_MAX).contains(&wanted.len()) {
        return Err(refused(ProblemKind::Invalid, format!("1 to {CAPTURED_DISKS_MAX} disks are allowed")));
    }
    let failed = |reason: String| refused(ProblemKind::Host, reason);
    let copy = |reserved: &Reserved<'_>| reserved.in_folders(|all| fill(host, reserved, all, wanted));
    let reserved = reserve(host, wanted)?;
    let (captured, writer) = (copy(&reserved), reserved.writer);
    drop(reserved);
    match (captured, writer) {
        (Err(reason), Some(vm)) if has_ended_soon(host, vm, &reason) => copy(&reserve(host, wanted)?),
        (captured, _) => captured,
    }
    .map_err(failed)
}

fn reserve<'a>(host: &'a Host, wanted: &[WantedDisk]) -> Result<Reserved<'a>, Problem> {
    wanted.iter().try_for_each(|disk| host.core().check_not_moving(disk.id))?;
    let copies = wanted.iter().map(|disk| Ok((kept::new_id()?, disk.id)));
    let copies: std::io::Result<Vec<_>> = copies.collect();
    let copies = copies.map_err(|e| refused(ProblemKind::Host, format!("cannot name a copy: {e}")))?;
    let reserved = Reserved::wait(host, &copies)?;
    let volumes: BTreeSet<VmId> = reserved.copies.iter().map(|(_, disk)| disk.volume).collect();
    if volumes.len() != wanted.len() {
        return Err(refused(ProblemKind::Invalid, "a disk is listed twice"));
    }
    let has_other_writer = {
        let core = host.core();
        volumes
            .iter()
            .filter_map(|volume| writer_of(&core, *volume))
            .any(|(vm, _)| Some(vm) != reserved.writer)
    };
    if has_other_writer {
        let text = "two running VMs write to these disks; capture the disks of one VM at a time";
        return Err(refused(ProblemKind::Invalid, text));
    }
    Ok(reserved)
}

fn fill(
    host: &Host,
    reserved: &Reserved<'_>,
    all: &[Saved],
    wanted: &[WantedDisk],
) -> Result<Capture, String> {
    let connect = |vm| VmmCall::connect(&host.config.sockets_of(vm)).map(|vmm| (vm, vmm));
    // All requests about changes use one connection, so that they fail if another VMM takes its place.
    let writer = reserved.writer.map(connect).transpose().map_err(|error| sentence(&error))?;
    let mut copies = vec![];
    for (((_, disk), to), wanted) in reserved.copies.iter().zip(all).zip(wanted) {
        let writer = writer.as_ref().filter(|_| !disk.id.is_empty()).map(|(vm, vmm)| (*vm, vmm));
        let mut copy = SegmentCopy::begin(host, (disk, to), writer, *wanted)?;
        if let Some((_, vmm)) = writer {
            copy.update(vmm, false)?;
        }
        copies.push(copy);
    }
    let needed = copies.iter().map(SegmentCopy::needed_bytes).sum::<Result<u64, String>>()?;
    all.first().map_or(Ok(()), |to| check_room(to, needed))?;
    let mut at_ms = unix_ms();
    let (mut written, resting): (Vec<_>, Vec<_>) = copies.iter_mut().partition(|copy| copy.is_written());
    resting.into_iter().try_for_each(SegmentCopy::complete)?;
    if let Some((vm, vmm)) = &writer {
        catch_up(&mut written, vmm)?;
        snapshot::flush_guest(host, *vm);
        catch_up(&mut written, vmm)?;
        let paused = snapshot::while_paused(host, *vm, |_| {
            at_ms = unix_ms();
            Ok(written.iter_mut().try_for_each(|copy| copy.complete_paused(vmm)))
        });
        paused.map_err(|error| sentence(&error))??;
    }
    let disks = copies.into_iter().map(SegmentCopy::finish).collect::<Result<_, _>>()?;
    Ok(Capture { at_ms, disks })
}

/// Copies while the VM runs, until little is left.
fn catch_up(copies: &mut [&mut SegmentCopy<'_>], vmm: &VmmCall) -> Result<(), String> {
    for _ in 0..ROUNDS_MAX {
        if copies.iter_mut().map(|copy| copy.catch_up(vmm)).sum::<Result<u64, String>>()? <= LITTLE_BYTES {
            break;
        }
    }
    Ok(())
}
