//! The capabilities that the agent keeps. All others are dropped from every set, so that a fault in this
//! process does less harm.

use caps::{CapSet, Capability, CapsHashSet};

/// Each capability with its reason. The systemd unit's `CapabilityBoundingSet=` is the same list.
pub const KEPT: [(Capability, &str); 8] = [
    (
        Capability::CAP_SYS_ADMIN,
        "namespaces, empty root and pivot_root of a jail; cgroup.kill across namespaces; device mapper; mounts for blixard-fs",
    ),
    (Capability::CAP_SETUID, "the jailed process becomes the VM's user"),
    (Capability::CAP_SETGID, "the jailed process becomes the VM's group and leaves all others"),
    (Capability::CAP_SETPCAP, "the jailed process empties its bounding set"),
    (Capability::CAP_SETFCAP, "the user namespace of a daemon for an offer contains the id of root"),
    (Capability::CAP_DAC_OVERRIDE, "connecting to netd's socket, which belongs to netd's user"),
    (Capability::CAP_KILL, "ending a VMM, which has another user"),
    (
        Capability::CAP_SYS_RESOURCE,
        "raising the file size limit of a VMM whose volume grows, and the locked memory of one with \
         devices; growing a shared volume",
    ),
];

/// Gives up all capabilities that are not in [`KEPT`].
///
/// # Errors
/// A set of capabilities cannot be read or changed.
pub fn reduce() -> Result<(), caps::errors::CapsError> {
    let kept: CapsHashSet = KEPT.iter().map(|(capability, _)| *capability).collect();
    for capability in caps::all() {
        if !kept.contains(&capability) && caps::has_cap(None, CapSet::Bounding, capability)? {
            caps::drop(None, CapSet::Bounding, capability)?;
        }
    }
    let held = caps::read(None, CapSet::Permitted)?;
    let kept: CapsHashSet = held.intersection(&kept).copied().collect();
    caps::clear(None, CapSet::Ambient)?;
    caps::set(None, CapSet::Effective, &kept)?;
    caps::set(None, CapSet::Permitted, &kept)?;
    caps::clear(None, CapSet::Inheritable)?;
    Ok(())
}
