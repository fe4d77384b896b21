//! Owners in the folder of an ordinary user. All new files belong to that user, who cannot give them away. So
//! the guest's owner and mode are stored in an extended attribute.

mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::io;

use libc::{ENODATA, EOPNOTSUPP, EPERM, S_IFDIR, S_IFLNK, S_IFMT, S_IFREG, S_ISGID, S_ISUID};
use virtiofsd::filesystem::{Context, Entry, FileSystem, GetxattrReply, SetxattrFlags};
use virtiofsd::fuse::{Attr, SetattrIn, SetattrValid};
use virtiofsd::passthrough::PassthroughFs;
use virtiofsd::soft_idmap::Id;

pub use record::on_host;
use record::{Owner, PERMISSIONS, Record};

/// The name of the attribute. No guest can read or set it.
pub const ATTRIBUTE: &CStr = c"user.blixard.owner";
/// The parts of a change that the host must not get as they are.
const OWNER: SetattrValid = SetattrValid::MODE.union(SetattrValid::UID).union(SetattrValid::GID);
const RECORD_BYTES_MAX: u32 = 64;
const REMEMBERED_MAX: usize = 65_536;

/// Records of files that can have no attribute: links, pipes, sockets, and all on some file systems. The key
/// is the number of the inode.
pub type Remembered = BTreeMap<u64, Record>;

/// The owners that one guest sees.
pub struct Owners {
    user: u32,
    pub remembered: Remembered,
    /// The nodes that were last shown with a set-uid or set-gid bit, which a write must remove.
    privileged: BTreeSet<u64>,
}

/// With these ids, the library keeps the daemon's own.
pub fn daemon() -> Context {
    Context { uid: 0.into(), gid: 0.into(), pid: 0 }
}

fn attributes(files: &PassthroughFs, node: u64) -> io::Result<Attr> {
    Ok(files.getattr(daemon(), node, None)?.0)
}

/// Without a record, the guest sees the host's ids, as a container does.
fn shown(record: Option<Record>, host: &Attr) -> Owner {
    record.map_or(Owner::of(host), |record| record.shown(host.mode & PERMISSIONS))
}

fn is(error: &io::Error, number: i32) -> bool {
    error.raw_os_error() == Some(number)
}

fn takes_attributes(file: &Attr) -> io::Result<()> {
    match file.mode & S_IFMT {
        S_IFREG | S_IFDIR => Ok(()),
        _ => Err(io::Error::from_raw_os_error(EOPNOTSUPP)),
    }
}

impl Owners {
    pub fn new(user: u32) -> Self {
        Self { user, remembered: Remembered::new(), privileged: BTreeSet::new() }
    }

    /// Turns the host's attributes of a node into the guest's.
    pub fn show(&mut self, files: &PassthroughFs, node: u64, host: Attr) -> Attr {
        let owner = shown(self.record(files, node, &host), &host);
        self.give(node, host, owner)
    }

    fn give(&mut self, node: u64, host: Attr, Owner { uid, gid, mode }: Owner) -> Attr {
        if host.mode & S_IFMT == S_IFREG && mode & (S_ISUID | S_ISGID) != 0 {
            self.privileged.insert(node);
        }
        Attr { uid: uid.into(), gid: gid.into(), mode: host.mode & S_IFMT | mode, ..host }
    }

    /// The guest may no longer know this node. If it does, it asks for the attributes before it writes.
    pub fn forget(&mut self, node: u64) {
        self.privileged.remove(&node);
    }

    /// This takes three system calls, so each request does it only once for a file.
    fn record(&self, files: &PassthroughFs, node: u64, host: &Attr) -> Option<Record> {
        // The guest has only the user's rights to other files, whatever their records say.
        if host.uid.into_inner() != self.user {
            return None;
        }
        match takes_attributes(host)
            .and_then(|()| files.getxattr(daemon(), node, ATTRIBUTE, RECORD_BYTES_MAX))
        {
            Ok(GetxattrReply::Value(bytes)) => Record::parse(&bytes),
            Err(error) if is(&error, EOPNOTSUPP) => self.remembered.get(&host.ino).copied(),
            _ => None,
        }
    }

