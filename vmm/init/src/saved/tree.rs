//! Mounts saved disks as their VM had them.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use blixard_copy::delivery::store::RECORDS;
use blixard_copy::delivery::{READ_ONLY, WRITABLE};
use blixard_copy::saved::Tree;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};

use super::nbd;
use crate::open_folder::path_of;
use crate::volumes::{VOLUMES, names_in, to_path};

/// No image has files below `/dev`.
pub const ROOT: &str = "/dev/.saved/root";

/// The path in the VM, the number of the disk if it was saved, and the path on that disk.
type Mount = (PathBuf, Option<usize>, PathBuf);

fn beside_root(name: impl ToString) -> PathBuf {
    Path::new(ROOT).with_file_name(name.to_string())
}

fn mount_new(source: &str, kind: &str, target: &Path, flags: MsFlags, options: &str) -> io::Result<()> {
    fs::create_dir_all(target)?;
    mount(Some(source), target, Some(kind), flags | MsFlags::MS_NODEV, Some(options))
        .map_err(|errno| io::Error::other(format!("cannot mount the saved file system ({errno})")))
}

fn bind(source: &Path, target: &Path) -> io::Result<()> {
    Ok(mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?)
}

/// Opens a path as if `root` were the root. `None` if it does not exist.
fn inside(root: &Path, path: &Path) -> io::Result<Option<File>> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    match openat2(File::open(root)?, &Path::new("/").join(path), how).map_err(io::Error::from) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(|it| Some(it.into())),
    }
}

/// The VM may have got a mount since it was saved, or have had this one inside another that was not saved.
fn mount_point(path: &Path, is_folder: bool) -> io::Result<File> {
    if inside(ROOT.as_ref(), path)?.is_none()
        && let Some((above, name)) = path.parent().zip(path.file_name())
    {
        let above = mount_point(above, true)?;
        let new = path_of(&above).join(name);
        if is_folder { fs::create_dir(new) } else { File::create_new(new).map(drop) }?;
    }
    inside(ROOT.as_ref(), path)?.ok_or_else(|| ErrorKind::NotFound.into())
}

/// This guest has the same image as the saved VM, and has written next to nothing.
fn mount_over_image() -> io::Result<()> {
    let (saved, scratch) = (beside_root(0).join("upper"), beside_root("scratch"));
    if !saved.symlink_metadata().is_ok_and(|it| it.is_dir()) {
        return Err(io::Error::other("the VM had not written its disk yet"));
    }
    mount_new("scratch", "tmpfs", &scratch, MsFlags::empty(), "")?;
    let [upper, work] = ["upper", "work"].map(|name| scratch.join(name));
    fs::create_dir(&upper).and_then(|()| fs::create_dir(&work))?;
    let [saved, upper, work] = [saved, upper, work].map(|path| path.display().to_string());
    let layers = format!("lowerdir={saved}:/,upperdir={upper},workdir={work}");
    mount_new("saved", "overlay", ROOT.as_ref(), MsFlags::empty(), &layers)
}

/// Mounts one. For one that was not saved, it returns the device of the empty folder that stands for it.
fn show_one((path, disk, subpath): &Mount) -> io::Result<Option<u64>> {
    if let Some(disk) = disk {
        // Init creates the source before the workload starts, so one that is missing has no data.
        let Some(source) = inside(&beside_root(disk), subpath)? else { return Ok(None) };
        let target = mount_point(path, source.metadata()?.is_dir())?;
        return bind(&path_of(&source), &path_of(&target)).map(|()| None);
    }
    let target = mount_point(path, true)?;
    if !target.metadata()?.is_dir() {
        return Ok(None);
    }
    mount_new("unsaved", "tmpfs", &path_of(&target), MsFlags::empty(), "mode=0755")?;
    Ok(Some(mount_point(path, true)?.metadata()?.dev()))
}

/// See [`blixard_copy::saved::Step::Show`].
pub fn show(Tree { disks, is_over_image, wanted, mounts }: Tree) -> io::Result<()> {
    for disk in 0..disks {
        mount_new(&nbd::awaited(disk), "ext4", &beside_root(disk), MsFlags::MS_RDONLY, "")?;
    }
    if !is_over_image {
        return fs::create_dir(ROOT).and_then(|()| bind(&beside_root(0), ROOT.as_ref()));
    }
    mount_over_image()?;
    let named = mounts.into_iter().map(|(path, disk, subpath)| (path.into(), disk, subpath.into()));
    let mut all: Vec<Mount> = named.collect();
    let on_disk = stored(&all);
    all.splice(..0, on_disk);
    all.sort_by_key(|(path, ..)| path.iter().count());
    let mut unsaved = Vec::new();
    for mount @ (path, ..) in &all {
        let failed = |error| io::Error::other(format!("cannot show {} ({error})", path.display()));
        unsaved.extend(show_one(mount).map_err(failed)?.map(|device| (device, path)));
    }
    // A link into an empty folder may dangle, which reading it then reports.
    let nearest = Path::new(&wanted).ancestors().find_map(|path| inside(ROOT.as_ref(), path).ok().flatten());
    let device = nearest.map(|it| it.metadata()).transpose()?.map(|it| it.dev());
    match unsaved.iter().find(|(own, _)| Some(*own) == device) {
        Some((_, path)) => Err(io::Error::other(format!("the mount {} was not saved", path.display()))),
        None => Ok(()),
    }
}

/// The copies and the volumes of the image that the VM's own disk has, unless a mount has replaced them.
fn stored(mounts: &[Mount]) -> Vec<Mount> {
    let mut found = Vec::new();
    for store in [VOLUMES, READ_ONLY, WRITABLE] {
        for name in names_in(&beside_root(0).join(store)).filter(|name| name != RECORDS) {
            let path = to_path(Path::new("/"), &name);
            let covers =
                |outer: &Path| if store == VOLUMES { path.starts_with(outer) } else { path == outer };
            if !mounts.iter().any(|(outer, ..)| covers(outer)) {
                found.push((path, Some(0), Path::new(store).join(name)));
            }
        }
    }
    found
}
