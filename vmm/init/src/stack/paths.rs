//! Follows links in the paths of mounts.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use crate::open_folder::path_of;

/// Maximum length of a chain of links, as in Linux.
const LINKS_MAX: usize = 40;

/// Opens a file of any type only to refer to it.
pub fn refer(path: &Path, flags: OFlag) -> io::Result<File> {
    Ok(nix::fcntl::open(path, flags | OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?.into())
}

/// Returns a path relative to `top` without links. It need not exist, so dangling links are followed too.
/// A link that leads out of `top` is an error, unless `top` is the root.
pub fn resolve(top: &Path, path: &Path) -> io::Result<PathBuf> {
    let mut left: Vec<OsString> = path.iter().rev().map(Into::into).collect();
    let (mut resolved, mut links) = (PathBuf::new(), 0);
    while let Some(name) = left.pop() {
        if name == "." || (name == ".." && resolved.pop()) {
            continue;
        }
        if name == "/" || name == ".." {
            if top != Path::new("/") {
                return Err(io::Error::other("a link leads out of the volume"));
            }
            resolved = PathBuf::new();
            continue;
        }
        match std::fs::read_link(top.join(&resolved).join(&name)) {
            Ok(_) if links == LINKS_MAX => return Err(nix::Error::ELOOP.into()),
            Ok(next) => {
                links += 1;
                left.extend(next.iter().rev().map(OsString::from));
            }
            Err(_) => resolved.push(name),
        }
    }
    Ok(resolved)
}

/// Opens a subpath of `top`. With `creates`, missing names become folders.
pub fn open_below(top: &File, subpath: &Path, creates: bool) -> io::Result<File> {
    let mut file = top.try_clone()?;
    for name in &resolve(&path_of(top), subpath)? {
        let path = path_of(&file).join(name);
        file = match refer(&path, OFlag::O_NOFOLLOW) {
            Err(error) if error.kind() == ErrorKind::NotFound && creates => {
                blixard_copy::tree::make_folders(&path)?;
                refer(&path, OFlag::O_NOFOLLOW)?
            }
            Err(error) => {
                return Err(io::Error::new(error.kind(), format!("subpath {}: {error}", subpath.display())));
            }
            Ok(next) => next,
        };
        // Another guest may have put a link there meanwhile.
        if file.metadata()?.is_symlink() {
            return Err(nix::Error::ELOOP.into());
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_subpath_follows_links_only_within_its_volume() {
        let folder = tempfile::tempdir().unwrap();
        let volume = folder.path().join("volume");
        std::fs::create_dir_all(volume.join("a")).unwrap();
        for (link, to) in [("a/inside", "../b"), ("a/up", "../.."), ("loop", "loop")] {
            symlink(to, volume.join(link)).unwrap();
        }
        symlink(folder.path(), volume.join("absolute")).unwrap();
        let open =
            |subpath: &str, creates| open_below(&File::open(&volume).unwrap(), subpath.as_ref(), creates);
        assert_eq!(open("a/inside/c", false).unwrap_err().kind(), ErrorKind::NotFound);
        open("a/inside/c", true).unwrap();
        assert!(volume.join("b/c").is_dir());
        for subpath in ["a/up/new", "absolute/new", "loop"] {
            assert!(open(subpath, true).is_err(), "{subpath}");
        }
        assert!(!folder.path().join("new").exists());
    }
}
