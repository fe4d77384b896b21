//! Creates the files of an archive. Its paths are not checked, so the root folder must be the volume.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

use super::record::{ATTRIBUTE_PREFIX, Kind, Metadata, Record, cannot, damaged};

/// A file that awaits its `Close`.
struct Open {
    path: Vec<u8>,
    is_symlink: bool,
}

/// Returns when all files are on disk.
pub fn all(mut from: impl BufRead) -> io::Result<()> {
    // `syncfs` reports only the errors that occur after its descriptor was opened.
    let root = File::open("/")?;
    let (mut open, mut regular) = (vec![Open { path: b"/".into(), is_symlink: false }], None::<File>);
    while let Some(newest) = open.last() {
        match Record::read(&mut from)? {
            Record::Open { path, kind } => {
                regular = create(OsStr::from_bytes(&path), &kind).map_err(cannot("create", &path))?;
                open.push(Open { path, is_symlink: matches!(kind, Kind::Symlink { .. }) });
            }
            Record::Data { offset, length } => {
                let file = regular.as_mut().ok_or_else(|| damaged("it has data outside of a file"))?;
                let sought = file.seek(SeekFrom::Start(offset));
                let copied = sought.and_then(|_| io::copy(&mut from.by_ref().take(length), file));
                copied.map_err(cannot("write", &newest.path))?;
            }
            Record::Close(metadata) => {
                regular = None;
                close(newest, metadata).map_err(cannot("set the metadata of", &newest.path))?;
                open.pop();
            }
            Record::Link { path, to } => {
                let linked = fs::hard_link(OsStr::from_bytes(&to), OsStr::from_bytes(&path));
                linked.map_err(cannot("create", &path))?;
            }
            Record::Failed(reason) => return Err(io::Error::other(format!("the source {reason}"))),
        }
    }
    rustix::fs::syncfs(root).map_err(Into::into).map_err(cannot("flush", b"/"))
}

/// Returns the file if it is a regular one.
fn create(path: &OsStr, kind: &Kind) -> io::Result<Option<File>> {
    let special = |kind| Ok(rustix::fs::mknodat(CWD, path, kind, Mode::empty(), 0)?);
    let created = match kind {
        Kind::Regular { size } => {
            let file = File::create_new(path)?;
            return file.set_len(*size).map(|()| Some(file));
        }
        Kind::Folder => fs::create_dir(path),
        Kind::Symlink { to } => symlink(OsStr::from_bytes(to), path),
        Kind::Pipe => special(FileType::Fifo),
        Kind::Socket => special(FileType::Socket),
        Kind::Whiteout => special(FileType::CharacterDevice),
    };
    created.map(|()| None)
}

fn close(file: &Open, mut metadata: Metadata) -> io::Result<()> {
    let (path, (user, group)) = (OsStr::from_bytes(&file.path), metadata.owner);
    // ext4 fills the inode first and then one block, so small attributes could take the room of a large one.
    metadata.attributes.sort_by_key(|(name, value)| Reverse(name.len() + value.len()));
    for (name, value) in &metadata.attributes {
        if !name.starts_with(ATTRIBUTE_PREFIX) {
            return Err(damaged("it has an extended attribute that guests cannot set"));
        }
        rustix::fs::lsetxattr(path, OsStr::from_bytes(name), value, XattrFlags::empty())?;
    }
    // This clears the set-uid and set-gid bits, so the mode comes later.
    lchown(path, Some(user), Some(group))?;
    if !file.is_symlink {
        fs::set_permissions(path, Permissions::from_mode(metadata.mode))?;
    }
    let [last_access, last_modification] =
        metadata.times.map(|(tv_sec, tv_nsec)| Timespec { tv_sec, tv_nsec });
    let times = Timestamps { last_access, last_modification };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
