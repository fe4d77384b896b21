//! Creates the files of a tar stream.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, FileType, Gid, Mode as Bits, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

use crate::entry::{Entry, Kind};
use crate::error::CopyError;
use crate::folder::{Folder, New, is_folder, make_folders, open_folder};
use crate::pack::CHUNK;
use crate::place::{Mode, Place};
use crate::read::Reader;

/// Where files go, and what they keep.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    /// As the user wrote it.
    pub path: PathBuf,
    /// How the path is interpreted.
    pub mode: Mode,
    /// Files keep the numbers of their users and groups, if this process may do that. Otherwise they belong
    /// to its user.
    pub keeps_owners: bool,
    /// The stream comes from an untrusted guest. Set-id bits, devices and attributes that the kernel uses are
    /// dropped.
    pub is_careful: bool,
    /// The requested name, if the files go below it. Other names are refused: a guest could otherwise add
    /// files to the user's folder, such as the startup scripts of a shell.
    pub name: Option<Vec<u8>>,
}

/// Creates the files of the stream `input`. Returns how many devices a careful destination left out.
///
/// # Errors
/// The stream is not complete, or a file cannot be created. Earlier files stay.
pub fn unpack(destination: &Destination, input: impl Read) -> Result<usize, CopyError> {
    let mut reader = Reader::new(input);
    let Some(first) = reader.next_entry().map_err(broken)? else { return Ok(0) };
    let path = &destination.path;
    let place = Place::find(path, destination.mode, &first)?;
    if destination.mode == Mode::Replace {
        make_folders(&place.base).map_err(CopyError::at("open the folder", &place.base))?;
        clear(path).map_err(|error| CopyError::on("empty the folder", path.as_os_str().as_bytes(), error))?;
    }
    unpack_at(destination, &place, reader, first)
}

/// Creates the one file or folder of a stream at a new path, with its owners. The path is not resolved, so it
/// may lead out of the root through an open folder.
pub(crate) fn unpack_as(path: &Path, input: impl Read) -> Result<(), CopyError> {
    let mut reader = Reader::new(input);
    let first = reader.next_entry().map_err(broken)?;
    let first = first.ok_or_else(|| broken(io::ErrorKind::UnexpectedEof.into()))?;
    let place = Place {
        base: path.parent().unwrap_or(path).into(),
        strip: usize::from(first.path != b"."),
        root: path.file_name().map(|name| name.as_bytes().to_vec()),
    };
    let to = Destination {
        path: path.into(),
        mode: Mode::Copy,
        keeps_owners: true,
        is_careful: false,
        name: None,
    };
    unpack_at(&to, &place, reader, first).map(drop)
}

fn broken(source: io::Error) -> CopyError {
    CopyError { what: "cannot read the tar stream".into(), source }
}

fn unpack_at(
    destination: &Destination,
    place: &Place,
    reader: Reader<impl Read>,
    first: Entry,
) -> Result<usize, CopyError> {
    let no_base = CopyError::at("open the folder", &place.base);
    let folder = Folder::open(&place.base, !destination.is_careful).map_err(no_base)?;
    let (open, buffer) = (vec![], vec![0; CHUNK]);
    let mut unpacker = Unpacker { destination, place, reader, folder, open, buffer, left_out: 0 };
    let mut next = Some(first);
    while let Some(entry) = next {
        unpacker.one(entry)?;
        next = unpacker.reader.next_entry().map_err(broken)?;
    }
    unpacker.close_all_but(None)?;
    Ok(unpacker.left_out)
}

struct Unpacker<'a, R> {
    destination: &'a Destination,
    place: &'a Place,
    reader: Reader<R>,
    folder: Folder,
    /// The folders above the newest file. They get their modes and times when all of their files are there.
    open: Vec<(Vec<u8>, Entry)>,
    buffer: Vec<u8>,
    left_out: usize,
}

