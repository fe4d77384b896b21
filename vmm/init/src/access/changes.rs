//! Creates folders, and moves and removes files and folders.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use blixard_copy::operation::{Failure, FailureKind};
use blixard_copy::tree;

use super::answers::{at, failure, refused};

fn make_folders(path: &Path) -> io::Result<()> {
    tree::make_folders(path).map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => io::Error::from_raw_os_error(libc::ENOTDIR),
        _ => error,
    })
}

/// Creates the folders above a path.
pub fn make_parents(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), make_folders)
}

/// Creates a folder that does not exist, and those above it.
pub fn make_folder(path: PathBuf) -> Result<PathBuf, Failure> {
    if path.is_dir() {
        return Err(refused(FailureKind::Exists, "create", &path, "the folder exists"));
    }
    make_folders(&path).map_err(at("create", &path))?;
    Ok(path)
}

/// Gives a file or folder another path. As rename(2) does, it replaces a file or an empty folder there.
pub fn rename(from: &Path, to: PathBuf) -> Result<PathBuf, Failure> {
    let moved = || {
        from.symlink_metadata()?;
        if to != from && to.starts_with(from) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "it would be inside itself"));
        }
        make_parents(&to)?;
        match fs::rename(from, &to) {
            // The overlay also reports this for the folders of the image.
            Err(error) if error.kind() == ErrorKind::CrossesDevices => move_by_copy(from, &to),
            other => other,
        }
    };
    let what = format!("cannot move {} to {}", from.display(), to.display());
    moved().map_err(|error| failure(&what, &error))?;
    Ok(to)
}

/// The copy gets its name only when it is complete, and the original stays until then.
fn move_by_copy(from: &Path, to: &Path) -> io::Result<()> {
    nix::unistd::access(from.parent().unwrap_or(from), nix::unistd::AccessFlags::W_OK)?;
    let copy = to.with_file_name(format!(".blixard-moving-{}", std::process::id()));
    let copied = match from.read_link() {
        Ok(target) => std::os::unix::fs::symlink(target, &copy),
        Err(_) => tree::copy(from, &copy).map_err(|error| error.source),
    };
    if let Err(error) = copied.and_then(|()| fs::rename(&copy, to)) {
        let _stays = tree::remove(&copy);
        return Err(error);
    }
    tree::remove(from)
}

/// Removes a file or a link, or if `recursive` also a folder with its content.
pub fn remove(path: &Path, recursive: bool) -> Result<(), Failure> {
    if path.parent().is_none() {
        return Err(refused(FailureKind::Invalid, "remove", path, "it is the root folder"));
    }
    let is_folder = path.symlink_metadata().map_err(at("remove", path))?.is_dir();
    let removed = if is_folder && recursive { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.map_err(at("remove", path))
}
