//! Writes a file or a folder with everything in it as a tar stream.

use std::collections::HashMap;
use std::fs::{File, Metadata, ReadDir};
use std::io::{self, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::SeekFrom as Find;

use crate::entry::{Entry, Kind, Time};
use crate::error::CopyError;
use crate::write;

/// Bytes that are read or written at once.
pub const CHUNK: usize = 128 << 10;
/// Most bytes of the paths that are remembered of files with hard links. Beyond that, each link becomes a
/// file of its own.
const NAMES_BYTES_MAX: usize = 8 << 20;
/// Longest value of an extended attribute (`XATTR_SIZE_MAX` of linux/limits.h).
const ATTRIBUTE_MAX: usize = 64 << 10;
/// Maximum number of parts of a sparse file. Holes after that are sent as zeros.
const PARTS_MAX: usize = 1 << 14;
/// Most bytes of a file whose size the kernel does not know, as in `/proc`.
const UNKNOWN_MAX: u64 = 4 << 20;
/// File systems that show the state of the kernel (`linux/magic.h`): proc, sysfs, cgroup, cgroup2, devpts,
/// debugfs, tracefs, securityfs, bpf, pstore, efivarfs, mqueue.
const VIRTUAL: [u64; 12] = [
    0x9fa0,
    0x6265_6572,
    0x0027_e0eb,
    0x6367_7270,
    0x1cd1,
    0x6462_6720,
    0x7472_6163,
    0x7363_6673,
    0xcafe_4a11,
    0x6165_676c,
    0xde5e_81e4,
    0x1980_0202,
];

/// What to copy, as `docker cp` understands it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    path: PathBuf,
    /// The name in the stream; `.` for the content of a folder.
    name: Vec<u8>,
    /// Copy the target of a link, not the link.
    follows: bool,
    must_be_folder: bool,
}

impl Source {
    /// `path` ends with `/.` if the content of a folder is wanted, not the folder. With `follows`, a link is
    /// replaced by its target.
    pub fn new(path: &Path, follows: bool) -> Self {
        let text = path.as_os_str().as_bytes();
        let is_folder = text.ends_with(b"/") || text.ends_with(b"/.") || text == b".";
        let last = last_name(text);
        let name = match last {
            // Use the real name of the folder that `..` refers to.
            b".." => std::fs::canonicalize(path)
                .ok()
                .and_then(|path| Some(path.file_name()?.to_owned().into_vec())),
            last => Some(last.to_vec()),
        };
        let follows = follows || is_folder || last == b"..";
        Self {
            path: path.into(),
            name: name.unwrap_or_else(|| b".".into()),
            follows,
            must_be_folder: is_folder,
        }
    }
}

fn last_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()).unwrap_or(b".")
}

/// The name with which all paths of the stream begin, if `path` is packed elsewhere. `None` if it is the
/// content of a folder, or if only the other side knows the name.
pub fn name_of(path: &Path) -> Option<&[u8]> {
    Some(last_name(path.as_os_str().as_bytes())).filter(|name| ![b".".as_slice(), b".."].contains(name))
}

/// Writes `source` to `out`.
///
/// # Errors
/// A file cannot be read, or `out` cannot be written. A file that became shorter meanwhile is padded with
/// zeros; this is reported after everything else has been written.
pub fn pack(source: &Source, out: impl Write) -> Result<(), CopyError> {
    pack_selected(source, &|_| true, out)
}

/// Like [`pack`], but of a folder only the files and folders whose relative paths are selected.
///
/// # Errors
/// As [`pack`].
pub fn pack_selected(
    source: &Source,
    selects: &dyn Fn(&Path) -> bool,
    out: impl Write,
) -> Result<(), CopyError> {
    let about = |error| CopyError::on("read", source.path.as_os_str().as_bytes(), error);
    let found = if source.follows { source.path.metadata() } else { source.path.symlink_metadata() };
    let found = found.map_err(about)?;
    if source.must_be_folder && !found.is_dir() {
        return Err(about(ErrorKind::NotADirectory.into()));
    }
    let out = BufWriter::with_capacity(CHUNK, out);
    let mut packer =
        Packer { out, names: HashMap::new(), names_bytes: 0, buffer: vec![0; CHUNK], shorter: None };
    packer.all(source, &found, selects)?;
    write::end(&mut packer.out).map_err(unwritten)?;
    packer.shorter.map_or(Ok(()), Err)
}

pub(crate) fn unwritten(source: io::Error) -> CopyError {
    CopyError { what: "cannot write the tar stream".into(), source }
}

