//! The disks and the VMM of a VM or volume that has a standby on another host.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_agent_api::standby::{OPENED_MAX, StandbyReply};
use blixard_agent_api::{Problem, ProblemKind, VmPlan};
use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Reply, Request};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

use super::{Answer, not_now, open};
use crate::error::{refused, sentence};
use crate::host::{Core, Host};
use crate::named::attach::writer_of;
use crate::vm::VmmState;
use crate::vmm_call::{CallError, VmmCall};
use crate::vmm_watch::VmmProcess;
use crate::{periods, vm_disks};

/// How long a VMM may take to reply. It may be restoring its VM.
const REPLY_TIME_MAX: Duration = Duration::from_secs(20);
/// How long to wait for a worker that launches a VMM or handles its end.
const WORKER_TIME_MAX: Duration = Duration::from_secs(2);

/// Disarms or releases a VMM as the plan says. This waits for nothing, because a worker may be waiting for a
/// guest whose writes are held. If the request is lost, so is the link, and the next one brings a new status.
pub fn tell_vmm(core: &mut Core, vm: VmId) {
    let is_own = |plan: &&Arc<VmPlan>| {
        core.recorded(vm).is_some_and(|it| it.epoch == plan.epoch) && !core.is_displaced(vm)
    };
    let Some(planned) = core.planned.get(&vm).filter(is_own).map(|plan| plan.standby) else { return };
    let Some(vmm) = core.vms.get_mut(&vm).and_then(|entry| entry.vmm.running_mut()) else { return };
    let (Some(link), Some(status)) = (&vmm.link, &mut vmm.status) else { return };
    match (planned, &mut status.standby) {
        (None, tracking @ Some(_)) if link.send(&Request::EndStandby).is_ok() => *tracking = None,
        (Some(planned), Some(tracking)) => {
            let request = Request::Disarm { claim: planned.claim };
            tracking.armed.take_if(|armed| armed.claim < planned.claim && link.send(&request).is_ok());
        }
        _ => {}
    }
}

fn failed(error: io::Error) -> Problem {
    match error.kind() {
        io::ErrorKind::ResourceBusy => busy(),
        _ => refused(ProblemKind::Host, format!("cannot track the disks for their standby: {error}")),
    }
}

fn busy() -> Problem {
    not_now("a VMM with one of the disks starts or ends")
}

fn check(core: &Core, disks: &[VmId]) -> Result<(), Problem> {
    if !(1..=OPENED_MAX).contains(&disks.len()) {
        return Err(refused(ProblemKind::Invalid, format!("1 to {OPENED_MAX} disks are needed")));
    }
    for disk in disks.iter().copied() {
        let volume = core.named.volumes.get(&disk);
        if volume.is_some_and(|volume| volume.shared || volume.stored.is_used()) {
            return Err(refused(
                ProblemKind::Invalid,
                format!("the volume {disk} is shared or on a storage"),
            ));
        }
        let is_placed = |plan: &Arc<VmPlan>| {
            core.recorded(disk).is_some_and(|it| it.epoch == plan.epoch && it.arrival.is_none())
                && !core.is_displaced(disk)
        };
        let is_own = match volume {
            Some(volume) => volume.plan.is_some() && volume.usable_bytes().is_some(),
            None => core.planned.get(&disk).is_some_and(is_placed) && core.has_disk(disk),
        };
        if !is_own || core.plan.as_ref().is_some_and(|plan| plan.moves.incoming_of(disk).is_some()) {
            return Err(not_now(format!("the disk {disk} is not on this host")));
        }
    }
    Ok(())
}

/// Whether no VMM writes to these disks, is being launched with them, or has an end that is not handled.
fn is_quiet(core: &Core, disks: &[VmId]) -> bool {
    let has_one = |of: Vec<vm_disks::Disk>| of.iter().any(|it| !it.read_only && disks.contains(&it.volume));
    !core.vms.iter().any(|(vm, entry)| match entry.vmm {
        VmmState::Absent => {
            entry.busy && core.planned.get(vm).is_some_and(|it| has_one(vm_disks::planned(it)))
        }
        _ if entry.named_volumes().is_empty() => disks.contains(vm),
        _ => entry.named_volumes().iter().any(|volume| disks.contains(volume)),
    })
}

/// The running VM that writes to one of these disks, its VMM, and all that this writes to.
fn writer(core: &Core, disks: &[VmId]) -> Option<(VmId, Arc<VmmProcess>, Vec<VmId>)> {
    let (vm, _) = disks.iter().find_map(|disk| writer_of(core, *disk))?;
    let entry = core.vms.get(&vm)?;
    let written = vm_disks::written(vm, entry.named_volumes()).into_iter().map(|disk| disk.volume).collect();
    Some((vm, Arc::clone(&entry.vmm.running()?.process), written))
}

