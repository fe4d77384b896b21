//! Carries out the steps that only volumes on storages have.

use blixard_rbd_api::{Image, ProblemKind};
use blixard_vmm_api::VmId;

use crate::failure::Failure;
use crate::host::stored::Stored;
use crate::host::{Core, Host};
use crate::volume_steps::{Next, Role, Step};

/// The planned image of a volume, and whether another host still has it.
fn planned(host: &Host, id: VmId) -> Option<(Image, bool)> {
    let core = host.core();
    let stored = &core.named.volumes.get(&id)?.stored;
    Some((stored.planned.clone()?, stored.standby))
}

/// Finds out whether the image exists, and how large it is. If a running VM has moved here with it, this host
/// takes it over.
pub fn look(host: &Host, id: VmId) -> Result<(), String> {
    let Some((image, standby)) = planned(host, id) else { return Ok(()) };
    if !standby {
        host.storages.rbd.take_over(&image).map_err(|problem| problem.message)?;
    }
    let size_bytes = match host.storages.rbd.size(&image) {
        Err(problem) if problem.kind == ProblemKind::Missing => None,
        size => Some(size.map_err(|problem| problem.message)?),
    };
    // Another host may have written to it.
    host.histories.forget(id).map_err(|error| format!("cannot end the change tracking: {error}"))?;
    host.storages.add(&image, standby);
    host.core().change_volume(id, |volume| {
        (volume.size_bytes, volume.stored.found, volume.stored.found_standby) =
            (size_bytes, Some(image), standby);
    });
    Ok(())
}

/// Spares new copies the step [`Step::Look`]. Those of one moment must be ready together, and the service
/// leaves an image that exists as it is.
pub fn expect_copies(host: &Host, core: &mut Core, ids: &[VmId]) {
    for id in ids {
        let plan = core.named.volumes.get(id).and_then(|volume| volume.plan.as_ref());
        if plan.is_some_and(|plan| plan.copy_of.is_some() && !plan.exists)
            && !core.named.is_locked(*id)
            && core.named.moments.missed(*id).is_none()
            && core.next_for_volume(host, *id) == Next::Step(Step::Look)
            && let Some(stored) = core.named.volumes.get_mut(id).map(|volume| &mut volume.stored)
            && !stored.standby
        {
            stored.found_standby = false;
            stored.found.clone_from(&stored.planned);
            stored.found.iter().for_each(|image| host.storages.add(image, false));
        }
    }
}

/// Refuses to create an image without a lease. The plan may be outdated, and the volume deleted by now.
pub fn check_lease(host: &Host, id: VmId) -> Result<(), String> {
    let has_ended = host.freezer.is_over();
    if has_ended && host.storages.image(id).is_some() { Err("its host has no lease".into()) } else { Ok(()) }
}

/// Maps the image for a VM that is about to be launched. The launch then needs no answer from Ceph.
pub fn map(host: &Host, id: VmId) -> Result<(), Failure> {
    let Some(opened) = host.storages.open(id, true) else { return Ok(()) };
    let device = opened.map_err(|error| Failure::of(&error))?;
    host.core().change_volume(id, |volume| volume.stored.device = volume.stored.wanted.then_some(device));
    Ok(())
}

/// Forgets the image, which another host may be using by now.
pub fn release(host: &Host, id: VmId) -> Result<(), String> {
    host.histories.forget(id).map_err(|error| format!("cannot end the change tracking: {error}"))?;
    let departed = host.storages.image(id).filter(|_| host.core().moves.role(id) == Role::Departed);
    // The next host waits for this. If the VMM has not ended yet, the service unmaps the image later.
    if let Some(Err(problem)) = departed.map(|image| host.storages.rbd.close(&image)) {
        tracing::info!(volume = %id, %problem, "its image is unmapped later");
    }
    host.storages.release(id);
    host.core().change_volume(id, |volume| {
        volume.stored =
            Stored { found: None, outdated: false, device: None, ..std::mem::take(&mut volume.stored) };
        (volume.size_bytes, volume.recorded, volume.copied_at_ms) = (None, false, None);
    });
    Ok(())
}

/// Deletes the image of a volume that a user removed.
pub fn delete(host: &Host, id: VmId) -> Result<(), String> {
    let removed = host
        .core()
        .named
        .volumes
        .get(&id)
        .map(|it| &it.stored)
        .filter(|it| it.removed)
        .and_then(|it| it.planned.clone());
    let Some(image) = removed else { return Ok(()) };
    host.storages.rbd.remove(&image).map_err(|problem| problem.message)?;
    tracing::info!(volume = %id, "deleted a named volume");
    host.core().change_volume(id, |volume| {
        volume.stored.deleted = volume.stored.removed && volume.stored.planned == Some(image);
    });
    Ok(())
}

/// Unmaps the images of a VM before its end is reported, so that the next host need not blocklist this one.
pub fn after_exit(host: &Host, vm: VmId) {
    let images: Vec<Image> = {
        let core = host.core();
        let planned =
            core.planned.get(&vm).into_iter().flat_map(|plan| &plan.mounts).map(|it| it.volume.untyped());
        let images = planned.filter_map(|volume| host.storages.image(volume));
        // Waiting for such a pool would take a worker from other VMs.
        images.filter(|image| core.storages.problem(&image.pool).is_none()).collect()
    };
    if let Err(problem) = images.iter().try_for_each(|image| host.storages.rbd.close(image)) {
        tracing::info!(%vm, %problem, "its images are unmapped later");
    }
}
