//! Folders that an image declares as volumes, and the data folders of container engines. They lie on the disk
//! itself. A container engine can put its own overlays there, which the kernel refuses on an overlay. A
//! database writes without copying whole files first.
//!
//! Each is a folder `volumes/NAME` on the disk, mounted over the folder of the root. At the first start it
//! gets the content of the latter, as in Docker. Folders that are on the disk are mounted at each start,
//! even if the image does not declare them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use blixard_copy::tree::copy;
use blixard_vmm_api::guest::stack::{Stack, stored_name};
use nix::mount::{MsFlags, mount};

use crate::command::PATH_DEFAULT;
use crate::{console, open_folder};

/// Folder of the volumes on the disk.
pub const VOLUMES: &str = "volumes";
/// What is being copied.
const UNFINISHED: &str = "unfinished-volume";
/// Longest name of a file in Linux.
const NAME_MAX: usize = 255;
/// Folders in which container engines create overlays, and the programs that do so.
const ENGINES: [(&str, &[&str]); 10] = [
    ("/var/lib/buildkit", &["buildkitd"]),
    ("/var/lib/containerd", &["containerd"]),
    ("/var/lib/containers", &["podman", "buildah", "crio"]),
    ("/var/lib/docker", &["dockerd"]),
    ("/var/lib/incus", &["incusd"]),
    ("/var/lib/k0s", &["k0s"]),
    ("/var/lib/kubelet", &["kubelet", "k3s", "rke2"]),
    ("/var/lib/lxc", &["lxc-start"]),
    ("/var/lib/lxd", &["lxd"]),
    ("/var/lib/rancher", &["k3s", "rke2"]),
];

/// Programs with which users install others later.
const INSTALLERS: [&str; 7] = ["apk", "apt-get", "dnf", "microdnf", "pacman", "yum", "zypper"];
/// Folders of the engines that users install most.
const INSTALLED_LATER: [&str; 4] =
    ["/var/lib/containerd", "/var/lib/containers", "/var/lib/docker", "/var/lib/rancher"];

/// A volume that cannot be mounted.
#[derive(Debug, thiserror::Error)]
#[error("cannot mount the volume {path}")]
pub struct VolumeError {
    path: PathBuf,
    source: io::Error,
}

/// Mounts the volumes over the folders of the root. `disk` is the top folder of the disk, and the paths in
/// `declared` come from an image. The caller has switched to the root already, so no link leads out of it.
/// Returns one line for each new volume that cannot be created. Its folder works too, on the overlay.
///
/// # Errors
/// A volume of an earlier start cannot be mounted. Without its data, a database would create an empty one.
pub fn mount_all(disk: &File, declared: &[String], stack: &Stack) -> Result<Vec<String>, VolumeError> {
    let disk = open_folder::path_of(disk);
    // The name of the root itself is empty. It cannot be a volume.
    let declared =
        declared.iter().chain(&stack.anonymous).map(|path| stored_name(path)).filter(|name| !name.is_empty());
    let mut names: BTreeSet<String> = declared.chain(of_engines(Path::new("/")).map(stored_name)).collect();
    let volumes = disk.join(VOLUMES);
    let failure = |name: &str, source| VolumeError { path: to_path(Path::new("/"), name), source };
    // A volume that exists is not filled from the image.
    for (path, _) in stack.anonymous_options.iter().filter(|(_, options)| options.no_copy) {
        let name = stored_name(path);
        std::fs::create_dir_all(volumes.join(&name)).map_err(|source| failure(&name, source))?;
    }
    match std::fs::read_dir(&volumes) {
        Ok(entries) => {
            names.extend(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failure("", error)),
    }
    let mount = |name: &String| -> io::Result<()> {
        if let Some((folder, volume)) = prepare(Path::new("/"), &disk, name)? {
            mount(Some(&volume), &folder, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        }
        Ok(())
    };
    // A folder comes before those in it, because its name is the beginning of theirs.
    let mut failed = vec![];
    for name in &names {
        match mount(name).map_err(|source| failure(name, source)) {
            Ok(()) => {}
            Err(error) if volumes.join(name).exists() => return Err(error),
            Err(error) => failed.push(format!("{}; it stays on the overlay", console::chain(&error))),
        }
    }
    Ok(failed)
}

/// The folders of container engines that the root has or may get. One that does not exist yet counts if its
/// program is there or can be installed, so users of other images see no new folder.
pub fn of_engines(root: &Path) -> impl Iterator<Item = &'static str> {
    let below = move |path: &str| root.join(path.trim_start_matches('/'));
    let folders: BTreeSet<PathBuf> =
        PATH_DEFAULT.split(':').filter_map(|folder| below(folder).canonicalize().ok()).collect();
    let found: Vec<&str> = folders.iter().flat_map(|folder| known_programs(folder)).collect();
    let has_any = move |programs: &[&str]| programs.iter().any(|program| found.contains(program));
    let has_installer = has_any(&INSTALLERS);
    let is_used = move |path: &str, programs: &[&str]| {
        (has_installer && INSTALLED_LATER.contains(&path)) || below(path).is_dir() || has_any(programs)
    };
    ENGINES.iter().filter(move |(path, programs)| is_used(path, programs)).map(|(path, _)| *path)
}

/// The programs of [`ENGINES`] and [`INSTALLERS`] in a folder. Every start waits for this. On an overlay, one
/// listing is faster than a lookup of each name, unless the kernel enables `xino` and the VM has written to
/// the folder.
fn known_programs(folder: &Path) -> Vec<&'static str> {
    let known = ENGINES.iter().flat_map(|(_, programs)| *programs).chain(&INSTALLERS);
    let known: Vec<&str> = known.copied().collect();
    let entries = std::fs::read_dir(folder).into_iter().flatten().map_while(Result::ok);
    let names = entries.map(|entry| entry.file_name());
    let listed = names.filter_map(|name| known.iter().copied().find(|program| name == **program));
    // An entry may be a dangling link.
    listed.filter(|program| folder.join(program).exists()).collect()
}

