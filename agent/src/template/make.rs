//! Makes a template: boots a guest in a jail like that of a VM, takes a snapshot when its init waits, and
//! ends it. Trial starts follow (`trial.rs`).

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::snapshot::SnapshotKind;
use blixard_vmm_api::template::PLACEHOLDER_BYTES;

use super::guest::{MakeError, failed, when_ready, with_content};
use super::trial;
use crate::cgroup::{CgroupTree, Limits};
use crate::disk::Space;
use crate::durable;
use crate::error::sentence;
use crate::host::Host;
use crate::host_memory::HostMemory;
use crate::launch::Jail;
use crate::launch::template::Guests;
use crate::record::Slot;
use crate::shape::Shape;
use crate::template_files::{Template, unnamed};
use crate::vmm_call::CallError;

/// The id of the guest. Its cgroup and its folder have other names than those of a VM with this id.
const ID: VmId = VmId::from_u128(0);
/// How long the guest may take to boot and to be copied.
const TIME_MAX: Duration = Duration::from_secs(600);
/// The template of an image may take this many times as long as the one for all images, and at least this
/// time. Its guest reads what a project has chosen, while the templates of all projects wait.
const IMAGE_TIME: (u32, Duration) = (4, Duration::from_secs(10));

fn folder(host: &Host) -> PathBuf {
    host.config.run.join("template")
}

fn cgroups(host: &Host) -> Option<CgroupTree> {
    Some(host.cgroups.as_ref().ok()?.as_ref()?.for_templates())
}

/// Makes the template for a shape.
///
/// # Errors
/// See [`MakeError`].
pub fn make(host: &Host, shape: &Shape) -> Result<Template, MakeError> {
    let (Ok(program), Ok(_)) = (&host.program, &host.cgroups) else { return Err(MakeError::Lacks("a VMM")) };
    // The scheduler does not count this memory: once for the guest, and once for its file.
    if !HostMemory::read(&host.cgroups).is_ok_and(|it| it.available_mib >= 2 * u64::from(shape.boot_mib())) {
        return Err(MakeError::Lacks("free memory"));
    }
    if Space::of(&host.config.state).less(shape.template_bytes()).is_crowded() {
        return Err(MakeError::Lacks("free disk space"));
    }
    let slot = take_slot(host).ok_or(MakeError::Lacks("a spare user id"))?;
    let (identity, root) = (host.config.uid_base.saturating_add(slot), host.config.run.join("jail"));
    let made = boot_and_run_trial(host, shape, slot, Jail { program, root: &root, identity, cgroup: None });
    remove_remains(host);
    host.core().template_slot = None;
    made
}

fn take_slot(host: &Host) -> Option<Slot> {
    let mut core = host.core();
    core.template_slot = core.surplus_slot(host.config.uid_count);
    core.template_slot
}

/// Removes the cgroup and the folder of the guest, also those that an earlier agent has left.
pub fn remove_remains(host: &Host) {
    if let Some(Err(error)) = cgroups(host).map(|tree| tree.remove(ID)) {
        tracing::warn!(%error, "cannot remove the cgroup of a template");
    }
    if let Err(error) = durable::remove_folder(&folder(host)) {
        tracing::warn!(%error, "cannot remove the folder of a template");
    }
}

fn boot_and_run_trial(
    host: &Host,
    shape: &Shape,
    slot: Slot,
    mut jail: Jail<'_>,
) -> Result<Template, MakeError> {
    let (folder, begin) = (folder(host), Instant::now());
    let deadline = shape.image.as_ref().map(|_| begin + time_for_image(host, shape));
    durable::folder_for_data(&folder).map_err(failed("create the folder of the template"))?;
    if let Some(tree) = cgroups(host) {
        let file_bytes = shape.template_bytes();
        tree.create(ID, &Limits::of(shape.vcpus, shape.boot_mib()).with_room(file_bytes))?;
        jail.cgroup = Some(tree.open_leaf(ID)?);
    }
    let guests = Guests { guest: (ID, slot), shape, folder: &folder, jail };
    let files = boot_and_copy(host, &guests, deadline)?;
    let mut template = Template::new(files).map_err(failed("store the template"))?;
    if let Err(error) = trial::add_working_set(&host.store, &guests, &mut template, deadline) {
        // Without a working set it would be slower than the template for all images.
        if shape.image.is_some() {
            return Err(error);
        }
        tracing::warn!(reason = sentence(&error), "the trial start failed: warm starts take longer");
    }
    template.made_in = begin.elapsed();
    Ok(template)
}

fn time_for_image(host: &Host, shape: &Shape) -> Duration {
    let for_all = host.templates.get(&shape.without_image());
    IMAGE_TIME.1.max(for_all.map(|it| it.made_in * IMAGE_TIME.0).unwrap_or_default())
}

/// Returns state and memory. The VMM has ended by then, so it cannot change them any more.
fn boot_and_copy(
    host: &Host,
    guests: &Guests<'_>,
    deadline: Option<Instant>,
) -> Result<[File; 2], MakeError> {
    let shape = guests.shape;
    let new_file = || unnamed(&host.config.state).map_err(failed("create a file of the template"));
    let files = [new_file()?, new_file()?];
    let placeholder = new_file()?;
    placeholder.set_len(PLACEHOLDER_BYTES).map_err(failed("create a disk of the template"))?;
    let disks = shape.disks.iter().map(|_| placeholder.try_clone().map(OwnedFd::from));
    let disks = disks.collect::<io::Result<_>>().map_err(failed("create a disk of the template"))?;
    let init = host.init.as_ref().map_err(|_| MakeError::Lacks("an init"))?;
    let init = init.open().map_err(failed("open the init"))?;
    let kernel = [host.store.open_blob(&shape.kernel)?, host.store.open_blob(&shape.initramfs)?, init];
    let vmm = guests.boot(kernel, with_content(&host.store, shape, disks)?)?;
    let deadline = deadline.unwrap_or_else(|| Instant::now() + TIME_MAX);
    when_ready(&vmm, guests.folder, deadline, "take the snapshot", |call, deadline| {
        let passed = files.each_ref().map(AsFd::as_fd);
        match call.ask(&Request::Snapshot(SnapshotKind::Full), &passed, deadline)? {
            Reply::Snapshot(_) => Ok(()),
            _ => Err(CallError::Confused),
        }
    })?;
    Ok(files)
}