fn open_all(host: &Host, disks: &[VmId]) -> Result<Vec<OwnedFd>, Problem> {
    disks.iter().map(|disk| open(host, *disk, false).map(OwnedFd::from)).collect()
}

pub(super) fn open_source(host: &Host, disks: &[VmId], knows_damage: bool) -> Answer {
    check(&host.core(), disks)?;
    let is_clear = |core: &Core| writer(core, disks).is_some() || is_quiet(core, disks);
    if !host.wait_for(Instant::now() + WORKER_TIME_MAX, is_clear) {
        return Err(busy());
    }
    let running = writer(&host.core(), disks);
    let opened = match running {
        Some((vm, process, written)) => open_running(host, disks, vm, &process, &written),
        None => open_resting(host, disks),
    };
    // Only now, because a VMM may have ended meanwhile.
    for disk in disks.iter().filter(|disk| host.periods.damaged.contains(**disk)) {
        if !knows_damage {
            return Ok((StandbyReply::Damaged, vec![]));
        }
        host.periods.damaged.forget(*disk).map_err(failed)?;
    }
    opened
}

fn open_running(
    host: &Host,
    disks: &[VmId],
    vm: VmId,
    process: &Arc<VmmProcess>,
    written: &[VmId],
) -> Answer {
    let others: Vec<VmId> = disks.iter().copied().filter(|disk| !written.contains(disk)).collect();
    {
        let core = host.core();
        if !written.iter().all(|disk| disks.contains(disk)) || writer(&core, &others).is_some() {
            return Err(not_now("the disks are not those of one running VM"));
        }
        if core.planned.get(&vm).is_none_or(|plan| plan.standby.is_none()) || host.freezer.holds(vm) {
            return Err(not_now("the VM has no standby in the plan of this host, or is frozen"));
        }
    }
    let disks = [written, &others].concat();
    let mut files = open_all(host, &disks)?;
    files.push(open_channel(host, vm, written)?);
    // Another VMM may have other disks.
    let is_same = writer(&host.core(), written).is_some_and(|(_, now, _)| Arc::ptr_eq(&now, process));
    is_same.then_some((StandbyReply::Running { disks }, files)).ok_or_else(busy)
}

fn open_channel(host: &Host, vm: VmId, written: &[VmId]) -> Result<OwnedFd, Problem> {
    let of_vmm = |error| match error {
        CallError::Refused(_) | CallError::Confused => {
            refused(ProblemKind::Host, "the VM was started by an older release: restart it to copy its disks")
        }
        _ => not_now(sentence(&error)),
    };
    let deadline = Instant::now() + REPLY_TIME_MAX;
    let vmm = VmmCall::connect(&host.config.sockets_of(vm)).map_err(of_vmm)?;
    let status = vmm.ask(&Request::Status, &[], deadline).map_err(of_vmm)?;
    let period = periods::random().map_err(failed)?;
    // The reply below proves that the VMM has outlived this, so nothing else has had the disks.
    let begins = matches!(status, Reply::Status(status) if status.standby.is_none());
    if begins {
        periods::hand_over(host, vm, written, period).map_err(failed)?;
    }
    let pair = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC);
    let (ours, theirs) = pair.map_err(|errno| failed(errno.into()))?;
    vmm.ask(&Request::OpenStandby { period }, &[theirs.as_fd()], deadline).map(|_| ours).map_err(of_vmm)
}

fn open_resting(host: &Host, disks: &[VmId]) -> Answer {
    let found = match periods::resting(host, disks) {
        Some(found) => found,
        None => {
            let period = periods::begin_at_rest(host, disks).map_err(failed)?;
            // A launch that is past the point at which it ends a period would not end this one.
            if !is_quiet(&host.core(), disks) {
                periods::end(host, disks, period).map_err(failed)?;
            }
            (period, false)
        }
    };
    let files = open_all(host, disks)?;
    // These may be disks that have been replaced since.
    let (period, has_cut) = periods::resting(host, disks).filter(|now| now.0 == found.0).ok_or_else(busy)?;
    Ok((StandbyReply::Resting { period, has_cut }, files))
}

pub(super) fn settle(host: &Host, disks: &[VmId], period: u64) -> Answer {
    check(&host.core(), disks)?;
    let is_settled = periods::settle(host, disks, period).map_err(failed)?;
    is_settled.then_some((StandbyReply::Done, vec![])).ok_or_else(|| not_now("the disks may have changed"))
}
