//! Mounts the disks of named volumes. The caller has switched to the root already, so no link leads out of
//! it.
//!
//! A new volume gets content, owner and mode of the folder that the image has at its path, as in Docker. A
//! file marks a volume whose content is incomplete, because the guest may end while it is copied. The folder
//! `lost+found` of a new file system is removed: databases refuse a folder that is not empty.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use blixard_vmm_api::guest::MountConfig;
use nix::mount::{MsFlags, mount};

use crate::copy::copy_content;
use crate::devices::Disks;
use crate::root::{self, RootError, Volume};
use crate::{console, sys};

/// The file that marks incomplete content.
const UNFINISHED: &str = ".blixard-unfinished";
/// The folder for recovered files that each new file system has.
const LOST: &str = "lost+found";

/// A volume that cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    /// Its disk is missing.
    #[error("cannot mount the volume at {path}")]
    Disk {
        /// Where it should be.
        path: String,
        /// Why the disk was not found.
        source: Box<RootError>,
    },
    /// Something else failed.
    #[error("cannot mount the volume at {path}: cannot {operation}")]
    Io {
        /// Where it should be.
        path: String,
        /// The operation that failed.
        operation: &'static str,
        /// Why.
        source: io::Error,
    },
}

/// Mounts all volumes, outer folders before inner ones. Returns those that are written to.
///
/// # Errors
/// A volume cannot be mounted. Without its data, a database would create an empty one.
pub fn mount_all(mounts: &[MountConfig], disks: &mut Disks) -> Result<Vec<Volume>, MountError> {
    let mut mounts: Vec<&MountConfig> = mounts.iter().collect();
    mounts.sort_by_key(|mount| mount.path.as_str());
    let mut written = vec![];
    for mount in mounts {
        let disk = root::find_disk(&mount.disk, disks);
        let disk =
            disk.map_err(|error| MountError::Disk { path: mount.path.clone(), source: error.into() })?;
        written.extend(mount_one(mount, Path::new(&disk))?);
    }
    Ok(written)
}

fn mount_one(config: &MountConfig, disk: &Path) -> Result<Option<Volume>, MountError> {
    let failed =
        |operation| move |source: io::Error| MountError::Io { path: config.path.clone(), operation, source };
    let open = |path: &Path| File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path);
    std::fs::create_dir_all(&config.path).map_err(failed("create the folder"))?;
    let folder = std::fs::canonicalize(&config.path).map_err(failed("find the folder"))?;
    // The folder below the mount, which is hidden afterwards.
    let below = open(&folder).map_err(failed("open the folder"))?;
    if config.read_only {
        mount_read_only(disk, &folder).map_err(failed("mount its disk"))?;
        return Ok(None);
    }
    mount(Some(disk), &folder, Some("ext4"), MsFlags::empty(), Some(root::options_for(disk)))
        .map_err(|errno| failed("mount its disk")(errno.into()))?;
    let top = open(&folder).map_err(failed("open its top folder"))?;
    fill(&root::path_of(&below), &folder).map_err(failed("copy the image's folder to it"))?;
    Ok(Some(Volume::new(top, disk)))
}

/// Mounts a disk that cannot be written. After an unclean end its journal cannot be replayed there, and the
/// newest changes are missing.
fn mount_read_only(disk: &Path, folder: &Path) -> io::Result<()> {
    let try_with = |options| mount(Some(disk), folder, Some("ext4"), MsFlags::MS_RDONLY, Some(options));
    if try_with("").is_err() {
        try_with("noload")?;
        console::line(&format!(
            "the volume at {} was not unmounted cleanly: its newest changes may be missing",
            folder.display()
        ));
    }
    Ok(())
}

/// Empties the journal of the volume with this top folder, because a read-only mount cannot replay it. After
/// `sync` alone, a block that the workload keeps changing is only in the journal.
pub fn empty_journal(top: &Path) {
    // If this fails, the changes are still in the journal, and the next writable mount applies them.
    let _older_kernel = File::open(top).and_then(|top| sys::checkpoint_ext4(top.as_fd()));
}

