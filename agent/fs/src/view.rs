//! The file system that the guest sees: the host's files, with the guest's owners, for as long as their other
//! users allow it to trust them.

use std::ffi::CStr;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::share::{AWAIT_GROWTH, HOLD_MAX};
use libc::{S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, S_ISGID, S_ISUID};
use virtiofsd::filename::{FileName, LookupName};
use virtiofsd::filesystem::{
    Context, Entry, Extensions, FileSystem, FsOptions, GetxattrReply, ListxattrReply, OpenOptions,
    SetattrValid, SetxattrFlags, ZeroCopyReader, ZeroCopyWriter,
};
use virtiofsd::fuse::{Attr, SetattrIn};
use virtiofsd::passthrough::PassthroughFs;

use crate::files::{Files, daemon};
use crate::owners::{self, ATTRIBUTE};
use crate::pages::Pages;
use crate::peers::Peers;

/// Linux's limit for the names of a file's attributes.
const LIST_BYTES_MAX: u32 = 65_536;
const GROWTH_PAUSE: Duration = Duration::from_millis(50);

/// The handle of an open file, and how the guest caches it.
type Opened = (Option<u64>, OpenOptions);

/// One folder for one guest.
pub struct View {
    pub files: Files,
    peers: Mutex<Peers>,
    pages: Mutex<Pages>,
}

fn failure<T>(number: i32) -> io::Result<T> {
    Err(io::Error::from_raw_os_error(number))
}

impl View {
    pub fn new(files: Files, peers: Peers) -> Self {
        Self { files, peers: Mutex::new(peers), pages: Mutex::default() }
    }

    pub fn peers(&self) -> MutexGuard<'_, Peers> {
        ignore_poison(self.peers.lock())
    }

    fn with_timeout(&self, node: u64, attr: Attr) -> (Attr, Duration) {
        // A write removes these bits, and its reply cannot say so.
        let is_privileged = attr.mode & S_IFMT == S_IFREG && attr.mode & (S_ISUID | S_ISGID) != 0;
        let timeout = self.peers().timeout(node, &attr);
        (attr, if is_privileged { Duration::ZERO } else { timeout })
    }

    fn entry(&self, parent: u64, name: &CStr, host: Entry) -> Entry {
        self.with_timeouts(parent, name, Entry { attr: self.files.for_guest(host.inode, host.attr), ..host })
    }

    fn with_timeouts(&self, parent: u64, name: &CStr, entry: Entry) -> Entry {
        let entry_timeout = self.peers().found(&self.files, parent, name, entry.inode, &entry.attr);
        Entry { attr_timeout: self.with_timeout(entry.inode, entry.attr).1, entry_timeout, ..entry }
    }

    /// Calls `create` with the ids and the mode for the host. `mode` includes the kind of file.
    fn add(
        &self,
        (by, extensions): (Context, Extensions),
        (parent, name): (u64, &CStr),
        mode: u32,
        create: impl FnOnce(Context, u32, Extensions) -> io::Result<Entry>,
    ) -> io::Result<Entry> {
        let Some(mut owners) = self.files.owners() else {
            return Ok(self.entry(parent, name, create(by, mode, extensions)?));
        };
        let entry = create(daemon(), mode & S_IFMT | owners::on_host(mode), Extensions::default())?;
        let owned = owners.created(&self.files.host, by, parent, &entry, mode);
        drop(owners);
        match owned {
            Ok(attr) => Ok(self.with_timeouts(parent, name, Entry { attr, ..entry })),
            Err(error) => {
                self.files.host.forget(by, entry.inode, 1);
                Err(error)
            }
        }
    }

    fn opened(&self, node: u64, flags: u32, (handle, mut options): Opened) -> io::Result<Opened> {
        let number = handle.unwrap_or_default();
        let admitted = self.peers().opened(&self.files, node, number, flags, &mut options);
        admitted.map(|()| (handle, options)).inspect_err(|_| self.close(node, number))
    }

    fn close(&self, node: u64, handle: u64) {
        let _ = self.files.host.release(daemon(), node, 0, handle, false, false, None);
    }

    fn revoke(&self, node: u64, is_due: bool) -> io::Result<()> {
        self.files
            .owners()
            .filter(|_| is_due)
            .map_or(Ok(()), |mut owners| owners.revoke(&self.files.host, node))
    }

    /// One thread serves all requests, so the writers of the guest wait too.
    fn await_growth(&self, folder: u64, bytes: u64) {
        let begin = Instant::now();
        let capacity =
            || self.files.host.statfs(daemon(), folder).map(|it| it.f_blocks.saturating_mul(it.f_frsize));
        while capacity().ok() == Some(bytes) && begin.elapsed() < HOLD_MAX {
            thread::sleep(GROWTH_PAUSE);
        }
    }
}

