//! The archives of shared volumes. The node gets and supplies only their files, because the host's kernel
//! must not mount blocks from elsewhere: see [`crate::named::shared`].

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use blixard_agent_api::Problem;
use blixard_vmm_api::{MoveId, VmId, VolumeId};

use super::{failed, not_now, restarted};
use crate::disk::geometry::{self, Geometry};
use crate::error::sentence;
use crate::host::Host;
use crate::named::shared;
use crate::share::archive::{self, Task};

fn examine<T>(host: &Host, volume: VmId, read: fn(&File) -> io::Result<T>) -> Result<T, Problem> {
    let file = host.disks.open_to_read(volume).map_err(|error| failed(sentence(&error)))?;
    read(&file.into()).map_err(|error| failed(format!("cannot read the volume {volume}: {error}")))
}

/// The geometry of a volume's file system.
pub fn geometry(host: &Host, volume: VmId) -> Result<Geometry, Problem> {
    examine(host, volume, Geometry::of)
}

/// The socket from which to read the archive of a volume of the move `id`.
pub fn pack(host: &Host, id: MoveId, volume: VolumeId) -> Result<OwnedFd, Problem> {
    let own_inodes = examine(host, volume.untyped(), geometry::own_inodes)?;
    start(host, id, volume, Task::Pack { own_inodes })
}

/// The socket to which to write the archive of a volume of the move `id`.
pub fn unpack(host: &Host, id: MoveId, volume: VolumeId) -> Result<OwnedFd, Problem> {
    start(host, id, volume, Task::Unpack)
}

fn start(host: &Host, id: MoveId, volume: VolumeId, task: Task) -> Result<OwnedFd, Problem> {
    let name = host.core().named.label(volume.untyped());
    let mounted = shared::mount(host, volume.untyped()).map_err(|error| {
        let text = format!("cannot mount the volume {name}: {error}");
        // The kernel has yet to release the loop device of the previous mount.
        if error.raw_os_error() == Some(libc::EBUSY) { not_now(text) } else { failed(text) }
    })?;
    let (helper, stream) = archive::start(mounted.into_tree(), task)
        .map_err(|error| failed(format!("cannot start the helper for the volume {name}: {error}")))?;
    let moves = &mut host.core().moves;
    if !moves.manifests.contains_key(&id) {
        return Err(restarted());
    }
    moves.helpers.insert(id, helper);
    Ok(stream)
}