    /// Gives a `new` file in the folder `parent` to its creator, and returns its attributes for the guest.
    /// `mode` is what the guest has asked for.
    pub fn created(
        &mut self,
        files: &PassthroughFs,
        by: Context,
        parent: u64,
        new: &Entry,
        mode: u32,
    ) -> io::Result<Attr> {
        let folder = Owner::of(&self.show(files, parent, attributes(files, parent)?));
        let guest = Owner { uid: by.uid.into_inner(), gid: by.gid.into_inner(), mode }.inheriting(folder);
        self.remembered.remove(&new.attr.ino);
        if guest == Owner::of(&new.attr) {
            return Ok(new.attr);
        }
        self.store(files, new.inode, &new.attr, guest, true)?;
        Ok(self.give(new.inode, attributes(files, new.inode)?, guest))
    }

    /// Removes the set-uid and set-gid bits, because the guest changes the content.
    pub fn revoke(&mut self, files: &PassthroughFs, node: u64) -> io::Result<()> {
        if self.privileged.remove(&node) {
            self.change_owner(files, node, &SetattrIn::default(), SetattrValid::KILL_SUIDGID)?;
        }
        Ok(())
    }

    /// Changes any attributes, and returns them for the guest.
    pub fn change(
        &mut self,
        files: &PassthroughFs,
        (node, handle): (u64, Option<u64>),
        to: SetattrIn,
        valid: SetattrValid,
    ) -> io::Result<Attr> {
        let owner = self.change_owner(files, node, &to, valid)?;
        let (host, _) = files.setattr(daemon(), node, to, handle, valid - OWNER)?;
        Ok(match owner {
            Some(owner) => self.give(node, host, owner),
            None => self.show(files, node, host),
        })
    }

    /// Returns the new owner and mode if the change concerns them.
    fn change_owner(
        &mut self,
        files: &PassthroughFs,
        node: u64,
        to: &SetattrIn,
        valid: SetattrValid,
    ) -> io::Result<Option<Owner>> {
        if !valid.intersects(OWNER | SetattrValid::KILL_SUIDGID) {
            return Ok(None);
        }
        let host = attributes(files, node)?;
        let record = self.record(files, node, &host);
        let before = shown(record, &host);
        let after = before.changed(to, valid);
        if !valid.intersects(OWNER) && (after == before || host.uid.into_inner() != self.user) {
            return Ok(None);
        }
        // In both calls the host checks that the file is the user's, and notes the time of the change.
        let kind = host.mode & S_IFMT;
        let mode = on_host(kind | after.mode);
        // A needless `chmod` would remove a set-gid bit that the host has given to a folder.
        let keeps_mode = kind == S_IFLNK || after == before || mode == host.mode & 0o1777;
        let part = if keeps_mode { SetattrValid::UID } else { SetattrValid::MODE };
        let real = SetattrIn { uid: self.user.into(), mode, ..SetattrIn::default() };
        let (host, _) = files.setattr(daemon(), node, real, None, part)?;
        if shown(record, &host) != after {
            // An owner that is lost with the VM would make a database unreadable at the next start.
            let may_be_lost =
                (after.uid, after.gid) == (before.uid, before.gid) || takes_attributes(&host).is_err();
            self.store(files, node, &host, after, may_be_lost)?;
        }
        Ok(Some(after))
    }

    fn store(
        &mut self,
        files: &PassthroughFs,
        node: u64,
        host: &Attr,
        guest: Owner,
        may_be_lost: bool,
    ) -> io::Result<()> {
        let record = Record { guest, host_mode: host.mode & PERMISSIONS };
        let write = || {
            if guest == Owner::of(host) {
                return files.removexattr(daemon(), node, ATTRIBUTE);
            }
            let text = record.to_string();
            files.setxattr(daemon(), node, ATTRIBUTE, text.as_bytes(), 0, SetxattrFlags::empty())
        };
        match takes_attributes(host).and_then(|()| write()) {
            Err(error) if is(&error, ENODATA) => Ok(()),
            Err(error) if is(&error, EOPNOTSUPP) && may_be_lost => {
                if self.remembered.len() >= REMEMBERED_MAX {
                    self.remembered.pop_first();
                }
                self.remembered.insert(host.ino, record);
                Ok(())
            }
            Err(error) if is(&error, EOPNOTSUPP) => Err(io::Error::from_raw_os_error(EPERM)),
            result => result,
        }
    }
}
