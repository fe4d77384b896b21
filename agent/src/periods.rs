//! Proves that the disks of a VM with a standby are unchanged between two VMMs, so that the node need not
//! compare them with their copies. `blixard_vmm_api::standby` explains periods.
//!
//! Each launch and each replacement of a disk changes or ends its period first. Whatever cannot be checked
//! ends it too, which only costs a comparison.

use std::fs::{self, File};
use std::io;

use blixard_agent_api::VmPlan;
use blixard_vmm_api::VmId;
use blixard_vmm_api::standby::{Armed, Tracking};

use crate::error::sentence;
use crate::histories::{Keeper, Period, Stamp};
use crate::host::Host;
use crate::launch::{EXIT_RECORD, read_exit_record};
use crate::{system, vm_disks};

/// The number of a new period.
pub fn random() -> io::Result<u64> {
    system::random().map_err(io::Error::other)
}

fn open(host: &Host, disk: VmId) -> io::Result<File> {
    host.disks.open_to_read(disk).map(File::from).map_err(|error| io::Error::other(sentence(&error)))
}

/// The stamp of a disk whose data outlives a power failure, as its period does.
fn flushed(host: &Host, disk: VmId) -> io::Result<Option<Stamp>> {
    let file = open(host, disk)?;
    let stamp = Stamp::of(&file.metadata()?);
    file.sync_all().map(|()| stamp)
}

/// The period in which all these disks rest, and whether they are equal to its last cut.
pub fn resting(host: &Host, disks: &[VmId]) -> Option<(u64, bool)> {
    let mut all = disks.iter().map(|disk| {
        let Period { number, keeper: Keeper::Nobody { stamp, has_cut } } = host.periods.of(*disk)? else {
            return None;
        };
        (Stamp::of(&open(host, *disk).ok()?.metadata().ok()?) == stamp).then_some((number, has_cut))
    });
    let first = all.next()??;
    all.try_fold(first, |(number, has_cut), next| {
        next.filter(|it| it.0 == number).map(|it| (number, has_cut && it.1))
    })
}