/// Methods to which the view adds nothing.
macro_rules! unchanged {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {$(
        fn $name(&self, by: Context, node: u64, $($argument: $kind),*) -> io::Result<$result> {
            self.files.host.$name(by, node, $($argument),*)
        }
    )*};
}

impl FileSystem for &View {
    type Inode = u64;
    type Handle = u64;
    type DirIter = <PassthroughFs as FileSystem>::DirIter;

    unchanged! {
        statfs() -> libc::statvfs64;
        syncfs() -> ();
        readlink() -> Vec<u8>;
        readdir(handle: u64, size: u32, offset: u64) -> Self::DirIter;
        releasedir(flags: u32, handle: u64) -> ();
        release(flags: u32, handle: u64, flush: bool, unlocks: bool, owner: Option<u64>) -> ();
        flush(handle: u64, owner: u64) -> ();
        fsync(only_data: bool, handle: u64) -> ();
        fsyncdir(only_data: bool, handle: u64) -> ();
        lseek(handle: u64, offset: u64, whence: u32) -> u64;
    }

    fn init(&self, offered: FsOptions) -> io::Result<FsOptions> {
        let for_peers = self.peers().reset(offered);
        // The target of a link never changes, and the daemon's descriptor keeps its inode from being reused.
        Ok(self.files.host.init(offered)? | for_peers | FsOptions::CACHE_SYMLINKS)
    }

    fn destroy(&self) {
        self.peers().reset(FsOptions::empty());
        *ignore_poison(self.pages.lock()) = Pages::default();
        self.files.host.destroy();
    }

