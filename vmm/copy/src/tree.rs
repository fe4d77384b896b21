//! Copies, moves and removes whole folders within one machine.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::Path;

use crate::error::CopyError;
pub use crate::folder::make_folders;
use crate::pack::{Source, pack};
use crate::unpack::unpack_as;

/// What is at a path, without following a link at its end.
///
/// # Errors
/// As lstat(2), except for a missing file.
pub fn find(path: &Path) -> io::Result<Option<Metadata>> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Whether this is a folder without files.
pub fn is_empty(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut files| files.next().is_none())
}

/// Removes a file or a folder, if there is one.
///
/// # Errors
/// The first file that cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    match find(path)? {
        Some(found) if found.is_dir() => fs::remove_dir_all(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    }
}

/// Sets owner and mode. A link has no mode.
///
/// # Errors
/// As chown(2) and chmod(2).
pub fn set_access(path: &Path, uid: Option<u32>, gid: Option<u32>, mode: Option<u32>) -> io::Result<()> {
    // A change of the owner clears set-user-id, so it comes first.
    if uid.or(gid).is_some() {
        lchown(path, uid, gid)?;
    }
    let mode = mode.filter(|_| !path.is_symlink());
    mode.map_or(Ok(()), |mode| fs::set_permissions(path, Permissions::from_mode(mode & 0o7777)))
}

/// Gives a file the owner and mode of another one.
///
/// # Errors
/// See [`set_access`].
pub fn copy_access(from: &Metadata, to: &Path) -> io::Result<()> {
    set_access(to, Some(from.uid()), Some(from.gid()), Some(from.mode()))
}

/// Writes the file system of a folder to its disk.
///
/// # Errors
/// As syncfs(2).
pub fn sync(folder: &Path) -> io::Result<()> {
    let folder = File::open(folder)?;
    rustix::fs::syncfs(&folder)?;
    folder.sync_all()
}

/// Copies a file or folder to a new path, with owners, hard links, holes and attributes.
///
/// # Errors
/// The first file that cannot be read or written.
pub fn copy(from: &Path, to: &Path) -> Result<(), CopyError> {
    // The first start of most guests copies empty folders, which must not cost a thread each.
    if is_empty(from) {
        let made = fs::create_dir(to).and_then(|()| copy_access(&from.metadata()?, to));
        return made.map_err(CopyError::at("write", to));
    }
    let (input, output) = io::pipe().map_err(CopyError::at("copy", from))?;
    std::thread::scope(|scope| {
        let reading =
            std::thread::Builder::new().spawn_scoped(scope, || pack(&Source::new(from, true), output));
        let reading = reading.map_err(CopyError::at("copy", from))?;
        let written = unpack_as(to, input);
        match reading.join() {
            Ok(Err(error)) if error.source.kind() != ErrorKind::BrokenPipe => Err(error),
            _ => written,
        }
    })
}

/// What happens to a file that is in the way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// It is not changed.
    Stays,
    /// It gets the new content, and keeps its owner and mode.
    IsReplaced,
}

/// Moves a file or folder, and joins folders that both sides have. A repetition completes an interrupted
/// call. The caller removes what is left of `from`, after [`sync`].
///
/// # Errors
/// The first file that cannot be moved.
pub fn merge(from: &Path, to: &Path, existing: Existing) -> io::Result<()> {
    let Some(new) = find(from)? else { return Ok(()) };
    let Some(old) = find(to)? else { return fs::rename(from, to) };
    if new.is_dir() && old.is_dir() {
        let names =
            fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        return names.iter().try_for_each(|name| merge(&from.join(name), &to.join(name), existing));
    }
    if existing == Existing::Stays {
        return Ok(());
    }
    if new.is_file() && old.is_file() {
        // A mount of this file would not show a new one. A program that runs cannot be opened for writing.
        if old.nlink() == 1
            && let Ok(mut file) = File::create(to)
        {
            io::copy(&mut File::open(from)?, &mut file)?;
            return file.set_modified(new.modified()?);
        }
        copy_access(&old, from)?;
    } else {
        remove(to)?;
    }
    fs::rename(from, to)
}
