//! Writes the files of the root as a tar for `blixard commit`, in the program that copies files.

use std::io::{self, Write};
use std::path::Path;

use blixard_copy::CopyError;
use blixard_copy::pack::{Source, pack_selected};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::{cloud_init, conventions, names};

/// A folder that each root has.
const MOUNT_POINT: &str = "/sys";

/// Writes what is on the image and on the VM's disk, without mounts and without the files that init creates.
///
/// # Errors
/// The kernel refuses a mount, or see [`blixard_copy::pack::pack`].
pub fn send(out: impl Write) -> Result<(), CopyError> {
    let entered = enter_bare_root().map_err(io::Error::from);
    entered.map_err(|source| CopyError { what: "cannot mount the root again".into(), source })?;
    pack_selected(&Source::new(Path::new("."), false), &|path| !is_generated(path), out)
}

/// A bind mount that is not recursive shows what the image has below volumes and other mounts.
fn enter_bare_root() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
    mount(Some("/"), MOUNT_POINT, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    nix::unistd::chdir(MOUNT_POINT)
}

/// Whether init creates the file at this relative path for each VM.
fn is_generated(path: &Path) -> bool {
    let others = [conventions::MARK, cloud_init::CHOICE.0, cloud_init::SEED];
    names::FILES.iter().chain(&others).any(|own| path == Path::new(own.trim_start_matches('/')))
}