/// Begins a period for disks to which nothing writes.
pub fn begin_at_rest(host: &Host, disks: &[VmId]) -> io::Result<u64> {
    let number = random()?;
    for disk in disks {
        let before = host.periods.of(*disk);
        let keeper = Keeper::Nobody { stamp: flushed(host, *disk)?, has_cut: false };
        // A launch may have come in between.
        if !host.periods.update(*disk, |now| (now == before.as_ref()).then_some(Period { number, keeper }))? {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
    }
    Ok(number)
}

/// Ends a period, for the disks that still have it.
pub fn end(host: &Host, disks: &[VmId], number: u64) -> io::Result<()> {
    let has_it = |disk: &&VmId| host.periods.of(**disk).is_some_and(|period| period.number == number);
    disks.iter().filter(has_it).try_for_each(|disk| host.periods.forget(*disk))
}

/// Notes that the disks are equal to a confirmed cut. Returns false if they no longer rest in this period.
pub fn settle(host: &Host, disks: &[VmId], number: u64) -> io::Result<bool> {
    let settled = |period: Option<&Period>| match period.filter(|period| period.number == number)?.keeper {
        Keeper::Nobody { stamp, .. } => {
            Some(Period { number, keeper: Keeper::Nobody { stamp, has_cut: true } })
        }
        Keeper::Vmm(..) => None,
    };
    match resting(host, disks).filter(|(found, _)| *found == number) {
        Some((_, false)) => {
            disks.iter().try_fold(true, |all, disk| Ok(all && host.periods.update(*disk, settled)?))
        }
        found => Ok(found.is_some()),
    }
}

/// Notes that the VMM of a VM keeps this period of the disks that it writes to.
pub fn hand_over(host: &Host, vm: VmId, disks: &[VmId], number: u64) -> io::Result<()> {
    let period = Period { number, keeper: Keeper::Vmm(vm, host.boot_id.clone()) };
    disks.iter().try_for_each(|disk| host.periods.update(*disk, |_| Some(period.clone())).map(drop))
}

/// How the VMM that is about to be launched tracks its writes. The disks must be open, and the exit record of
/// the previous VMM must still exist.
///
/// # Errors
/// A period can be neither stored nor ended. The VMM must not be launched.
pub fn before_launch(host: &Host, plan: &VmPlan, wakes: bool) -> io::Result<Option<Tracking>> {
    let disks = vm_disks::planned(plan);
    let written: Vec<VmId> = disks.iter().filter(|disk| !disk.read_only).map(|disk| disk.volume).collect();
    let Some(standby) = plan.standby else {
        return written.iter().try_for_each(|disk| host.periods.forget(*disk)).map(|()| None);
    };
    let all: Vec<VmId> = disks.iter().map(|disk| disk.volume).collect();
    let continued = resting(host, &all).and_then(|(number, has_cut)| has_cut.then_some(number));
    let period = continued.map_or_else(random, Ok)?;
    hand_over(host, plan.vm, &written, period)?;
    // The entry that makes the copy current may still be on its way: after a cut at rest, and after a
    // suspension unless its VMM says that it was disarmed. It may also name a claim that the plan lacks.
    let last = wakes.then(|| read_exit_record(&host.config.files_of(plan.vm))?.standby).flatten();
    let was_armed = wakes && last.is_none_or(|last| last.armed.is_some());
    let claim = standby.claim.max(last.and_then(|last| last.armed).map_or(0, |armed| armed.claim));
    let is_armed = standby.is_current || continued.is_some() || was_armed;
    let armed = is_armed.then_some(Armed { claim, bound_ms: standby.bound_ms });
    Ok(Some(Tracking { period, has_cut: continued.is_some(), armed, is_lost: false }))
}

/// The disks to which the newest VMM of a VM writes.
fn written_by(host: &Host, vm: VmId) -> Vec<VmId> {
    let writes = host.core().recorded(vm).and_then(|recorded| Some(recorded.launch.as_ref()?.writes.clone()));
    vm_disks::written(vm, &writes.unwrap_or_default()).into_iter().map(|disk| disk.volume).collect()
}

/// Notes it if a VMM says that it has lost writes. Otherwise a comparison would carry the damage to the copy.
pub fn note_loss(host: &Host, vm: VmId, tracking: Option<Tracking>) {
    if !tracking.is_some_and(|it| it.is_lost) {
        return;
    }
    for disk in written_by(host, vm) {
        if let Err(error) = host.periods.damaged.add(disk) {
            tracing::warn!(%vm, %disk, %error, "cannot store that a disk has lost writes");
        }
    }
}

/// Lets the period of a VMM that has ended continue, if its last cut has all its writes.
pub fn after_exit(host: &Host, vm: VmId) {
    let last = read_exit_record(&host.config.files_of(vm)).and_then(|record| record.standby);
    note_loss(host, vm, last);
    let Some(last) = last.filter(|last| last.has_cut) else { return };
    let own = Period { number: last.period, keeper: Keeper::Vmm(vm, host.boot_id.clone()) };
    for disk in written_by(host, vm).into_iter().filter(|disk| host.periods.of(*disk).as_ref() == Some(&own))
    {
        if let Err(error) = rest(host, vm, disk, &own) {
            tracing::warn!(%vm, %disk, %error, "cannot store that a disk is equal to its copy");
        }
    }
}

fn rest(host: &Host, vm: VmId, disk: VmId, period: &Period) -> io::Result<()> {
    let files = host.config.files_of(vm);
    let (stamp, ended) = (flushed(host, disk)?, Stamp::of(&fs::metadata(files.join(EXIT_RECORD))?));
    // Another program may have written to the disk since the VMM ended.
    if stamp.map(|it| it.changed_at) <= ended.map(|it| it.changed_at) {
        let rested = Period { number: period.number, keeper: Keeper::Nobody { stamp, has_cut: true } };
        host.periods.update(disk, |now| (now == Some(period)).then_some(rested))?;
    }
    Ok(())
}