/// Returns the folder below `root` and the volume to mount there. Creates both if they do not exist. `None`
/// if the folder is not on the overlay, but for example in another volume.
fn prepare(root: &Path, disk: &Path, name: &str) -> io::Result<Option<(PathBuf, PathBuf)>> {
    if name.is_empty() || name.len() > NAME_MAX {
        return Err(io::ErrorKind::InvalidFilename.into());
    }
    let folder = to_path(root, name);
    std::fs::create_dir_all(&folder)?;
    let folder = std::fs::canonicalize(folder)?;
    let volume = disk.join(VOLUMES).join(name);
    if volume.is_dir() {
        return Ok(Some((folder, volume)));
    }
    let top = std::fs::canonicalize(root)?;
    if folder == top || std::fs::metadata(&folder)?.dev() != std::fs::metadata(top)?.dev() {
        return Ok(None);
    }
    // Earlier starts did not mount this volume, so the user's data is on the overlay.
    if std::fs::read_dir(to_path(&disk.join("upper"), name)).is_ok_and(|mut data| data.next().is_some()) {
        return Ok(None);
    }
    let unfinished = disk.join(UNFINISHED);
    if unfinished.exists() {
        std::fs::remove_dir_all(&unfinished)?;
    }
    if let Err(error) = copy(&folder, &unfinished) {
        // A failure is harmless: the folder is also removed before the next copy.
        let _kept = std::fs::remove_dir_all(&unfinished);
        return Err(io::Error::other(error));
    }
    // After a crash there is a whole copy or none.
    nix::unistd::syncfs(File::open(&unfinished)?)?;
    std::fs::create_dir_all(disk.join(VOLUMES))?;
    std::fs::rename(&unfinished, &volume)?;
    Ok(Some((folder, volume)))
}

