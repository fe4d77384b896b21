//! Shows the files of a snapshot or backup in a guest that exists only for that. A client carries the blocks
//! that the guest asks for, so no host reads the file system or needs all of the disk.
//!
//! * [`blocks`]: the content of a disk; [`nbd`]: its block device; [`tree`]: the mounts

mod blocks;
mod nbd;
mod tree;

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use blixard_copy::saved::Step;
use blixard_util::remote_disk::RemoteDisk;

/// Carries out a step.
///
/// # Errors
/// A disk cannot be read or mounted.
pub fn run(step: Step) -> io::Result<()> {
    match step {
        Step::Attach(number) => {
            let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
            let mut disk = RemoteDisk::new(io::stdin().lock(), output)?;
            nbd::serve(number, disk.bytes, &mut blocks::Blocks::new(|segment| disk.segment(segment)))
        }
        Step::Show(wanted) => tree::show(wanted),
    }
}

/// Makes the saved files the root of this process, if the guest shows any.
///
/// # Errors
/// The process is not root's.
pub fn enter() -> io::Result<()> {
    if Path::new(tree::ROOT).exists() {
        nix::unistd::chroot(tree::ROOT)?;
        nix::unistd::chdir("/")?;
    }
    Ok(())
}
