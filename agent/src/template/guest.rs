//! Waits for the guest of a template or of its trial start, sends one request, and ends the VMM.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_vmm_api::exit::ExitRecord;

use crate::cgroup::CgroupError;
use crate::disk::DiskError;
use crate::guest_text::printable;
use crate::jail::JailedProcess;
use crate::launch::{self, LaunchError};
use crate::process;
use crate::shape::Shape;
use crate::store::{Store, StoreError};
use crate::vmm_call::{CallError, VmmCall};

/// Why making a template, its trial start or a spare VMM has failed.
#[derive(Debug, thiserror::Error)]
pub enum MakeError {
    /// The host cannot afford another guest now.
    #[error("the host lacks {0}")]
    Lacks(&'static str),
    /// A file or folder cannot be created or read.
    #[error("cannot {0}")]
    Io(&'static str, #[source] io::Error),
    /// The kernel is missing.
    #[error(transparent)]
    Content(#[from] StoreError),
    /// The cgroup cannot be created.
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    /// The VMM cannot be started.
    #[error(transparent)]
    Launch(#[from] LaunchError),
    /// The disks for the trial start cannot be created.
    #[error(transparent)]
    Volume(#[from] DiskError),
    /// A request to the VMM has failed.
    #[error("cannot {0}")]
    Vmm(&'static str, #[source] CallError),
    /// The guest has ended by itself.
    #[error("the guest ended ({0})")]
    Ended(String),
}

pub(super) fn failed(operation: &'static str) -> impl Fn(io::Error) -> MakeError {
    move |source| MakeError::Io(operation, source)
}

/// Replaces the disks that all VMs of a shape have in common by their content.
pub(super) fn with_content(
    store: &Store,
    shape: &Shape,
    mut disks: Vec<OwnedFd>,
) -> Result<Vec<OwnedFd>, MakeError> {
    if let (Some((image, _)), Some(first)) = (&shape.image, disks.first_mut()) {
        *first = store.open_blob(image)?;
    }
    if let (Some(modules), Some(last)) = (&shape.modules, disks.last_mut()) {
        *last = store.open_blob(modules)?;
    }
    Ok(disks)
}

/// Waits until the guest of a VMM is ready, sends a request with `ask`, and ends the VMM. The deadline is
/// for both the wait and the request.
pub(super) fn when_ready(
    vmm: &JailedProcess,
    folder: &Path,
    deadline: Instant,
    operation: &'static str,
    ask: impl FnOnce(&VmmCall, Instant) -> Result<(), CallError>,
) -> Result<(), MakeError> {
    let asked = VmmCall::connect(folder).and_then(|call| {
        call.wait_until_ready(deadline)?;
        // The first connection carries events, which could be taken for the reply.
        ask(&VmmCall::connect(folder)?, deadline)
    });
    if asked.is_err() {
        // A VMM closes its connections before it writes its exit record.
        process::wait_until(&vmm.pidfd, Instant::now() + Duration::from_secs(1));
    }
    process::kill(&vmm.pidfd).and_then(|()| process::reap(&vmm.pidfd)).map_err(failed("end the VMM"))?;
    match (asked, launch::read_exit_record(folder)) {
        (Ok(()), _) => Ok(()),
        (Err(_), Some(ExitRecord { reason, guest_problem, .. })) => {
            Err(MakeError::Ended(printable(&guest_problem.unwrap_or_else(|| reason.to_string()))))
        }
        (Err(error), None) => Err(MakeError::Vmm(operation, error)),
    }
}
