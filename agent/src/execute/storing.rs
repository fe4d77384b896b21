//! The steps for a VM's own disk, and for the snapshot of a fork.

use blixard_agent_api::{Inactive, Start};
use blixard_vmm_api::VmId;

use super::planned::plan;
use crate::disk::DiskError;
use crate::error::sentence;
use crate::failure::Failure;
use crate::host::{Host, HostCheck};
use crate::named::attach;
use crate::record::{Record, Recorded};
use crate::sleep::Awake;
use crate::snapshot::SnapshotError;
use crate::{kept, snapshot};

pub(super) fn take_snapshot(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    let Some(fork) = plan.fork else { return Ok(()) };
    if let Some(reason) = host.core().named.moments.missed(vm) {
        return Err(Failure::permanent(reason));
    }
    // Waiting here could take all workers, and the parent needs one to wake.
    let _awake = Awake::request(host, fork.of);
    if host
        .core()
        .vms
        .get(&fork.of)
        .is_some_and(|it| it.is_asleep() && it.inactive != Some(Inactive::Suspended))
    {
        return Err(Failure::new("it waits for its parent to wake", false));
    }
    let with_volumes = plan.start == Start(0) || !plan.mounts.is_empty();
    snapshot::take(host, &fork, with_volumes).map_err(|error| match error {
        SnapshotError::NotRunning(_)
        | SnapshotError::Suspended(_)
        | SnapshotError::Restarted(_)
        | SnapshotError::HasVolumes(_)
        | SnapshotError::TooLarge { .. } => Failure::permanent(sentence(&error)),
        // The parent may have just ended. The next attempt then reports that instead of a missing socket.
        SnapshotError::Vmm { .. } | SnapshotError::Room(_) => Failure::temporary(&error),
        _ => Failure::of(&error),
    })
}

pub(super) fn flush_snapshot(host: &Host, vm: VmId) -> Result<(), Failure> {
    let Some(fork) = plan(host, vm)?.fork else { return Ok(()) };
    if snapshot::flush(host, &fork).map_err(|e| Failure::temporary(&e))? {
        // Note the owner first: once the VM is suspended, the snapshot is all that exists of it.
        snapshot::set_owner(host, fork.snapshot, vm, 0).map_err(|e| Failure::temporary(&e))?;
        host.record(Record::Suspended { vm })?;
    }
    Ok(())
}

/// Gives up the VM's snapshot. It stays if the VM is suspended, because it is all that exists of the VM,
/// unless a user removed the VM.
pub(super) fn release_snapshot(host: &Host, vm: VmId) -> Result<(), Failure> {
    let (stays, may_free) = {
        let core = host.core();
        let recorded = core.vms.get(&vm).and_then(|entry| entry.recorded.as_ref());
        let removed = core.removed.contains(&vm);
        let is_only_copy = |it: &Recorded| it.suspended && !it.ran && it.arrival.is_none();
        (recorded.is_some_and(is_only_copy) && !removed, removed && !core.snapshots.complete.is_empty())
    };
    snapshot::release(host, vm, stays).map_err(|e| Failure::temporary(&e))?;
    if may_free || stays {
        host.check_soon(HostCheck::Storage);
    }
    Ok(())
}

pub(super) fn make_volume(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    host.change(vm, |entry| entry.observed.storage = true);
    let has_run = host.core().recorded(vm).is_some_and(|recorded| recorded.ran);
    let there = host.change(vm, |entry| entry.observed.volume_bytes.filter(|_| has_run));
    let mut spare = None;
    let size = match (there, &plan.fork) {
        // The ledger lacks a disk that has a user's data, such as a promoted copy.
        (Some(size), _) => size,
        (None, Some(fork)) => {
            // A flush for another fork may be moving the snapshot, so a missing file is worth a retry.
            let copied = host.disks.create_from(vm, &snapshot::volume(host, fork));
            copied.map_err(|e| Failure::new(no_volume(host, &e).reason, false))?
        }
        (None, None) => {
            let size = plan.volume.size_bytes;
            spare = host.disks.take_spare(vm, size).map_err(|e| no_volume(host, &e))?;
            if spare.is_none() {
                host.disks.create(vm, size).map_err(|e| no_volume(host, &e))?;
            }
            size
        }
    };
    host.change(vm, |entry| entry.observed.volume_bytes = Some(size));
    host.record(Record::Volume { vm, size_bytes: size, spare })?;
    Ok(())
}

pub(super) fn grow_volume(host: &Host, vm: VmId) -> Result<(), Failure> {
    let size_bytes = plan(host, vm)?.volume.size_bytes;
    attach::grow(host, vm, size_bytes).map_err(|e| no_volume(host, &e))?;
    host.change(vm, |entry| entry.observed.volume_bytes = Some(size_bytes));
    host.record(Record::Volume { vm, size_bytes, spare: None })?;
    Ok(())
}

pub(super) fn return_volume(host: &Host, vm: VmId) -> Result<(), Failure> {
    let plan = plan(host, vm)?;
    let returned = kept::return_to_vm(host, vm, plan.epoch, &plan.project);
    if let Some(size_bytes) = returned.map_err(|e| Failure::temporary(&e))? {
        host.change(vm, |entry| entry.got_volume(size_bytes));
        host.record(Record::Volume { vm, size_bytes, spare: None })?;
    }
    Ok(())
}

/// If there is no space, the check of kept disks runs at once, because it may free some.
fn no_volume(host: &Host, error: &DiskError) -> Failure {
    if matches!(error, DiskError::NoSpace { .. }) {
        host.check_soon(HostCheck::Storage);
    }
    Failure::of(error)
}
