//! Mounts shared volumes on the host.
//!
//! A forged file system can take over the kernel that mounts it. So the agent mounts only volumes that its
//! own record calls shared, whatever the plan says. It records that only for an empty volume and for a copy
//! of a shared one, and it gives no VMM such a volume.

use std::fs::File;
use std::io;

use blixard_vmm_api::VmId;

use crate::error::sentence;
use crate::host::Host;
use crate::share::ext4::Mounted;

fn open(host: &Host, id: VmId) -> io::Result<File> {
    let check = || {
        let why = "this host has no record that it is shared; to get its data, export it and import it again";
        if host.core().named.is_shared(id) {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
        }
    };
    check()?;
    let volume = host.disks.open(id).map_err(|error| io::Error::other(sentence(&error)))?;
    // Another thread may have replaced the volume meanwhile.
    check().map(|()| volume.into())
}

/// A new mount of a shared volume.
pub fn mount(host: &Host, id: VmId) -> io::Result<Mounted> {
    Mounted::new(&open(host, id)?)
}

/// Thaws the volumes that an agent was copying when it died.
pub fn thaw_all(host: &Host) {
    let all: Vec<VmId> = host.core().named.volumes.keys().copied().collect();
    for id in all.into_iter().filter(|id| host.core().named.is_shared(*id)) {
        let mounted = open(host, id).and_then(|volume| Mounted::again(&volume));
        if let Err(error) = mounted.and_then(|mounted| mounted.map_or(Ok(()), |it| it.thaw())) {
            tracing::warn!(volume = %id, %error, "cannot thaw a shared volume");
        }
    }
}
