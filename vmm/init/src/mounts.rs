//! Mounts the file systems of volumes and shares where the workload does not see them. [`crate::stack`] binds
//! them to their paths.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_vmm_api::guest::MountConfig;
use nix::mount::{MsFlags, mount};

use crate::devices::Disks;
use crate::root::{self, MountedDisk};
use crate::{console, modprobe, open_folder, share_link, shortage, sys};

/// Time between two attempts to mount a virtio-fs device that the kernel has not found yet.
const PAUSE: Duration = Duration::from_millis(20);

/// Something that cannot be mounted.
#[derive(Debug, thiserror::Error)]
#[error("cannot mount the volume at {path}")]
pub struct MountError {
    path: PathBuf,
    source: io::Error,
}

/// Adds the path of the mount to an error.
pub fn at(path: impl AsRef<Path>) -> impl Fn(io::Error) -> MountError {
    move |source| MountError { path: path.as_ref().into(), source }
}

/// A volume that is mounted.
pub struct Source {
    /// What the host says about it.
    pub config: MountConfig,
    /// Its top folder.
    pub top: Arc<File>,
}

const NO_VIRTIOFS: &str = "the kernel was imported without the module virtiofs; import it with all its modules \
    (blixard kernel import), and give it to the VM (blixard update --kernel)";
/// A folder of the initramfs. No path leads there after the switch to the root.
pub struct Hidden {
    folder: File,
    count: usize,
}

impl Hidden {
    /// Creates and opens the folder.
    ///
    /// # Errors
    /// The guest has no memory for it.
    pub fn open(path: &Path) -> Result<Self, MountError> {
        let folder = std::fs::create_dir_all(path).and_then(|()| File::open(path)).map_err(at(path))?;
        Ok(Self { folder, count: 0 })
    }

    /// A path to the folder for init.
    pub fn path(&self) -> PathBuf {
        open_folder::path_of(&self.folder)
    }

    /// Mounts a file system, and returns its top folder.
    ///
    /// # Errors
    /// As mount(2).
    pub fn mount(&mut self, what: &str, kind: &str, flags: MsFlags, data: &str) -> io::Result<Arc<File>> {
        let target = self.path().join(self.count.to_string());
        std::fs::create_dir_all(&target)?;
        mount(Some(what), &target, Some(kind), flags, Some(data))?;
        self.count += 1;
        File::open(target).map(Arc::new)
    }

    /// Mounts the virtio-fs device with this tag.
    ///
    /// # Errors
    /// The kernel has no such device, or no driver.
    pub fn mount_virtiofs(&mut self, tag: &str) -> io::Result<Arc<File>> {
        let mut attempt = || self.mount(tag, "virtiofs", MsFlags::empty(), "");
        let end = Instant::now() + root::DISK_LIMIT;
        loop {
            // The kernel loads the module by itself, unless the VM has no module image.
            let error = match attempt() {
                Err(error) if Instant::now() < end => error,
                mounted => return mounted.and_then(|top| share_link::start(&top).map(|()| top)),
            };
            match error.raw_os_error() {
                Some(libc::EINVAL) => std::thread::sleep(PAUSE),
                Some(libc::ENODEV) if modprobe::load(&modprobe::folder()?, "virtiofs").unwrap_or(false) => {}
                Some(libc::ENODEV) => return Err(io::Error::other(NO_VIRTIOFS)),
                _ => return Err(error),
            }
        }
    }

    /// Mounts all volumes. Those on writable disks are added to `written`.
    ///
    /// # Errors
    /// A volume cannot be mounted. Without its data, a database would create an empty one.
    pub fn mount_all(
        &mut self,
        mounts: &[MountConfig],
        disks: &mut Disks,
        written: &mut Vec<MountedDisk>,
    ) -> Result<Vec<Source>, MountError> {
        let mut sources = vec![];
        for config in mounts {
            let top = if config.shared {
                self.mount_virtiofs(&config.disk).inspect(|top| shortage::watch(&config.disk, top, None))
            } else {
                let disk = root::find_disk(&config.disk, disks).map_err(io::Error::other);
                disk.and_then(|disk| self.mount_disk(config, &disk, written))
            };
            sources.push(Source { config: config.clone(), top: top.map_err(at(&config.path))? });
        }
        Ok(sources)
    }

    fn mount_disk(
        &mut self,
        config: &MountConfig,
        disk: &str,
        written: &mut Vec<MountedDisk>,
    ) -> io::Result<Arc<File>> {
        if !config.read_only {
            let top = self.mount(disk, "ext4", MsFlags::empty(), root::options_for(disk.as_ref()))?;
            written.push(MountedDisk::new(top.try_clone()?, disk.as_ref()));
            return Ok(top);
        }
        // After an unclean end, the journal cannot be replayed on a disk that cannot be written.
        self.mount(disk, "ext4", MsFlags::MS_RDONLY, "").or_else(|_| {
            let top = self.mount(disk, "ext4", MsFlags::MS_RDONLY, "noload")?;
            let path = &config.path;
            console::line(&format!(
                "the volume at {path} was not unmounted cleanly: its newest changes may be missing"
            ));
            Ok(top)
        })
    }
}

/// Empties the journal of the volume with this top folder, because a read-only mount cannot replay it. After
/// `sync` alone, a block that the workload keeps changing is only in the journal.
pub fn empty_journal(top: &Path) {
    // If this fails, the changes are still in the journal, and the next writable mount applies them.
    let _older_kernel = File::open(top).and_then(|top| sys::checkpoint_ext4(top.as_fd()));
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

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
        let guest = tempfile::tempdir().unwrap();
        let image = guest.path().join("disk");
        File::create(&image).unwrap().set_len(64 << 20).unwrap();
        let made = Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image).status();
        let disk = (alone.is_ok() && made.is_ok_and(|made| made.success())).then(|| attach(&image, &[]));
        let Some(disk) = disk.flatten() else {
            blixard_needs::missing("root, mkfs.ext4 and loop devices");
            return;
        };
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        let path = guest.path().join("0").into_os_string().into_string().unwrap();
        let mount_one = |disk: &Path, read_only| {
            let config = MountConfig { disk: String::new(), path: "/data".into(), read_only, shared: false };
            let mut written = vec![];
            Hidden::open(guest.path())
                .unwrap()
                .mount_disk(&config, disk.to_str().unwrap(), &mut written)
                .unwrap();
            written.pop()
        };
        let volume = mount_one(&disk, false).unwrap();
        let file = Path::new(&path).join("file");
        std::fs::write(&file, "guest").unwrap();
        nix::unistd::syncfs(File::open(&path).unwrap()).unwrap();
        // `fsync` puts the name of a new file only into the journal.
        let newest = file.with_file_name("newest");
        File::create(&newest).unwrap().sync_all().unwrap();
        empty_journal(&volume.path());
        // The disk as after a power failure.
        let crashed = guest.path().join("crashed");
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
        let mounted = mount_one(&disk, true);
        assert!(mounted.is_none() && std::fs::write(&file, "").is_err());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "guest");
        assert!(newest.exists());
        unmount(&path);
        let _detached = Command::new("losetup").arg("-d").arg(&disk).status();
    }
}