/// The names of the files in a folder, if it exists.
pub fn names_in(folder: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().map_while(Result::ok);
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

/// The paths of the volumes on a disk, without the folders of container engines.
pub fn stored(disk: &Path) -> Vec<PathBuf> {
    let paths = names_in(&disk.join(VOLUMES)).map(|name| to_path(Path::new("/"), &name));
    paths.filter(|path| ENGINES.iter().all(|(engine, _)| path != Path::new(engine))).collect()
}

/// The path of [`stored_name`], below `root`.
pub fn to_path(root: &Path, name: &str) -> PathBuf {
    root.join(name.replace("%2F", "/").replace("%25", "%").trim_start_matches('/'))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use proptest::prelude::*;

    use super::*;

    struct Guest(tempfile::TempDir);

    impl Guest {
        fn new() -> Self {
            let guest = Self(tempfile::tempdir().unwrap());
            std::fs::create_dir(guest.root()).unwrap();
            std::fs::create_dir(guest.disk()).unwrap();
            guest
        }
        fn root(&self) -> PathBuf {
            self.0.path().canonicalize().unwrap().join("root")
        }
        fn disk(&self) -> PathBuf {
            self.0.path().join("disk")
        }
        fn prepare(&self, path: &str) -> io::Result<Option<(PathBuf, PathBuf)>> {
            prepare(&self.root(), &self.disk(), &stored_name(path))
        }
    }

    #[test]
    fn an_image_volume_starts_with_the_files_of_the_image_and_then_keeps_its_own() {
        let guest = Guest::new();
        let folder = guest.root().join("var/lib/db");
        std::fs::create_dir_all(folder.join("deep")).unwrap();
        std::fs::write(folder.join("deep/file"), "image").unwrap();
        symlink("/nowhere", folder.join("link")).unwrap();
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o1750)).unwrap();
        let (target, volume) = guest.prepare("/var/lib/db").unwrap().unwrap();
        assert_eq!(target, folder);
        assert_eq!(std::fs::read_to_string(volume.join("deep/file")).unwrap(), "image");
        assert_eq!(std::fs::read_link(volume.join("link")).unwrap(), Path::new("/nowhere"));
        let (copied, original) = (volume.metadata().unwrap(), folder.metadata().unwrap());
        assert_eq!((copied.mode() & 0o7777, copied.mtime()), (0o1750, original.mtime()));
        std::fs::write(volume.join("deep/file"), "guest").unwrap();
        assert_eq!(guest.prepare("/var/lib/db").unwrap().unwrap().1, volume);
        assert_eq!(std::fs::read_to_string(volume.join("deep/file")).unwrap(), "guest");
    }

    #[test]
    fn missing_volume_folders_are_created_and_remains_of_interrupted_copies_removed() {
        let guest = Guest::new();
        std::fs::create_dir(guest.disk().join(UNFINISHED)).unwrap();
        std::fs::write(guest.disk().join(UNFINISHED).join("half"), "").unwrap();
        let (target, volume) = guest.prepare("/new/data/").unwrap().unwrap();
        assert_eq!(target, guest.root().join("new/data"));
        assert_eq!(std::fs::read_dir(volume).unwrap().count(), 0);
    }

    #[test]
    fn a_folder_with_data_on_the_overlay_of_an_older_disk_stays_there() {
        let guest = Guest::new();
        let data = guest.disk().join("upper/var/db");
        std::fs::create_dir_all(&data).unwrap();
        assert!(guest.prepare("/var/empty").unwrap().is_some());
        std::fs::write(data.join("file"), "user").unwrap();
        assert_eq!(guest.prepare("/var/db").unwrap(), None);
    }

    #[test]
    fn images_with_a_container_engine_get_volumes_for_its_folders() {
        let guest = Guest::new();
        let root = guest.root();
        let found = || of_engines(&root).collect::<Vec<_>>();
        std::fs::create_dir_all(root.join("var/lib/dpkg")).unwrap();
        std::fs::create_dir_all(root.join("usr/local/bin")).unwrap();
        std::fs::write(root.join("usr/local/bin/docker"), "only the client").unwrap();
        symlink("removed", root.join("usr/local/bin/podman")).unwrap();
        assert_eq!(found(), [""; 0]);
        std::fs::write(root.join("usr/local/bin/dockerd"), "").unwrap();
        assert_eq!(found(), ["/var/lib/docker"]);
        std::fs::create_dir(root.join("var/lib/incus")).unwrap();
        assert_eq!(found(), ["/var/lib/docker", "/var/lib/incus"]);
    }

    #[test]
    fn a_container_engine_installed_later_has_its_folder_on_the_disk() {
        let guest = Guest::new();
        std::fs::create_dir_all(guest.root().join("usr/bin")).unwrap();
        std::fs::write(guest.root().join("usr/bin/apt-get"), "").unwrap();
        assert_eq!(of_engines(&guest.root()).collect::<Vec<_>>(), INSTALLED_LATER);
    }

    #[test]
    fn the_root_files_and_overlong_paths_cannot_be_volumes() {
        let guest = Guest::new();
        std::fs::write(guest.root().join("file"), "").unwrap();
        symlink(".", guest.root().join("top")).unwrap();
        assert!(guest.prepare("/").is_err());
        assert_eq!(guest.prepare("/top").unwrap(), None);
        assert!(guest.prepare("/file").is_err());
        assert!(guest.prepare(&"/x".repeat(100)).is_err());
    }

    proptest! {
        #[test]
        fn each_volume_path_has_a_unique_name(path in "(/[a-c%2F5. -]{1,6}){1,5}") {
            let name = stored_name(&path);
            prop_assert!(!name.contains('/'));
            prop_assert_eq!(to_path(Path::new("/"), &name), Path::new(&path));
        }
    }
}