struct Packer<W: Write> {
    out: BufWriter<W>,
    /// Paths in the stream of files that have several names, by device and inode.
    names: HashMap<(u64, u64), Vec<u8>>,
    names_bytes: usize,
    buffer: Vec<u8>,
    /// The first file that became shorter while it was read.
    shorter: Option<CopyError>,
}

/// A folder whose files are being written.
struct Open {
    files: ReadDir,
    path: PathBuf,
    name: Vec<u8>,
    device: u64,
}

impl<W: Write> Packer<W> {
    fn all(
        &mut self,
        source: &Source,
        found: &Metadata,
        selects: &dyn Fn(&Path) -> bool,
    ) -> Result<(), CopyError> {
        let mut open: Vec<Open> = vec![];
        open.extend(self.one(&source.path, &source.name, found, None)?);
        while let Some(folder) = open.last_mut() {
            let Some(next) = folder.files.next() else {
                open.pop();
                continue;
            };
            let path = folder.path.as_os_str().as_bytes();
            let file = next.map_err(|error| CopyError::on("list", path, error))?;
            let path = file.path();
            if !selects(path.trim_prefix(&source.path)) {
                continue;
            }
            let found = match path.symlink_metadata() {
                Ok(found) => found,
                // It was deleted meanwhile.
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(CopyError::on("read", path.as_os_str().as_bytes(), error)),
            };
            let name = [folder.name.as_slice(), b"/", file.file_name().as_bytes()].concat();
            let device = folder.device;
            open.extend(self.one(&path, &name, &found, Some(device))?);
        }
        Ok(())
    }

    /// Writes one file. Returns a folder whose files must follow. `above` is the device of its folder.
    fn one(
        &mut self,
        path: &Path,
        name: &[u8],
        found: &Metadata,
        above: Option<u64>,
    ) -> Result<Option<Open>, CopyError> {
        let shown = path.as_os_str().as_bytes();
        let unread = |error| CopyError::on("read", shown, error);
        let type_ = found.file_type();
        let id = (found.dev(), found.ino());
        let kind = if type_.is_dir() {
            Kind::Folder
        } else if type_.is_symlink() {
            Kind::Link(std::fs::read_link(path).map_err(unread)?.into_os_string().into_vec())
        } else if let Some(first) = self.names.get(&id) {
            Kind::Same(first.clone())
        } else if type_.is_file() {
            Kind::File
        } else if type_.is_fifo() {
            Kind::Pipe
        } else if type_.is_block_device() || type_.is_char_device() {
            let number = (rustix::fs::major(found.rdev()), rustix::fs::minor(found.rdev()));
            Kind::Device { is_block: type_.is_block_device(), number }
        } else {
            // A socket is useless without the process that listens on it.
            return Ok(None);
        };
        let mut entry = Entry {
            path: name.to_vec(),
            kind,
            mode: found.mode() & 0o7777,
            owner: (found.uid(), found.gid()),
            time: Time {
                seconds: found.mtime(),
                nanoseconds: u32::try_from(found.mtime_nsec()).unwrap_or(0),
            },
            size: 0,
            parts: None,
            attributes: vec![],
        };
        if entry.kind == Kind::File {
            if !self.file(path, &mut entry)? {
                return Ok(None);
            }
        } else {
            if entry.kind == Kind::Folder {
                entry.attributes = attributes(path, &mut self.buffer);
            }
            write::head(&mut self.out, &entry).map_err(unwritten)?;
        }
        let is_known = entry.kind != Kind::File || found.nlink() == 1;
        if !is_known && self.names_bytes < NAMES_BYTES_MAX {
            self.names_bytes += name.len();
            self.names.insert(id, name.to_vec());
        }
        let device = found.dev();
        let is_listed = type_.is_dir() && (above.is_none_or(|above| above == device) || !is_virtual(path));
        if !is_listed {
            return Ok(None);
        }
        let files = std::fs::read_dir(path).map_err(|error| CopyError::on("list", shown, error))?;
        Ok(Some(Open { files, path: path.into(), name: name.to_vec(), device }))
    }

