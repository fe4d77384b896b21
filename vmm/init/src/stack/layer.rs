//! One bind mount.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_copy::delivery::store::Store;
use blixard_copy::tree;
use nix::fcntl::OFlag;
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::paths::{open_below, refer, resolve};
use crate::open_folder::path_of;

/// A folder or file, and where the workload sees it.
pub struct Layer {
    /// Absolute path.
    pub path: PathBuf,
    /// The source, or a folder above it.
    pub top: Arc<File>,
    /// The source, relative to `top`.
    pub subpath: PathBuf,
    pub read_only: bool,
    /// The user has not asked for it, so the guest also starts without it.
    pub is_optional: bool,
    /// A client has newer files for it.
    pub is_outdated: bool,
    /// Owner, group and mode that the source gets.
    pub access: [Option<u32>; 3],
    /// The mount, once it exists.
    pub mounted: Option<File>,
}

impl Layer {
    pub fn new(
        path: impl Into<PathBuf>,
        top: &Arc<File>,
        subpath: impl Into<PathBuf>,
        read_only: bool,
    ) -> Self {
        let (path, top, subpath) = (path.into(), Arc::clone(top), subpath.into());
        Self {
            path,
            top,
            subpath,
            read_only,
            is_optional: false,
            is_outdated: false,
            access: [None; 3],
            mounted: None,
        }
    }

    /// What is at this path now. It is mounted only if another mount covers it.
    pub fn present(path: &Path) -> io::Result<Self> {
        let top = Arc::new(refer(path, OFlag::empty())?);
        Ok(Self { mounted: Some(top.try_clone()?), ..Self::new(path, &top, "", false) })
    }

    /// Opens the source. With `creates`, a missing one becomes a folder.
    pub fn source(&self, creates: bool) -> io::Result<File> {
        open_below(&self.top, &self.subpath, creates)
    }

    /// The digest of the files that were last delivered, if they are there.
    pub fn delivered(&self) -> Option<String> {
        self.source(false).ok()?;
        Store(&path_of(&self.top)).digests().ok()?.remove(&self.subpath)
    }

    /// Mounts it, unless its path shows it already.
    pub fn show(&mut self) -> io::Result<()> {
        if let (Some(mounted), Ok(shown)) = (&self.mounted, self.path.metadata())
            && mounted.metadata().is_ok_and(|it| (it.dev(), it.ino()) == (shown.dev(), shown.ino()))
        {
            return Ok(());
        }
        let source = self.source(false)?;
        let is_folder = source.metadata()?.is_dir();
        let target = mount_point(&self.path, is_folder)?;
        mount(Some(&path_of(&source)), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        let [uid, gid, mode] = self.access;
        tree::set_access(&target, uid, gid, mode.filter(|_| !is_folder))?;
        self.mounted = Some(refer(&target, OFlag::empty())?);
        Ok(())
    }
}

/// Returns the folder or file to mount on, and creates it if it is missing.
fn mount_point(path: &Path, is_folder: bool) -> io::Result<PathBuf> {
    let target = Path::new("/").join(resolve(Path::new("/"), path)?);
    let above = target.parent().filter(|_| !target.starts_with("/proc"));
    let above = above.ok_or_else(|| io::Error::other(format!("it leads to {}", target.display())))?;
    match (tree::find(&target)?.map(|found| found.is_dir()), is_folder) {
        (Some(true), false) => {
            return Err(io::Error::other("the source is a file, and the VM has a folder there"));
        }
        (Some(false), true) => {
            return Err(io::Error::other(
                "the source is a folder or is missing, and the VM has a file there",
            ));
        }
        (Some(_), _) => {}
        (None, true) => tree::make_folders(&target)?,
        (None, false) => {
            tree::make_folders(above)?;
            File::options().append(true).create(true).open(&target)?;
        }
    }
    Ok(target)
}

/// Makes one mount read-only. Other mounts of its file system, and mounts below it, stay writable.
pub fn make_read_only(path: &Path) -> io::Result<()> {
    let has = statvfs(path)?.flags();
    let mut flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    flags.set(MsFlags::MS_NOSUID, has.contains(FsFlags::ST_NOSUID));
    flags.set(MsFlags::MS_NODEV, has.contains(FsFlags::ST_NODEV));
    flags.set(MsFlags::MS_NOEXEC, has.contains(FsFlags::ST_NOEXEC));
    Ok(mount(None::<&str>, path, None::<&str>, flags, None::<&str>)?)
}
