//! Mounts saved disks as their VM had them, read-only.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use blixard_copy::delivery::store::RECORDS;
use blixard_copy::delivery::{READ_ONLY, WRITABLE};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};

use super::nbd;
use crate::open_folder::path_of;
use crate::volumes::{VOLUMES, names_in, to_path};

/// No image has files below `/dev`.
pub const ROOT: &str = "/dev/.saved/root";

fn top(disk: usize) -> PathBuf {
    Path::new(ROOT).with_file_name(disk.to_string())
}

fn mount_new(source: &Path, kind: Option<&str>, target: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(target)?;
    let flags = if kind.is_some() { MsFlags::MS_RDONLY | MsFlags::MS_NODEV } else { MsFlags::MS_BIND };
    mount(Some(source), target, kind, flags, Some(options))
        .map_err(|errno| io::Error::other(format!("cannot mount the saved file system ({errno})")))
}

/// Opens a path as if `root` were the root. `None` if it does not exist.
fn inside(root: &Path, path: &Path) -> io::Result<Option<File>> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    match openat2(File::open(root)?, &Path::new("/").join(path), how).map_err(io::Error::from) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(|it| Some(it.into())),
    }
}

/// See [`blixard_copy::saved::Step::Show`].
pub fn show(disks: usize, is_over_image: bool, mounts: Vec<(String, usize, String)>) -> io::Result<()> {
    for disk in 0..disks {
        mount_new(nbd::awaited(disk).as_ref(), Some("ext4"), &top(disk), "")?;
    }
    if !is_over_image {
        return mount_new(&top(0), None, ROOT.as_ref(), "");
    }
    // This guest has the same image, and has written next to nothing. The VM may never have booted.
    let upper = top(0).join("upper");
    if upper.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        let layers = format!("lowerdir={}:/", upper.display());
        mount_new("saved".as_ref(), Some("overlay"), ROOT.as_ref(), &layers)?;
    } else {
        return Err(io::Error::other("the VM had not written its disk yet"));
    }
    let named = mounts.into_iter().map(|(path, disk, subpath)| (path.into(), disk, subpath.into()));
    let mut all: Vec<(PathBuf, usize, PathBuf)> = named.collect();
    let on_disk = stored(&all);
    all.splice(..0, on_disk);
    all.sort_by_key(|(path, ..)| path.iter().count());
    for (path, disk, subpath) in all {
        // Init creates both before the workload starts, so one that is missing has no data.
        if let Some((source, target)) = inside(&top(disk), &subpath)?.zip(inside(ROOT.as_ref(), &path)?) {
            mount(Some(&path_of(&source)), &path_of(&target), None::<&str>, MsFlags::MS_BIND, None::<&str>)
                .map_err(|errno| io::Error::other(format!("cannot show {} ({errno})", path.display())))?;
        }
    }
    Ok(())
}

/// The copies and the volumes of the image that the VM's own disk has, unless a mount has replaced them.
fn stored(mounts: &[(PathBuf, usize, PathBuf)]) -> Vec<(PathBuf, usize, PathBuf)> {
    let mut found = Vec::new();
    for store in [VOLUMES, READ_ONLY, WRITABLE] {
        for name in names_in(&top(0).join(store)).filter(|name| name != RECORDS) {
            let path = to_path(Path::new("/"), &name);
            let covers =
                |outer: &Path| if store == VOLUMES { path.starts_with(outer) } else { path == outer };
            if !mounts.iter().any(|(outer, ..)| covers(outer)) {
                found.push((path, 0, Path::new(store).join(name)));
            }
        }
    }
    found
}
