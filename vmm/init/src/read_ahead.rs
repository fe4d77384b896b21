//! Fills the caches of a template's kernel with what each of its VMs reads at its start: the file systems of
//! the image and of the modules, and the files that most programs need.
//!
//! A VM mounts the same disks again, and the kernel then reuses the mounted file systems with their caches.
//! Nothing here runs a program of the image. If a step fails, VMs only start more slowly.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use blixard_vmm_api::template::{IMAGE_SERIAL, MODULES_SERIAL};
use nix::sched::{CloneFlags, unshare};

use crate::devices::Disks;
use crate::{modprobe, root, volumes};

/// Mount points in the initramfs, where no path of the workload leads.
const IMAGE: &str = "/mnt/cached-image";
const MODULES: &str = "/mnt/cached-modules";
/// The users, the shell, and the loaders and C libraries of the usual distributions.
const COMMON: [&str; 9] = [
    "/etc/passwd",
    "/etc/group",
    "/bin/sh",
    "/etc/ld.so.cache",
    "/lib/ld-musl-x86_64.so.1",
    "/lib64/ld-linux-x86-64.so.2",
    "/lib/x86_64-linux-gnu/libc.so.6",
    "/lib64/libc.so.6",
    "/lib/libc.so.6",
];
/// Most bytes that are read of them together.
const BYTES_MAX: u64 = 6 << 20;

/// Mounts and reads those disks of a template that have content.
pub fn disks(disks: &mut Disks) {
    if let Some(disk) = disks.find(MODULES_SERIAL, Duration::ZERO)
        && root::mount_modules(&disk, MODULES).is_ok()
    {
        let _repeated_later = modprobe::make_nodes(Path::new(MODULES), Path::new("/dev"));
    }
    for serial in disks.serials() {
        if let Some((kind, disk)) = serial.strip_prefix(IMAGE_SERIAL).zip(disks.find(&serial, Duration::ZERO))
            && root::mount_image(&disk, kind, IMAGE).is_ok()
        {
            let thread = std::thread::Builder::new().spawn(inside_image);
            let _only_slower = thread.map(std::thread::JoinHandle::join);
        }
    }
}

/// Gives this thread the image as its root, so that links resolve as they do in a VM.
fn inside_image() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_FS)?;
    nix::unistd::chroot(IMAGE)?;
    nix::unistd::chdir("/")?;
    volumes::of_engines(Path::new("/")).for_each(drop);
    common_files();
    Ok(())
}

/// Reads the files of the root that most programs need.
pub fn common_files() {
    let mut left = BYTES_MAX;
    // To open a device or a named pipe could have effects, or block.
    for path in COMMON.into_iter().filter(|path| Path::new(path).is_file()) {
        left -=
            File::open(path).and_then(|file| io::copy(&mut file.take(left), &mut io::sink())).unwrap_or(0);
    }
}
