//! The memory of a guest with shared files, which its daemons map too.
//!
//! A memfd gets huge pages only if the operator has changed `shmem_enabled`, and with `advise` only where the
//! VMM touches it first. A tmpfs has a setting of its own, so each such guest gets one.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;

use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::tree;

/// With this name it looks like a memfd in `/proc`, so [`super::open_files`] does not take it for a shared
/// file.
const NAME: &CStr = c"memfd:guest-memory";

/// An empty file with huge pages; `None` if the host does not allow them.
pub fn file() -> Option<OwnedFd> {
    let setting = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").ok()?;
    if setting.contains("[never]") {
        return None;
    }
    create().inspect_err(|error| tracing::warn!(%error, "a VM with shared files gets no huge pages")).ok()
}

/// The file system ends with the file. The VM's cgroup limits its size.
fn create() -> io::Result<OwnedFd> {
    let mount = tree::of_new(c"tmpfs", &[(c"huge", c"always"), (c"size", c"0")])?;
    let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
    let file = openat(&mount, NAME, flags, Mode::S_IRUSR | Mode::S_IWUSR)?;
    unlinkat(&mount, NAME, UnlinkatFlags::NoRemoveDir)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn the_file_has_huge_pages_and_looks_like_a_memfd() {
        let setting = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
        let is_allowed = setting.is_ok_and(|it| !it.contains("[never]"));
        if blixard_needs::root() && blixard_needs::check(is_allowed, "transparent huge pages") {
            let file = File::from(file().unwrap());
            let link = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
            assert!(link.to_str().unwrap().starts_with("/memfd:"), "{link:?}");
            file.set_len(8 << 20).unwrap();
            let memory = std::num::NonZeroUsize::new(8 << 20).unwrap();
            let (access, shared) =
                (nix::sys::mman::ProtFlags::PROT_READ, nix::sys::mman::MapFlags::MAP_SHARED);
            // SAFETY: a new mapping touches nothing that exists.
            let mapped = unsafe { nix::sys::mman::mmap(None, memory, access, shared, &file, 0) }.unwrap();
            // SAFETY: the byte is inside of the mapping and of the file.
            unsafe { mapped.cast::<u8>().as_ptr().wrapping_add(4 << 20).read_volatile() };
            assert_eq!(file.metadata().unwrap().blocks() * 512, 2 << 20);
        }
    }
}
