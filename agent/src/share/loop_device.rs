//! The loop device of a volume. With two of them, two file systems would overwrite each other's blocks.
//!
//! The device holds the open volume, and thereby its exclusive lock (`flock(2)`). So the kernel excludes a
//! second device and any VMM, whatever happens to the agent. Disks of a thin pool get a device for this too.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use nix::errno::Errno;
use nix::sys::statfs::fstatfs;

use crate::holes::ZFS;

/// Size of a block in bytes, of the device and of the file system.
pub const BLOCK_BYTES: u32 = 4096;
/// The kernel releases the volume when the device is neither open nor mounted.
const AUTOCLEAR: u32 = 4;
/// The host caches the data once, in the mounted file system.
const DIRECT_IO: u32 = 16;
/// How often another program may take the free device first.
const ATTEMPTS: usize = 16;

/// `struct loop_info64` (include/uapi/linux/loop.h).
#[repr(C)]
#[derive(Default)]
pub struct Info {
    device: u64,
    inode: u64,
    before: [u32; 9],
    flags: u32,
    rest: [u64; 22],
}

/// `struct loop_config`.
#[repr(C)]
pub struct Setup {
    fd: i32,
    block_bytes: u32,
    info: Info,
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<Info>() == 232 && size_of::<Setup>() == 304);

nix::ioctl_read_bad!(get_status, 0x4C05, Info);
nix::ioctl_none_bad!(set_capacity, 0x4C07);
nix::ioctl_write_ptr_bad!(configure, 0x4C0A, Setup);
nix::ioctl_none_bad!(get_free, 0x4C82);

/// An open loop device. It keeps its volume at least until it is dropped.
#[derive(Debug)]
pub struct LoopDevice {
    pub path: String,
    pub file: File,
}

impl LoopDevice {
    /// The device that a volume has, or else a new one.
    pub fn of(volume: &File) -> io::Result<Self> {
        // Another thread would find the lock, but no device yet.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _alone = ignore_poison(ONE_AT_A_TIME.lock());
        match volume.try_lock() {
            Ok(()) => Self::attach(volume),
            Err(TryLockError::WouldBlock) => Self::find(volume)?.ok_or_else(|| Errno::EBUSY.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn attach(volume: &File) -> io::Result<Self> {
        let open = |path: &str| {
            let opened = File::options().read(true).write(true).open(path);
            opened.map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
        };
        let control = open("/dev/loop-control")?;
        // Direct I/O of a loop device crashes the kernel with OpenZFS 2.3.0.
        let direct = if fstatfs(volume)?.filesystem_type() == ZFS { 0 } else { DIRECT_IO };
        let info = Info { flags: AUTOCLEAR | direct, ..Info::default() };
        let setup = Setup { fd: volume.as_raw_fd(), block_bytes: BLOCK_BYTES, info, reserved: [0; 8] };
        for _ in 0..ATTEMPTS {
            // SAFETY: the call has no argument.
            let number = unsafe { get_free(control.as_raw_fd()) }?;
            let path = format!("/dev/loop{number}");
            let file = open(&path)?;
            // SAFETY: the kernel reads one `loop_config`, which outlives the call.
            match unsafe { configure(file.as_raw_fd(), &raw const setup) } {
                Ok(_) => return Ok(Self { path, file }),
                Err(Errno::EBUSY) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Err(Errno::EBUSY.into())
    }

    /// The device that a volume has. It opens only devices whose file has the name of the volume.
    pub fn find(volume: &File) -> io::Result<Option<Self>> {
        let (own, data) =
            (fs::read_link(format!("/proc/self/fd/{}", volume.as_raw_fd()))?, volume.metadata()?);
        Ok(fs::read_dir("/sys/block")?.flatten().find_map(|entry| {
            // The folders in this path are those of the mount namespace of an earlier agent.
            let backing = fs::read_to_string(entry.path().join("loop/backing_file")).ok()?;
            if Path::new(backing.trim_end()).file_name() != own.file_name() {
                return None;
            }
            let path = format!("/dev/{}", entry.file_name().to_str()?);
            let (file, mut info) = (File::open(&path).ok()?, Info::default());
            // SAFETY: the kernel writes one `loop_info64`, which outlives the call.
            unsafe { get_status(file.as_raw_fd(), &raw mut info) }.ok()?;
            ((info.device, info.inode) == (data.dev(), data.ino())).then_some(Self { path, file })
        }))
    }

    /// Gives the device the present size of its volume.
    pub fn follow_size(&self) -> io::Result<()> {
        // SAFETY: the call has no argument.
        unsafe { set_capacity(self.file.as_raw_fd()) }?;
        Ok(())
    }
}
