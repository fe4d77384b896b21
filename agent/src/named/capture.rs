//! Captures disks for a backup: copies from one instant, with the segments that have changed since a mark.

use std::collections::BTreeSet;

use blixard_agent_api::capture::CAPTURED_DISKS_MAX;
use blixard_agent_api::{Capture, Problem, ProblemKind, WantedDisk};
use blixard_vmm_api::VmId;

use super::attach::writer_of;
use super::copying::{Reserved, has_ended_soon};
use super::segments::{Reason, SegmentCopy, check_room};
use crate::disk::Saved;
use crate::error::refused;
use crate::host::Host;
use crate::snapshot::Pauses;
use crate::snapshot::cycles::{self, Copying};
use crate::system::unix_ms;
use crate::vmm_call::VmmCall;
use crate::{kept, snapshot};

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
    let (copies, at_ms) = match reserved.writer {
        None => {
            let (at_ms, mut copies) = (unix_ms(), begin(host, reserved, all, wanted, None)?);
            copies.iter_mut().try_for_each(SegmentCopy::complete)?;
            (copies, at_ms)
        }
        Some(id) => Pauses::during(host, id, |vm| beside_guest(host, reserved, all, wanted, (id, vm)))
            .map_err(|Reason(text)| text)?,
    };
    let disks = copies.into_iter().map(SegmentCopy::finish).collect::<Result<_, _>>()?;
    Ok(Capture { at_ms, disks })
}

/// Begins all copies, if there is room for them.
fn begin<'a>(
    host: &'a Host,
    reserved: &'a Reserved<'_>,
    all: &'a [Saved],
    wanted: &[WantedDisk],
    writer: Option<(VmId, &VmmCall)>,
) -> Result<Vec<SegmentCopy<'a>>, String> {
    let mut copies = vec![];
    for (((_, disk), to), wanted) in reserved.copies.iter().zip(all).zip(wanted) {
        let writer = writer.filter(|_| !disk.id.is_empty());
        let mut copy = SegmentCopy::begin(host, (disk, to), writer, *wanted)?;
        if let Some((_, vmm)) = writer {
            (&mut copy).collect(vmm, false).map_err(|Reason(text)| text)?;
        }
        copies.push(copy);
    }
    let needed = copies.iter().map(SegmentCopy::needed_bytes).sum::<Result<u64, String>>()?;
    all.first().map_or(Ok(()), |to| check_room(to, needed))?;
    Ok(copies)
}

/// Makes the copies while a VM writes to some of the disks. Returns them in their order, and their moment.
fn beside_guest<'a>(
    host: &'a Host,
    reserved: &'a Reserved<'_>,
    all: &'a [Saved],
    wanted: &[WantedDisk],
    (id, vm): (VmId, &mut Pauses<'_>),
) -> Result<(Vec<SegmentCopy<'a>>, u64), Reason> {
    let mut copies = begin(host, reserved, all, wanted, Some((id, &vm.vmm))).map_err(Reason)?;
    let (mut written, resting): (Vec<_>, Vec<_>) = copies.iter_mut().partition(|copy| copy.is_written());
    resting.into_iter().try_for_each(SegmentCopy::complete).map_err(Reason)?;
    cycles::catch_up(vm, &mut written)?;
    snapshot::flush_guest(host, id);
    cycles::complete(vm, &mut written)?;
    Ok((copies, unix_ms()))
}