    /// Writes a regular file. Returns false if it was deleted meanwhile.
    fn file(&mut self, path: &Path, entry: &mut Entry) -> Result<bool, CopyError> {
        let shown = path.as_os_str().as_bytes();
        let unread = |error: io::Error| CopyError::on("read", shown, error);
        let mut file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(unread(error)),
        };
        let found = file.metadata().map_err(unread)?;
        entry.size = found.len();
        entry.attributes = attributes(path, &mut self.buffer);
        if entry.size == 0 {
            let mut content = vec![];
            (&file).take(UNKNOWN_MAX + 1).read_to_end(&mut content).map_err(unread)?;
            entry.size = u64::try_from(content.len()).unwrap_or(u64::MAX);
            if entry.size > UNKNOWN_MAX {
                return Err(unread(io::Error::new(ErrorKind::FileTooLarge, "its size is not known")));
            }
            let written = write::head(&mut self.out, entry).and_then(|()| self.out.write_all(&content));
            written.and_then(|()| write::padding(&mut self.out, entry.size)).map_err(unwritten)?;
            return Ok(true);
        }
        if found.blocks().saturating_mul(512) < entry.size {
            entry.parts = parts(&file, entry.size).filter(|parts| *parts != [(0, entry.size)]);
        }
        write::head(&mut self.out, entry).map_err(unwritten)?;
        let whole = [(0, entry.size)];
        for (offset, length) in entry.parts.as_deref().unwrap_or(&whole) {
            file.seek(SeekFrom::Start(*offset)).map_err(unread)?;
            let mut left = *length;
            while left > 0 {
                let most = usize::try_from(left).unwrap_or(CHUNK).min(CHUNK);
                let buffer = self.buffer.get_mut(..most).unwrap_or_default();
                let length = match file.read(buffer) {
                    Ok(0) => {
                        buffer.fill(0);
                        let why = io::Error::new(ErrorKind::UnexpectedEof, "it became shorter meanwhile");
                        self.shorter.get_or_insert_with(|| unread(why));
                        most
                    }
                    Ok(length) => length,
                    Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                    Err(error) => return Err(unread(error)),
                };
                self.out.write_all(buffer.get(..length).unwrap_or_default()).map_err(unwritten)?;
                left -= u64::try_from(length).unwrap_or(left);
            }
        }
        write::padding(&mut self.out, write::stored(entry)).map_err(unwritten)?;
        Ok(true)
    }
}

/// The parts of a file that are not holes, or `None` if its file system cannot tell.
fn parts(file: &File, size: u64) -> Option<Vec<(u64, u64)>> {
    let (mut parts, mut at) = (vec![], 0);
    while at < size {
        let begin = match rustix::fs::seek(file, Find::Data(at)) {
            Ok(begin) if begin < size => begin,
            Ok(_) | Err(rustix::io::Errno::NXIO) => break,
            Err(_) => return None,
        };
        let is_last = parts.len() == PARTS_MAX;
        at = if is_last { size } else { rustix::fs::seek(file, Find::Hole(begin)).ok()?.min(size) };
        parts.push((begin, at.checked_sub(begin)?));
    }
    Some(parts)
}

/// The extended attributes that mean the same on another machine. A file system without them has none.
fn attributes(path: &Path, buffer: &mut [u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let length = rustix::fs::llistxattr(path, &mut *buffer).unwrap_or(0);
    let names = buffer.get(..length).unwrap_or_default().split(|byte| *byte == 0);
    let portable =
        [b"security.capability".as_slice(), b"system.posix_acl_access", b"system.posix_acl_default"];
    let wanted =
        names.filter(|name| (name.starts_with(b"user.") && !name.contains(&b'=')) || portable.contains(name));
    let value = |name: &[u8]| {
        let mut value = vec![0; ATTRIBUTE_MAX];
        let length = rustix::fs::lgetxattr(path, name, &mut value).ok()?;
        value.truncate(length);
        Some((name.to_vec(), value))
    };
    wanted.filter_map(value).collect()
}

pub(crate) fn is_virtual(path: &Path) -> bool {
    let found = rustix::fs::statfs(path).ok();
    found.and_then(|found| u64::try_from(found.f_type).ok()).is_some_and(|type_| VIRTUAL.contains(&type_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::Reader;

    #[test]
    fn no_hard_link_refers_to_a_file_that_was_deleted_before_it_was_read() {
        let folder = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|name| folder.path().join(name));
        std::fs::write(&first, "text").unwrap();
        std::fs::hard_link(&first, &second).unwrap();
        let found = first.metadata().unwrap();
        std::fs::remove_file(&first).unwrap();
        let (mut tar, buffer) = (vec![], vec![0; CHUNK]);
        let out = BufWriter::new(&mut tar);
        let mut packer = Packer { out, names: HashMap::new(), names_bytes: 0, buffer, shorter: None };
        assert!(packer.one(&first, b"first", &found, None).unwrap().is_none());
        assert!(packer.one(&second, b"second", &found, None).unwrap().is_none());
        write::end(&mut packer.out).unwrap();
        drop(packer);
        let entry = Reader::new(tar.as_slice()).next_entry().unwrap().unwrap();
        assert_eq!((entry.path.as_slice(), entry.kind), (b"second".as_slice(), Kind::File));
    }
}