/// Gives a new volume the content of the image's folder.
fn fill(image: &Path, volume: &Path) -> io::Result<()> {
    let marker = volume.join(UNFINISHED);
    let others = || -> io::Result<Vec<PathBuf>> {
        let entries = std::fs::read_dir(volume)?.collect::<io::Result<Vec<_>>>()?;
        let known = [OsStr::new(UNFINISHED), OsStr::new(LOST)];
        Ok(entries.iter().filter(|e| !known.contains(&e.file_name().as_os_str())).map(|e| e.path()).collect())
    };
    if marker.exists() {
        // Only an interrupted copy has written here so far.
        for path in others()? {
            if std::fs::symlink_metadata(&path)?.is_dir() {
                std::fs::remove_dir_all(&path)?;
            } else {
                std::fs::remove_file(&path)?;
            }
        }
    } else {
        // A volume without this folder was filled before, even if it is empty now.
        let is_new = std::fs::read_dir(volume.join(LOST)).is_ok_and(|mut found| found.next().is_none());
        if !is_new || !others()?.is_empty() {
            return Ok(());
        }
        File::create(&marker)?.sync_all()?;
    }
    let _has_files = std::fs::remove_dir(volume.join(LOST));
    copy_content(image, volume)?;
    // After a crash there is either all content or the marker.
    let top = File::open(volume)?;
    nix::unistd::syncfs(&top)?;
    std::fs::remove_file(&marker)?;
    top.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    use super::*;

    struct Guest(tempfile::TempDir);

    impl Guest {
        /// An image's folder with a file, and a new file system.
        fn new() -> Self {
            let guest = Self(tempfile::tempdir().unwrap());
            std::fs::create_dir_all(guest.path("image/deep")).unwrap();
            std::fs::write(guest.path("image/deep/file"), "image").unwrap();
            std::fs::set_permissions(guest.path("image"), std::fs::Permissions::from_mode(0o1770)).unwrap();
            std::fs::create_dir_all(guest.path("volume").join(LOST)).unwrap();
            guest
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        fn fill(&self) {
            fill(&self.path("image"), &self.path("volume")).unwrap();
        }

        fn names(&self) -> Vec<String> {
            let entries = std::fs::read_dir(self.path("volume")).unwrap().flatten();
            let mut names: Vec<String> = entries.map(|e| e.file_name().into_string().unwrap()).collect();
            names.sort();
            names
        }
    }

    #[test]
    fn a_new_volume_starts_with_the_files_of_the_image_and_then_keeps_its_own() {
        let guest = Guest::new();
        guest.fill();
        assert_eq!(std::fs::read_to_string(guest.path("volume/deep/file")).unwrap(), "image");
        assert_eq!(std::fs::metadata(guest.path("volume")).unwrap().permissions().mode() & 0o7777, 0o1770);
        assert_eq!(guest.names(), ["deep"]);
        std::fs::remove_dir_all(guest.path("volume/deep")).unwrap();
        guest.fill();
        assert_eq!(guest.names(), [""; 0], "a volume that was emptied stays empty");
    }

    /// Attaches a file as a disk until nothing uses it any more. `None` if this machine cannot do that.
    fn attach(file: &Path, options: &[&str]) -> Option<PathBuf> {
        let output = Command::new("losetup").args(options).args(["-f", "--show"]).arg(file).output().ok()?;
        let path = String::from_utf8(output.stdout).ok()?;
        output.status.success().then(|| path.trim().into())
    }

    /// A process that another test starts has this test's open files until it executes its program.
    fn unmount(path: &str) {
        for _ in 0..100 {
            match nix::mount::umount(path) {
                Err(nix::errno::Errno::EBUSY) => std::thread::sleep(std::time::Duration::from_millis(100)),
                unmounted => return unmounted.unwrap(),
            }
        }
        panic!("{path} stays busy");
    }

    #[test]
    fn a_real_disk_is_mounted_for_writing_and_then_for_reading_even_with_a_journal_to_replay() {
        // Only this thread sees the mounts below, and they end with it.
        let alone = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS);
        let guest = Guest::new();
        let image = guest.path("disk");
        File::create(&image).unwrap().set_len(64 << 20).unwrap();
        let made = Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image).status();
        let disk = (alone.is_ok() && made.is_ok_and(|made| made.success())).then(|| attach(&image, &[]));
        let Some(disk) = disk.flatten() else {
            blixard_needs::missing("root, mkfs.ext4 and loop devices");
            return;
        };
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        let path = guest.path("image").into_os_string().into_string().unwrap();
        let config = MountConfig { disk: String::new(), path: path.clone(), read_only: false };
        let volume = mount_one(&config, &disk).unwrap().unwrap();
        let file = Path::new(&path).join("deep/file");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "image");
        std::fs::write(&file, "guest").unwrap();
        nix::unistd::syncfs(File::open(&path).unwrap()).unwrap();
        // `fsync` puts the name of a new file only into the journal.
        let newest = file.with_file_name("newest");
        File::create(&newest).unwrap().sync_all().unwrap();
        empty_journal(&volume.path());
        // The disk as after a power failure.
        let crashed = guest.path("crashed");
        std::fs::copy(&image, &crashed).unwrap();
        volume.close().unwrap();
        assert!(std::fs::write(&file, "").is_err(), "it can no longer be written");
        drop(volume);
        unmount(&path);
        let _detached = Command::new("losetup").arg("-d").arg(&disk).status();

        // Another process can take the device that `losetup` has just found.
        let disk = (0..50).find_map(|_| {
            let disk = attach(&crashed, &["-r"]);
            if disk.is_none() {
                std::thread::sleep(std::time::Duration::from_millis(100));
            }
            disk
        });
        let disk = disk.unwrap();
        let mounted = mount_one(&MountConfig { read_only: true, ..config }, &disk).unwrap();
        assert!(mounted.is_none() && std::fs::write(&file, "").is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "guest");
        assert!(newest.exists());
        unmount(&path);
        let _detached = Command::new("losetup").arg("-d").arg(&disk).status();
    }

    #[test]
    fn a_volume_with_files_is_not_changed() {
        for file in ["mine", "lost+found/recovered"] {
            let guest = Guest::new();
            std::fs::write(guest.path("volume").join(file), "").unwrap();
            let before = guest.names();
            guest.fill();
            assert_eq!(guest.names(), before);
        }
    }

    #[test]
    fn an_interrupted_copy_starts_again_from_the_beginning() {
        let guest = Guest::new();
        std::fs::write(guest.path("volume").join(UNFINISHED), "").unwrap();
        std::fs::create_dir_all(guest.path("volume/half/copied")).unwrap();
        guest.fill();
        assert_eq!(guest.names(), ["deep"]);
    }
}
