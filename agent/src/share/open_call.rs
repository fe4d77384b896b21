//! Reads an `openat` call of a daemon and repeats it. The root folder of this process must be `/proc`.
//!
//! The daemon is not trusted. It gets only a file for which it has a descriptor, or a new one directly in a
//! folder for which it has one.

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use caps::{CapSet, Capability};
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};
use nix::unistd::{setfsgid, setfsuid};

/// One call.
#[derive(Debug)]
pub struct OpenCall {
    thread: u32,
    pub folder: File,
    pub name: CString,
    pub creates: bool,
    flags: OFlag,
    mode: Mode,
}

impl OpenCall {
    /// Returns `None` unless the call has a folder and a single name, as all calls for guests do.
    pub fn read(thread: u32, [folder, address, flags, mode, ..]: [u64; 6]) -> Option<Self> {
        let low = |word: u64| u32::try_from(word & 0xFFFF_FFFF).unwrap_or_default();
        let folder = descriptor(thread, low(folder))?;
        let mut bytes = [0; 256];
        let length = File::open(format!("/{thread}/mem")).ok()?.read_at(&mut bytes, address).ok()?;
        let name = CStr::from_bytes_until_nul(bytes.get(..length)?).ok()?;
        let flags = OFlag::from_bits_truncate(low(flags).cast_signed());
        let kept = OFlag::O_ACCMODE | OFlag::O_SYNC | OFlag::O_NOATIME | OFlag::O_NONBLOCK;
        (!name.to_bytes().contains(&b'/') && !flags.intersects(OFlag::O_PATH | OFlag::O_TRUNC)).then(|| {
            Self {
                thread,
                folder,
                name: name.into(),
                creates: flags.contains(OFlag::O_CREAT | OFlag::O_EXCL),
                flags: (flags & kept) | OFlag::O_CLOEXEC,
                mode: Mode::from_bits_truncate(low(mode)),
            }
        })
    }

    /// Whether the file is opened for both reading and writing.
    pub fn is_for_both(&self) -> bool {
        self.flags & OFlag::O_ACCMODE == OFlag::O_RDWR
    }

    /// Opens an existing file, and returns it with its name. virtiofsd names it by its number in
    /// `/proc/self/fd`.
    pub fn reopen(&self) -> Option<(File, String)> {
        fstatfs(&self.folder).ok().filter(|found| found.filesystem_type() == PROC_SUPER_MAGIC)?;
        let place = descriptor(self.thread, self.name.to_str().ok()?.parse().ok()?)?;
        place.metadata().ok().filter(fs::Metadata::is_file)?;
        let link = format!("/self/fd/{}", place.as_raw_fd());
        let file = open(link.as_str(), self.flags, Mode::empty()).ok()?;
        let path = fs::read_link(link).unwrap_or_default();
        Some((file.into(), path.file_name().unwrap_or_default().to_string_lossy().into_owned()))
    }

    /// Creates the file as the user that the caller has become for it.
    pub fn create(&self) -> io::Result<File> {
        let status = fs::read_to_string(format!("/{}/status", self.thread))?;
        let id = |key: &str| -> Option<u32> {
            status.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().nth(3)?.parse().ok()
        };
        let (user, group) = id("Uid:").zip(id("Gid:")).ok_or(io::ErrorKind::InvalidData)?;
        let (user, group) = (setfsuid(user.into()), setfsgid(group.into()));
        // The guest has checked the permission, with all groups of its user.
        let _ = caps::raise(None, CapSet::Effective, Capability::CAP_DAC_OVERRIDE);
        let flags = self.flags | OFlag::O_CREAT | OFlag::O_EXCL;
        let created = openat(&self.folder, self.name.as_c_str(), flags, self.mode);
        let _ = (setfsuid(user), setfsgid(group));
        Ok(created?.into())
    }
}

fn descriptor(thread: u32, number: u32) -> Option<File> {
    let link = format!("/{thread}/fd/{number}");
    open(link.as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty()).ok().map(File::from)
}
