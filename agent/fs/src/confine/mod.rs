//! The daemon confines itself before it starts a thread or reads a byte of its guest.

pub mod calls;

use std::io;
use std::os::fd::IntoRawFd;
use std::path::Path;

use caps::{CapSet, Capability, CapsHashSet};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::unistd::{self, Gid, Uid};
use virtiofsd::oslib;

use crate::options::Options;

const NONE: Option<&str> = None;
/// Of include/uapi/linux/mount.h.
const OPEN_TREE_CLONE: u32 = 1;
/// What root needs to act for each user of a guest.
const FOR_ROOT: [Capability; 6] = [
    Capability::CAP_CHOWN,
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_FOWNER,
    Capability::CAP_FSETID,
    Capability::CAP_SETGID,
    Capability::CAP_SETUID,
];

/// An inherited folder would be a way out of the new root.
pub fn close_inherited() -> io::Result<()> {
    // SAFETY: the call takes only numbers, and nothing in this process owns a descriptor yet.
    Errno::result(unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0) })?;
    Ok(())
}

/// Makes `folder` the root, and the list of this process's descriptors the working folder. That list is a
/// mount of its own, so `..` does not lead to the rest of `/proc`.
pub fn enter(folder: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    let descriptors = oslib::open_tree(None, c"/proc/self/fd", OPEN_TREE_CLONE)?;
    let folder = std::fs::canonicalize(folder)?;
    mount(Some(&folder), &folder, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    unistd::chdir(&folder)?;
    unistd::pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    unistd::fchdir(&descriptors)?;
    // The mount lasts as long as its descriptor.
    let _ = descriptors.into_raw_fd();
    Ok(())
}

/// Afterwards only root can trace the daemon or read its memory, which includes the guest's.
pub fn give_up_rights(options: &Options) -> io::Result<()> {
    let mut kept = CapsHashSet::new();
    if let Some(user) = &options.user {
        let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
        unistd::setgroups(&user.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        unistd::setresgid(gid, gid, gid)?;
        // This call makes a process traceable if `fs.suid_dumpable` is 1. The saved id keeps the user out.
        unistd::setresuid(uid, uid, Uid::from_raw(0))?;
        prctl::set_dumpable(false)?;
        unistd::setresuid(uid, uid, uid)?;
    } else {
        unistd::setgroups(&[])?;
        prctl::set_dumpable(false)?;
        kept.extend(FOR_ROOT);
        kept.retain(|it| options.allows_set_uid || *it != Capability::CAP_FSETID);
    }
    caps::clear(None, CapSet::Inheritable).map_err(io::Error::other)?;
    caps::set(None, CapSet::Effective, &kept).map_err(io::Error::other)?;
    caps::set(None, CapSet::Permitted, &kept).map_err(io::Error::other)
}
