//! Answers the requests with which init repeats a change. None of them changes a file of the host.
//!
//! All these answers expire at once, so no other process of the guest relies on them.

use std::ffi::CStr;
use std::io::{self, Read};

use blixard_vmm_api::share_link::{GROUP_CREATE, GROUP_REFRESH, GROUP_REMOVE_FOLDER};
use virtiofsd::filesystem::{FileSystem, OpenOptions};
use virtiofsd::fuse::{Attr, AttrOut, EntryOut, MkdirIn, MknodIn, Opcode, OpenOut};
use vm_memory::ByteValued;

use super::caches::Caches;
use super::changes;
use super::names::{Place, is_folder};
use crate::files::{Files, daemon};
use crate::request::{Answer, Request};

/// Nodes for a file and a folder that are gone, and a handle. The library's numbers never get so high.
const GHOST_FILE: u64 = u64::MAX - 1;
const GHOST_FOLDER: u64 = u64::MAX - 2;
const NO_HANDLE: u64 = u64::MAX;

#[derive(Default)]
pub struct Pretence {
    /// The name for which the guest has just got a file that is gone. Removing a folder that still exists
    /// would make it unusable for the guest.
    gone: Option<Place>,
}

fn refusal<T>(number: i32) -> io::Result<T> {
    Err(io::Error::from_raw_os_error(number))
}

fn reply(bytes: &[u8]) -> io::Result<Answer> {
    Ok(Answer::Reply(Ok(bytes.to_vec())))
}

fn entry(nodeid: u64, attr: Attr) -> io::Result<Answer> {
    reply(EntryOut { nodeid, attr, ..EntryOut::default() }.as_slice())
}

fn place_in(request: &mut Request<'_>) -> io::Result<Place> {
    let mut bytes = Vec::new();
    (&mut request.body).take(1024).read_to_end(&mut bytes)?;
    match CStr::from_bytes_until_nul(&bytes) {
        Ok(name) if !matches!(name.to_bytes(), b"" | b"." | b"..") && !name.to_bytes().contains(&b'/') => {
            Ok((request.header.nodeid, name.to_owned()))
        }
        _ => refusal(libc::EINVAL),
    }
}

impl Pretence {
    /// The guest has learnt the truth about a name.
    pub fn ends_for(&mut self, folder: u64, name: &CStr) {
        self.gone.take_if(|gone| gone.0 == folder && gone.1.as_c_str() == name);
    }

    pub fn answer(
        &mut self,
        files: &Files,
        caches: &mut Caches,
        group: u32,
        request: &mut Request<'_>,
    ) -> io::Result<Answer> {
        let node = request.header.nodeid;
        let mode = match Opcode::try_from(request.header.opcode).or(refusal(libc::EPERM))? {
            Opcode::Lookup if group != GROUP_REFRESH => {
                return self.look_up(files, caches, group, place_in(request)?);
            }
            Opcode::Lookup | Opcode::Getattr => return Ok(Answer::Serve),
            Opcode::Unlink | Opcode::Rmdir => {
                let place = place_in(request)?;
                if self.gone.take().is_none_or(|gone| gone != place) {
                    return refusal(libc::EBUSY);
                }
                caches.names.unname(&place);
                return reply(&[]);
            }
            Opcode::Setattr => {
                let attr = files.attributes(node)?;
                caches.names.show(node, &attr);
                return reply(AttrOut { attr, ..AttrOut::default() }.as_slice());
            }
            Opcode::Open => {
                let open_flags = OpenOptions::NOFLUSH.bits();
                return reply(OpenOut { fh: NO_HANDLE, open_flags, ..OpenOut::default() }.as_slice());
            }
            Opcode::Flush => return reply(&[]),
            Opcode::Getxattr => return refusal(libc::ENODATA),
            _ if group != GROUP_CREATE => return refusal(libc::EPERM),
            Opcode::Mknod => request.body.read_obj::<MknodIn>()?.mode,
            Opcode::Mkdir => request.body.read_obj::<MkdirIn>().map(|_| libc::S_IFDIR)?,
            Opcode::Symlink => libc::S_IFLNK,
            _ => return refusal(libc::EPERM),
        };
        let place = place_in(request)?;
        let node = changes::look_up(files, &place)?.inode;
        let Some(attr) = files.attributes(node).ok().filter(|it| (it.mode ^ mode) & libc::S_IFMT == 0) else {
            files.host.forget(daemon(), node, 1);
            return refusal(libc::EBUSY);
        };
        caches.found(files, place.0, &place.1, node, &attr);
        entry(node, attr)
    }

    fn look_up(
        &mut self,
        files: &Files,
        caches: &mut Caches,
        group: u32,
        place: Place,
    ) -> io::Result<Answer> {
        let now = changes::peek(files, &place).map(|entry| entry.inode);
        let known = caches.names.at(&place);
        if now.is_some() && now == known {
            // Denying it would take away what the guest has mounted there.
            return Ok(Answer::Serve);
        }
        if group == GROUP_CREATE {
            return refusal(libc::ENOENT);
        }
        self.gone = Some(place);
        let as_folder = group == GROUP_REMOVE_FOLDER;
        // Watchers of the old file itself get their event only through its node. A moved folder lives on.
        let old = known.and_then(|node| Some((node, files.attributes(node).ok()?)));
        if let Some((node, attr)) = old
            && is_folder(attr.mode) == as_folder
            && (!as_folder || attr.nlink == 0)
        {
            caches.names.lend(node);
            return entry(node, Attr { nlink: attr.nlink.max(1), ..attr });
        }
        let (node, mode) =
            if as_folder { (GHOST_FOLDER, libc::S_IFDIR) } else { (GHOST_FILE, libc::S_IFREG) };
        entry(node, Attr { ino: node, mode, nlink: 1, ..Attr::default() })
    }
}
