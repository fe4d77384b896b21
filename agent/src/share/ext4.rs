//! A shared volume that the host has mounted. The caller must know that no guest has written its blocks.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::loop_device::{BLOCK_BYTES, LoopDevice};
use super::tree;

nix::ioctl_write_ptr!(resize, b'f', 16, u64);
nix::ioctl_readwrite!(freeze, b'X', 119, i32);
nix::ioctl_readwrite!(thaw, b'X', 120, i32);

/// One mount of a volume.
#[derive(Debug)]
pub struct Mounted {
    tree: OwnedFd,
    root: OwnedFd,
    device: LoopDevice,
}

impl Mounted {
    /// Mounts a volume, whether or not it is mounted already.
    pub fn new(volume: &File) -> io::Result<Self> {
        Self::on(LoopDevice::of(volume)?)
    }

    /// Mounts a volume only if it is mounted already.
    pub fn again(volume: &File) -> io::Result<Option<Self>> {
        LoopDevice::find(volume)?.map(Self::on).transpose()
    }

    fn on(device: LoopDevice) -> io::Result<Self> {
        let tree = tree::of_ext4(&device.path)?;
        let root = openat(&tree, ".", OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
        Ok(Self { tree, root, device })
    }

    /// The mount for a daemon. Databases refuse a new folder that contains `lost+found`.
    pub fn into_tree(self) -> OwnedFd {
        let _ = unlinkat(&self.root, "lost+found", UnlinkatFlags::RemoveDir);
        self.tree
    }

    /// Makes the file system as large as its volume. This needs `CAP_SYS_RESOURCE`.
    pub fn fill_volume(&self) -> io::Result<()> {
        self.device.follow_size()?;
        let blocks = (&self.device.file).seek(SeekFrom::End(0))? / u64::from(BLOCK_BYTES);
        // SAFETY: the kernel reads one number, which outlives the call.
        unsafe { resize(self.root.as_raw_fd(), &raw const blocks) }?;
        Ok(())
    }

    /// Flushes the file system, and holds back all writes while `work` runs.
    pub fn while_frozen<T>(&self, work: impl FnOnce() -> T) -> io::Result<T> {
        // A freeze holds back writes before it flushes, so little must be left for it.
        nix::unistd::syncfs(&self.root)?;
        // SAFETY: the kernel ignores the argument.
        unsafe { freeze(self.root.as_raw_fd(), &mut 0) }?;
        let result = work();
        self.thaw().map(|()| result)
    }

    /// Lets writes continue. It is no error if the file system is not frozen.
    pub fn thaw(&self) -> io::Result<()> {
        // SAFETY: the kernel ignores the argument.
        match unsafe { thaw(self.root.as_raw_fd(), &mut 0) } {
            Ok(_) | Err(Errno::EINVAL) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}