impl<R: Read> Unpacker<'_, R> {
    fn one(&mut self, entry: Entry) -> Result<(), CopyError> {
        let path = self.place_of(&entry.path)?;
        self.close_all_but(Some(&path))?;
        let shown = self.shown(&path);
        let failed = |error: io::Error| CopyError::on("write", &shown, error);
        if path.is_empty() {
            // The destination itself was there before, and stays as it is.
            let is_folder = entry.kind == Kind::Folder;
            return if is_folder { Ok(()) } else { Err(failed(io::ErrorKind::IsADirectory.into())) };
        }
        let (above, name) = self.folder.above(&path).map_err(failed)?;
        match &entry.kind {
            Kind::Folder => {
                match rustix::fs::mkdirat(&above, name, Bits::from_raw_mode(0o700)) {
                    Err(Errno::EXIST) if is_folder(&above, name) => {}
                    made => made.map_err(|error| failed(error.into()))?,
                }
                self.open.push((path, entry));
                Ok(())
            }
            Kind::File => self.file(&above, name, &entry).map_err(failed),
            Kind::Same(first) => self.link(&above, name, first).map_err(failed),
            Kind::Device { .. } if self.destination.is_careful => {
                self.left_out += 1;
                Ok(())
            }
            _ => self.special(&above, name, &entry).map_err(failed),
        }
    }

    /// The path below the base for a path of the stream.
    fn place_of(&self, path: &[u8]) -> Result<Vec<u8>, CopyError> {
        match self.destination.name.as_deref() {
            Some(name) if path.split(|byte| *byte == b'/').next() != Some(name) => {
                Err(CopyError::refused("write", path, "this file was not asked for"))
            }
            _ => self.place.of(path),
        }
    }

    /// The whole path, for messages.
    fn shown(&self, path: &[u8]) -> Vec<u8> {
        self.place.base.join(std::ffi::OsStr::from_bytes(path)).as_os_str().as_bytes().to_vec()
    }

    fn file(&mut self, above: &OwnedFd, name: &[u8], entry: &Entry) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let create = |folder: BorrowedFd<'_>, name: &[u8]| {
            rustix::fs::openat(folder, name, flags, Bits::from_raw_mode(0o600))
        };
        let (new, file) = New::make(above, name, create)?;
        let mut file = File::from(file);
        let whole = [(0, entry.size)];
        for (offset, length) in entry.parts.as_deref().unwrap_or(&whole) {
            if *offset > 0 {
                file.seek(SeekFrom::Start(*offset))?;
            }
            let mut left = *length;
            while left > 0 {
                let most = usize::try_from(left).unwrap_or(CHUNK).min(CHUNK);
                let length = self.reader.read(self.buffer.get_mut(..most).unwrap_or_default())?;
                if length == 0 {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the stream ends before the end of the file",
                    ));
                }
                file.write_all(self.buffer.get(..length).unwrap_or_default())?;
                left -= u64::try_from(length).unwrap_or(left);
            }
        }
        if entry.parts.is_some() {
            file.set_len(entry.size)?;
        }
        self.describe(&file, entry)?;
        // Otherwise a power failure could cost both files. In guests, ext4 itself orders such a rename.
        if self.destination.is_careful && rustix::fs::statat(above, name, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
            file.sync_data()?;
        }
        new.finish()
    }

    /// Another name for a file of the stream, which has its mode and owner already.
    fn link(&mut self, above: &OwnedFd, name: &[u8], first: &[u8]) -> io::Result<()> {
        let first = self.place_of(first).map_err(|error| error.source)?;
        let (other, first) = self.folder.above(&first)?;
        let make = |folder: BorrowedFd<'_>, name: &[u8]| {
            rustix::fs::linkat(&other, first, folder, name, AtFlags::empty())
        };
        New::make(above, name, make)?.0.finish()
    }

    fn special(&self, above: &OwnedFd, name: &[u8], entry: &Entry) -> io::Result<()> {
        let make = |folder: BorrowedFd<'_>, name: &[u8]| {
            let (type_, device) = match &entry.kind {
                Kind::Link(to) => return rustix::fs::symlinkat(to, folder, name),
                Kind::Device { is_block, number: (major, minor) } => {
                    let type_ = if *is_block { FileType::BlockDevice } else { FileType::CharacterDevice };
                    (type_, rustix::fs::makedev(*major, *minor))
                }
                _ => (FileType::Fifo, 0),
            };
            rustix::fs::mknodat(folder, name, type_, Bits::from_raw_mode(entry.mode & 0o777), device)
        };
        let (new, ()) = New::make(above, name, make)?;
        if let Some((user, group)) = self.owner(entry) {
            rustix::fs::chownat(above, new.name(), user, group, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        rustix::fs::utimensat(above, new.name(), &times(entry), AtFlags::SYMLINK_NOFOLLOW)?;
        new.finish()
    }

    /// Gives the folders that do not contain `path` their modes and times.
    fn close_all_but(&mut self, path: Option<&[u8]>) -> Result<(), CopyError> {
        let contains = |folder: &[u8]| {
            path.and_then(|path| path.strip_prefix(folder)).is_some_and(|rest| rest.starts_with(b"/"))
        };
        while let Some((folder, entry)) = self.open.pop_if(|(folder, _)| !contains(folder)) {
            let opened = self.folder.above(&folder).and_then(|(above, name)| open_folder(&above, name));
            let described = opened.and_then(|opened| self.describe(&opened, &entry));
            described.map_err(|error| CopyError::on("write", &self.shown(&folder), error))?;
        }
        Ok(())
    }

    fn owner(&self, entry: &Entry) -> Option<(Option<Uid>, Option<Gid>)> {
        let (user, group) = entry.owner;
        let may = self.destination.keeps_owners && rustix::process::geteuid().is_root();
        // The highest number means "unchanged" to the kernel.
        let user = (user != u32::MAX).then(|| Uid::from_raw(user));
        may.then(|| (user, (group != u32::MAX).then(|| Gid::from_raw(group))))
    }

    /// Sets owner, mode, attributes and times, in an order in which none undoes another.
    fn describe(&self, file: &File, entry: &Entry) -> io::Result<()> {
        if let Some((user, group)) = self.owner(entry) {
            rustix::fs::fchown(file, user, group)?;
        }
        let bits = if self.destination.is_careful { 0o777 } else { 0o7777 };
        rustix::fs::fchmod(file, Bits::from_raw_mode(entry.mode & bits))?;
        for (name, value) in &entry.attributes {
            if !self.destination.is_careful || name.starts_with(b"user.") {
                // Not all file systems have them.
                let _unsupported = rustix::fs::fsetxattr(file.as_fd(), name, value, XattrFlags::empty());
            }
        }
        Ok(rustix::fs::futimens(file, &times(entry))?)
    }
}

fn times(entry: &Entry) -> Timestamps {
    let time = Timespec { tv_sec: entry.time.seconds, tv_nsec: entry.time.nanoseconds.into() };
    Timestamps { last_access: time, last_modification: time }
}

/// Deletes everything in a folder, if there is one, except what is mounted there.
fn clear(folder: &Path) -> io::Result<()> {
    match folder.metadata() {
        Ok(found) if found.is_dir() => empty(folder, found.dev()),
        _ => Ok(()),
    }
}

fn empty(folder: &Path, device: u64) -> io::Result<()> {
    for file in std::fs::read_dir(folder)? {
        let path = file?.path();
        let found = path.symlink_metadata()?;
        if !found.is_dir() {
            std::fs::remove_file(&path)?;
        } else if found.dev() == device {
            empty(&path, device)?;
            match std::fs::remove_dir(&path) {
                // Something is mounted in it.
                Err(error) if error.kind() != io::ErrorKind::DirectoryNotEmpty => return Err(error),
                _ => {}
            }
        }
    }
    Ok(())
}
