//! The trial starts of a new template. They find its working set: the pages that a start reads and writes.
//!
//! The VMM of a warm VM copies the written pages before the guest runs, and a spare VMM also maps all of them
//! into the guest. The trial has only empty disks and the content of its shape, and runs no program of an
//! image. So no VM influences the working set.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::snapshot::WORKING_SET_BYTES_MAX;

use super::guest::{MakeError, failed, when_ready, with_content};
use crate::disk::file::make_file_system;
use crate::disk::new_file;
use crate::launch::LaunchError;
use crate::launch::template::Guests;
use crate::store::Store;
use crate::template_files::Template;
use crate::vmm_call::CallError;
use crate::{copy, durable, jail};

/// How long one trial may take. VMs cannot use the template until the trials have ended.
const TIME_MAX: Duration = Duration::from_secs(180);
/// Size of each disk in bytes. It is within the VMM's file size limit for every memory size.
const DISK_BYTES: u64 = 16 << 20;

/// Gives a template its working set. KVM logs either all pages that a guest uses or those that it writes, so
/// this takes two trials. The second gets the result of the first and completes it. A `deadline` is for
/// both together.
///
/// # Errors
/// See [`MakeError`]. If the second trial fails, the template keeps the result of the first.
pub fn add_working_set(
    store: &Store,
    guests: &Guests<'_>,
    template: &mut Template,
    deadline: Option<Instant>,
) -> Result<(), MakeError> {
    for _ in 0..2 {
        let deadline = deadline.unwrap_or_else(|| Instant::now() + TIME_MAX);
        template.set_working_set(working_set(store, guests, template, deadline)?);
    }
    Ok(())
}

/// Starts a guest from the template, and returns the working set as a sealed file.
fn working_set(
    store: &Store,
    guests: &Guests<'_>,
    template: &Template,
    deadline: Instant,
) -> Result<OwnedFd, MakeError> {
    let disks = with_content(store, guests.shape, disks(guests.folder, &guests.shape.disks)?)?;
    let path = guests.folder.join("working-set");
    let file = new_file(&path).map_err(failed("create the file for the working set"))?;
    let files = template.open().map_err(failed("open the template"))?;
    let vmm = guests.start_trial(files, disks, template.working_set())?;
    when_ready(&vmm, guests.folder, deadline, "get the working set", |call, deadline| {
        match call.ask(&Request::WorkingSet, &[file.as_fd()], deadline)? {
            Reply::Done => Ok(()),
            _ => Err(CallError::Confused),
        }
    })?;
    let read = durable::read_bounded(&path, WORKING_SET_BYTES_MAX);
    let bytes = read.and_then(|bytes| bytes.ok_or_else(|| io::ErrorKind::NotFound.into()));
    let bytes = bytes.map_err(failed("read the working set"))?;
    Ok(jail::sealed("working-set", &bytes).map_err(LaunchError::Jail)?)
}

/// Disks with empty file systems. The guest mounts only the first two, so the others can share their files.
fn disks(folder: &Path, read_only: &[bool]) -> Result<Vec<OwnedFd>, MakeError> {
    let wrong = failed("create a disk for the trial start");
    let path = folder.join("image");
    new_file(&path).and_then(|file| file.set_len(DISK_BYTES)).map_err(&wrong)?;
    make_file_system(&path, DISK_BYTES)?;
    let image = File::open(&path).map_err(&wrong)?;
    let volume = new_file(&folder.join("volume")).map_err(&wrong)?;
    copy::sparse(&image, &volume, DISK_BYTES).map_err(&wrong)?;
    let disk = |read_only: &bool| if *read_only { image.try_clone() } else { volume.try_clone() };
    read_only.iter().map(|read_only| disk(read_only).map(OwnedFd::from).map_err(&wrong)).collect()
}
