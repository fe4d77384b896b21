//! Learns what others change in the folders that the guest knows.
//!
//! Unlike inotify, fanotify tells the daemon's own changes from those of others. For inodes that a process
//! can read, it needs no privilege (Linux 5.13).

use std::collections::HashMap;
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd};

use nix::errno::Errno;
use rustix::fs::{fstatfs, fstatvfs};

const OF_FILES: u64 = libc::FAN_MODIFY | libc::FAN_ATTRIB | libc::FAN_CLOSE_WRITE;
pub const GONE: u64 = libc::FAN_DELETE | libc::FAN_MOVED_FROM;
pub const NEW: u64 = libc::FAN_CREATE | libc::FAN_MOVED_TO;
const OF_FOLDERS: u64 = OF_FILES | GONE | NEW | libc::FAN_ONDIR | libc::FAN_EVENT_ON_CHILD;
/// Other machines change NFS, FUSE, Ceph, SMB (2), 9P, AFS, GFS2, OCFS2 and Lustre without events.
const REMOTE: [i64; 10] = [
    0x6969,
    0x6573_5546,
    0x00C3_6400,
    0xFF53_4D42,
    0xFE53_4D42,
    0x0102_1997,
    0x6B41_4653,
    0x0116_1970,
    0x7461_636F,
    0x0BD0_0BD0,
];
/// Asks for a handle that only identifies a file, which more file systems have (Linux 6.5).
const AT_HANDLE_FID: i32 = 0x200;
/// `struct file_handle` with room for the longest handle.
const HANDLE_BYTES: usize = 8 + 128;

/// The id of a file system and a `struct file_handle`, as events have them.
type Key = Vec<u8>;

pub enum Event {
    /// What has happened to a name in a watched folder.
    In(u64, CString, u64),
    /// The same for a watched file.
    Of(u64, u64),
    Lost,
}

pub struct Watch {
    group: File,
    /// An inode has a node for each mount through which the guest reaches it.
    nodes: HashMap<Key, Vec<u64>>,
    keys: HashMap<u64, Key>,
    process: i32,
}

impl AsFd for Watch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.group.as_fd()
    }
}

impl Watch {
    pub fn new() -> io::Result<Self> {
        let flags =
            libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_REPORT_DFID_NAME | libc::FAN_REPORT_FID;
        // SAFETY: the call takes two numbers.
        let group = Errno::result(unsafe { libc::fanotify_init(flags, 0) })?;
        // SAFETY: the descriptor is new, so nothing else owns it.
        let group = unsafe { File::from_raw_fd(group) };
        Ok(Self {
            group,
            nodes: HashMap::new(),
            keys: HashMap::new(),
            process: std::process::id().cast_signed(),
        })
    }

    pub fn has(&self, node: u64) -> bool {
        self.keys.contains_key(&node)
    }

    /// Whether the guest has another node for the same inode.
    pub fn has_twin(&self, node: u64) -> bool {
        self.keys.get(&node).and_then(|key| self.nodes.get(key)).is_some_and(|nodes| nodes.len() > 1)
    }

    /// Returns whether all changes will be reported.
    pub fn add(&mut self, node: u64, file: &File, is_folder: bool) -> io::Result<bool> {
        let key = key_of(file)?;
        self.mark(libc::FAN_MARK_ADD, if is_folder { OF_FOLDERS } else { OF_FILES }, file)?;
        self.nodes.entry(key.clone()).or_default().push(node);
        self.keys.insert(node, key);
        Ok(!REMOTE.contains(&fstatfs(file)?.f_type))
    }

    pub fn remove(&mut self, node: u64, open: impl FnOnce() -> io::Result<File>) {
        let Some(key) = self.keys.remove(&node) else { return };
        let nodes = self.nodes.entry(key.clone()).or_default();
        nodes.retain(|other| *other != node);
        if nodes.is_empty() {
            self.nodes.remove(&key);
            let _ends_with_the_inode =
                open().and_then(|it| self.mark(libc::FAN_MARK_REMOVE, OF_FOLDERS, &it));
        }
    }

    fn mark(&self, flags: u32, mask: u64, file: &File) -> io::Result<()> {
        let (group, file) = (self.group.as_raw_fd(), file.as_raw_fd());
        // SAFETY: without a path, the call takes only numbers.
        Ok(Errno::result(unsafe { libc::fanotify_mark(group, flags, mask, file, std::ptr::null()) })
            .map(drop)?)
    }

    /// Takes the events that have happened so far.
    pub fn read(&mut self) -> Vec<Event> {
        let (mut events, mut buffer) = (Vec::new(), [0; 16_384]);
        // The kernel queues 16,384 events. The bound only keeps a fast writer from holding the daemon here.
        for _ in 0..1024 {
            let Ok(length @ 1..) = self.group.read(&mut buffer) else { break };
            let mut rest = buffer.get(..length).unwrap_or_default();
            while let Some(after) = self.parse(rest, &mut events) {
                rest = after;
            }
        }
        events
    }

    /// Reads a `struct fanotify_event_metadata` with its records, and returns what follows.
    fn parse<'a>(&self, bytes: &'a [u8], events: &mut Vec<Event>) -> Option<&'a [u8]> {
        let (event, after) = bytes.split_at_checked(u32::from_ne_bytes(field(bytes, 0)?) as usize)?;
        let (mask, process) = (u64::from_ne_bytes(field(event, 8)?), i32::from_ne_bytes(field(event, 20)?));
        let (mut records, before) = (event.get(u16::from_ne_bytes(field(event, 6)?).into()..)?, events.len());
        while let Some(length) = field(records, 2).map(u16::from_ne_bytes) {
            let (record, rest) = records.split_at_checked(length.into())?;
            let key_bytes = 16 + u32::from_ne_bytes(field(record, 12)?) as usize;
            let (key, name) = record.get(4..)?.split_at_checked(key_bytes)?;
            for &node in self.nodes.get(key).into_iter().flatten() {
                events.push(match record.first() {
                    Some(&libc::FAN_EVENT_INFO_TYPE_DFID_NAME) => {
                        Event::In(node, CStr::from_bytes_until_nul(name).ok()?.to_owned(), mask)
                    }
                    _ => Event::Of(node, mask),
                });
            }
            records = rest;
        }
        // The guest knows what it has done, unless it has two nodes for the file.
        if process == self.process && events.len() == before + 1 {
            events.pop();
        }
        events.extend((mask & libc::FAN_Q_OVERFLOW != 0).then_some(Event::Lost));
        Some(after)
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn key_of(file: &File) -> io::Result<Key> {
    let ask = |flags: i32| {
        let (mut handle, mut mount) = ([0u32; HANDLE_BYTES / 4], 0i32);
        handle[0] = 128;
        let (fd, to, flags) = (file.as_raw_fd(), handle.as_mut_ptr(), flags | libc::AT_EMPTY_PATH);
        // SAFETY: the array has room for a handle of the size that it states, and `mount` is an int.
        let result = unsafe {
            libc::syscall(libc::SYS_name_to_handle_at, fd, c"".as_ptr(), to, &raw mut mount, flags)
        };
        Errno::result(result).map(|_| handle)
    };
    let handle = ask(AT_HANDLE_FID).or_else(|_| ask(0))?;
    let bytes = handle.iter().flat_map(|word| word.to_ne_bytes()).take(8 + handle[0] as usize);
    Ok(fstatvfs(file)?.f_fsid.to_ne_bytes().into_iter().chain(bytes).collect())
}
