//! The shared volumes of a move. The node gets and supplies only their files, because the host's kernel must
//! not mount blocks from elsewhere: see [`crate::named::shared`].

use std::os::fd::OwnedFd;

use blixard_agent_api::Problem;
use blixard_vmm_api::VmId;

use super::{failed, not_now};
use crate::host::Host;
use crate::named::shared;
use crate::share::archive::{self, Task};

/// The socket for the archive of a volume.
pub fn stream(host: &Host, volume: VmId, task: Task) -> Result<OwnedFd, Problem> {
    let name = host.core().named.label(volume);
    let mounted = shared::mount(host, volume).map_err(|error| {
        let text = format!("cannot mount the volume {name}: {error}");
        // The kernel has yet to release the loop device of the previous mount.
        if error.raw_os_error() == Some(libc::EBUSY) { not_now(text) } else { failed(text) }
    })?;
    let started = archive::start(mounted.into_tree(), task);
    started.map_err(|error| failed(format!("cannot start the helper for the volume {name}: {error}")))
}