    fn lookup(&self, by: Context, parent: u64, name: LookupName<'_>) -> io::Result<Entry> {
        // Linux resolves these names by itself.
        if name.is_dot() || name.is_dotdot() {
            return failure(libc::EINVAL);
        }
        match self.files.host.lookup(by, parent, name) {
            Ok(host) => Ok(self.entry(parent, &name, host)),
            // Node 0 also keeps a listing from failing at a file that has just been removed.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(Entry {
                inode: 0,
                generation: 0,
                attr: Attr::default(),
                attr_timeout: Duration::ZERO,
                // Users create a file on the host, and at once start a program in the guest.
                entry_timeout: Duration::ZERO,
            }),
            Err(error) => Err(error),
        }
    }

    fn forget(&self, by: Context, node: u64, count: u64) {
        let count = self.peers().forgetting(&self.files, node, count);
        self.files.owners().into_iter().for_each(|mut owners| owners.forget(node));
        ignore_poison(self.pages.lock()).forget(node);
        self.files.host.forget(by, node, count);
    }

    fn getattr(&self, _: Context, node: u64, _: Option<u64>) -> io::Result<(Attr, Duration)> {
        Ok(self.with_timeout(node, self.files.attributes(node)?))
    }

    fn setattr(
        &self,
        by: Context,
        node: u64,
        to: SetattrIn,
        handle: Option<u64>,
        valid: SetattrValid,
    ) -> io::Result<(Attr, Duration)> {
        let attr = match self.files.owners() {
            Some(mut owners) => owners.change(&self.files.host, (node, handle), to, valid)?,
            None => self.files.host.setattr(by, node, to, handle, valid)?.0,
        };
        Ok(self.with_timeout(node, attr))
    }

    fn symlink(
        &self,
        by: Context,
        target: &CStr,
        parent: u64,
        name: FileName<'_>,
        more: Extensions,
    ) -> io::Result<Entry> {
        self.add((by, more), (parent, &name), S_IFLNK | 0o777, |by, _, more| {
            self.files.host.symlink(by, target, parent, name, more)
        })
    }

    fn mknod(
        &self,
        by: Context,
        parent: u64,
        name: FileName<'_>,
        mode: u32,
        device: u32,
        umask: u32,
        more: Extensions,
    ) -> io::Result<Entry> {
        self.add((by, more), (parent, &name), mode, |by, mode, more| {
            self.files.host.mknod(by, parent, name, mode, device, umask, more)
        })
    }

    fn mkdir(
        &self,
        by: Context,
        parent: u64,
        name: FileName<'_>,
        mode: u32,
        umask: u32,
        more: Extensions,
    ) -> io::Result<Entry> {
        self.add((by, more), (parent, &name), S_IFDIR | mode & !S_IFMT, |by, mode, more| {
            self.files.host.mkdir(by, parent, name, mode, umask, more)
        })
    }

    fn create(
        &self,
        by: Context,
        parent: u64,
        name: FileName<'_>,
        mode: u32,
        revokes: bool,
        flags: u32,
        umask: u32,
        more: Extensions,
    ) -> io::Result<(Entry, Option<u64>, OpenOptions)> {
        if let Some(bytes) = name.to_str().ok().and_then(|it| it.strip_prefix(AWAIT_GROWTH)?.parse().ok()) {
            self.await_growth(parent, bytes);
            return failure(libc::EAGAIN);
        }
        let exclusive = libc::O_EXCL.cast_unsigned();
        let mut made = None;
        let added = self.add((by, more), (parent, &name), S_IFREG | mode & !S_IFMT, |by, mode, more| {
            let (entry, handle, options) =
                self.files.host.create(by, parent, name, mode, revokes, flags | exclusive, umask, more)?;
            made = Some((entry.inode, (handle, options)));
            Ok(entry)
        });
        match (added, made) {
            (Ok(entry), Some((node, opened))) => {
                let (handle, options) =
                    self.opened(node, flags, opened).inspect_err(|_| self.forget(by, node, 1))?;
                Ok((entry, handle, options))
            }
            (Err(error), Some((node, (handle, _)))) => {
                self.close(node, handle.unwrap_or_default());
                Err(error)
            }
            // Somebody else was faster. After this error the guest looks the file up, checks its own user's
            // right to it, and opens it.
            (Err(error), None) if error.kind() == io::ErrorKind::AlreadyExists && flags & exclusive == 0 => {
                failure(libc::ESTALE)
            }
            (added, None) => added.and(failure(libc::EIO)),
        }
    }

    fn link(&self, by: Context, node: u64, parent: u64, name: FileName<'_>) -> io::Result<Entry> {
        Ok(self.entry(parent, &name, self.files.host.link(by, node, parent, name)?))
    }

    fn unlink(&self, by: Context, parent: u64, name: FileName<'_>) -> io::Result<()> {
        self.files.host.unlink(by, parent, name).map(|()| self.peers().removed(parent, &name))
    }

    fn rmdir(&self, by: Context, parent: u64, name: FileName<'_>) -> io::Result<()> {
        self.files.host.rmdir(by, parent, name).map(|()| self.peers().removed(parent, &name))
    }

    fn rename(
        &self,
        by: Context,
        parent: u64,
        name: FileName<'_>,
        new_parent: u64,
        new_name: FileName<'_>,
        flags: u32,
    ) -> io::Result<()> {
        self.files.host.rename(by, parent, name, new_parent, new_name, flags)?;
        self.peers().renamed((parent, &name), (new_parent, &new_name), flags);
        Ok(())
    }

    fn open(&self, by: Context, node: u64, revokes: bool, flags: u32) -> io::Result<Opened> {
        self.revoke(node, revokes)?;
        let (handle, mut options) = self.files.host.open(by, node, revokes, flags)?;
        let file = self.files.host.getattr(by, node, None).ok().map(|(file, _)| file);
        let are_valid = ignore_poison(self.pages.lock()).reopen(node, file.as_ref(), SystemTime::now());
        options.set(OpenOptions::KEEP_CACHE, are_valid);
        self.opened(node, flags, (handle, options))
    }

    fn opendir(&self, by: Context, node: u64, flags: u32) -> io::Result<Opened> {
        self.opened(
            node,
            flags | libc::O_DIRECTORY.cast_unsigned(),
            self.files.host.opendir(by, node, flags)?,
        )
    }

    fn read<W: ZeroCopyWriter>(
        &self,
        by: Context,
        node: u64,
        handle: u64,
        to: W,
        size: u32,
        offset: u64,
        owner: Option<u64>,
        flags: u32,
    ) -> io::Result<usize> {
        self.files.host.read(by, node, handle, to, size, offset, owner, flags)
    }

    fn write<R: ZeroCopyReader>(
        &self,
        by: Context,
        node: u64,
        handle: u64,
        from: R,
        size: u32,
        offset: u64,
        owner: Option<u64>,
        is_delayed: bool,
        revokes: bool,
        flags: u32,
    ) -> io::Result<usize> {
        self.revoke(node, revokes)?;
        self.files.host.write(by, node, handle, from, size, offset, owner, is_delayed, revokes, flags)
    }

    fn fallocate(
        &self,
        by: Context,
        node: u64,
        handle: u64,
        mode: u32,
        at: u64,
        size: u64,
    ) -> io::Result<()> {
        self.revoke(node, true)?;
        self.files.host.fallocate(by, node, handle, mode, at, size)
    }

    fn copyfilerange(
        &self,
        by: Context,
        from: u64,
        from_handle: u64,
        from_offset: u64,
        to: u64,
        to_handle: u64,
        to_offset: u64,
        size: u64,
        flags: u64,
    ) -> io::Result<usize> {
        self.revoke(to, true)?;
        self.files.host.copyfilerange(
            by,
            from,
            from_handle,
            from_offset,
            to,
            to_handle,
            to_offset,
            size,
            flags,
        )
    }

    fn getxattr(&self, by: Context, node: u64, name: &CStr, size: u32) -> io::Result<GetxattrReply> {
        if name == ATTRIBUTE {
            failure(libc::ENODATA)
        } else {
            self.files.host.getxattr(by, node, name, size)
        }
    }

    /// Root's daemon refuses the record too, because a user may offer the same folder.
    fn setxattr(
        &self,
        by: Context,
        node: u64,
        name: &CStr,
        value: &[u8],
        flags: u32,
        more: SetxattrFlags,
    ) -> io::Result<()> {
        if name == ATTRIBUTE {
            return failure(libc::EPERM);
        }
        self.files.host.setxattr(by, node, name, value, flags, more)
    }

    fn removexattr(&self, by: Context, node: u64, name: &CStr) -> io::Result<()> {
        if name == ATTRIBUTE { failure(libc::ENODATA) } else { self.files.host.removexattr(by, node, name) }
    }

    fn listxattr(&self, by: Context, node: u64, size: u32) -> io::Result<ListxattrReply> {
        let ListxattrReply::Names(all) = self.files.host.listxattr(by, node, LIST_BYTES_MAX)? else {
            return failure(libc::EIO);
        };
        let names = all.split_inclusive(|byte| *byte == 0).filter(|it| *it != ATTRIBUTE.to_bytes_with_nul());
        let names: Vec<u8> = names.flatten().copied().collect();
        match u32::try_from(names.len()) {
            Ok(needed) if size == 0 => Ok(ListxattrReply::Count(needed)),
            Ok(needed) if needed <= size => Ok(ListxattrReply::Names(names)),
            _ => failure(libc::ERANGE),
        }
    }
}
