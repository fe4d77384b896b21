//! What init and the daemon of a virtio-fs device tell each other, through ioctls on the mount's top folder.
//!
//! The driver passes on no signals, and takes no notifications. So init reports signals for threads that wait
//! for a lock. It also repeats each change that others have made to the files, and the daemon only pretends
//! to carry that out. This refreshes the guest's caches, and raises the events of inotify.

use serde::{Deserialize, Serialize};

/// The ioctl with which init announces itself. Its argument is 1 if init can repeat changes. It returns how
/// many files the guest may keep in its cache.
pub const HELLO: u32 = 0xB100;
/// The ioctl that ends a wait for a lock. Its argument is [`Waiter::request`].
pub const INTERRUPT: u32 = 0xB101;
/// The ioctl that confirms the last [`Work`] and waits for the next. It returns the length of its JSON.
pub const NEXT: u32 = 0x8000_B102 | ((WORK_BYTES as u32) << 16);
/// The size of the buffer of [`NEXT`].
pub const WORK_BYTES: u16 = 16_000;

/// The group of init's requests, which tells the daemon what to pretend. No request of these groups changes
/// a file. The ioctls have this one, so they succeed only where the daemon sees the groups.
pub const GROUP_REFRESH: u32 = 0xFFFF_FF00;
/// The name does not exist yet, and creating it finds the file of the host.
pub const GROUP_CREATE: u32 = 0xFFFF_FF01;
/// The name is still that of a file.
pub const GROUP_REMOVE_FILE: u32 = 0xFFFF_FF02;
/// The name is still that of a folder.
pub const GROUP_REMOVE_FOLDER: u32 = 0xFFFF_FF03;

/// What init has to do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Work {
    /// The threads to check for signals.
    pub waiters: Vec<Waiter>,
    /// The changes to repeat, in this order.
    pub changes: Vec<Change>,
}

/// A thread of the guest that waits for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiter {
    /// The number of its FUSE request.
    pub request: u64,
    /// Its id in init's namespace.
    pub thread: u32,
}

/// What has happened to one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The path of its folder, from the top.
    pub folder: Vec<u8>,
    /// The name, or `.` for the folder itself.
    pub name: Vec<u8>,
    /// In the order in which init repeats them.
    pub steps: Vec<Step>,
}

/// One part of a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// A file was deleted, replaced or moved away.
    RemoveFile,
    /// The same for a folder.
    RemoveFolder,
    /// Something with this mode has got the name.
    Create(u32),
    /// A regular file with this mode has new content.
    Write(u32),
    /// Owner, mode or times have changed.
    Attributes,
}
