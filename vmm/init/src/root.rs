//! Mounts the kernel's file systems and the root from image and volume, and switches to that root.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_vmm_api::guest::RootConfig;
use blixard_vmm_api::guest::stack::Stack;
use nix::mount::{MsFlags, mount};

use crate::devices::{self, Disks};
use crate::grow::Growing;
use crate::open_folder::path_of;
use crate::{console, modprobe, volumes};

/// The folder of the initramfs with all mounts that the workload does not see.
pub const HIDDEN: &str = "/mnt";
const IMAGE: &str = "/mnt/image";
const VOLUME: &str = "/mnt/volume";
const ROOT: &str = "/mnt/root";
const WHOLE_PROC: &str = "/mnt/proc";
/// The outermost mounts of [`mount_kernel`].
const KERNEL_MOUNTS: [&str; 3] = ["/dev", "/proc", "/sys"];
/// How long a disk may take to appear. Usually it is there when its module has been loaded. The limit is for
/// slow hosts.
pub const DISK_LIMIT: Duration = Duration::from_secs(30);

/// Why the root cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum RootError {
    /// No disk with this serial number has appeared.
    #[error("no disk has the serial number {serial:?} (there are: {})", .found.join(", "))]
    NoDisk {
        /// The wanted serial number.
        serial: String,
        /// The serial numbers of the disks that exist.
        found: Vec<String>,
    },
    /// A directory cannot be created or opened.
    #[error("cannot create or open the directory {path}")]
    Directory {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A mount is refused.
    #[error("cannot mount {what} as {kind} on {target}")]
    Mount {
        /// Device or name.
        what: String,
        /// File system.
        kind: String,
        /// Where.
        target: PathBuf,
        /// The kernel's error; the kernel log has the details.
        source: nix::Error,
    },
    /// A folder with data of the workload cannot be mounted.
    #[error(transparent)]
    Volume(#[from] volumes::VolumeError),
    /// Programs cannot load further modules.
    #[error("cannot offer the kernel's modules to programs")]
    Modules(#[source] io::Error),
    /// The kernel refuses to switch to the new root.
    #[error("cannot switch to the new root")]
    Switch(#[source] nix::Error),
    /// The kernel refuses to move one of its file systems.
    #[error("cannot move {0} into the new root")]
    Move(&'static str, #[source] nix::Error),
}

/// A disk that the guest writes to, mounted. It is made read-only again before power-off.
#[derive(Debug)]
pub struct MountedDisk {
    top: File,
    disk: PathBuf,
    /// Size of the disk when it was mounted; 0 if the file system could not be made to fill it.
    checked_bytes: u64,
}

impl MountedDisk {
    /// The file system with this top folder on this disk. It grows to the size of the disk.
    pub fn new(top: File, disk: &Path) -> Self {
        let mut volume = Self { top, disk: disk.into(), checked_bytes: 0 };
        volume.checked_bytes = volume.growing().ok().and_then(|growing| growing.grow()).unwrap_or(0);
        let serial = devices::serial(Path::new("/sys"), disk).unwrap_or_default();
        crate::shortage::watch(&serial, &volume.top, volume.growing().ok());
        volume
    }

    /// The file system, to enlarge it later.
    ///
    /// # Errors
    /// There are too many open files.
    pub fn growing(&self) -> io::Result<Growing> {
        Ok(Growing::new(self.top.try_clone()?, self.disk.clone(), self.checked_bytes))
    }

    /// Its top folder.
    pub fn path(&self) -> PathBuf {
        path_of(&self.top)
    }

    /// Writes everything out and makes the file system read-only.
    ///
    /// # Errors
    /// The file system is still in use for writing.
    pub fn close(&self) -> nix::Result<()> {
        mount(
            None::<&str>,
            &self.path(),
            None::<&str>,
            MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY,
            None::<&str>,
        )
    }
}

/// Mount options for a disk to which the guest writes. With discard, deleted files make room for other VMs on
/// the host's disk.
pub fn options_for(disk: &Path) -> &'static str {
    if devices::supports_discard(Path::new("/sys"), disk) { "discard" } else { "" }
}

fn directory(path: &Path, mode: u32) -> Result<(), RootError> {
    let made = DirBuilder::new().recursive(true).mode(mode).create(path);
    made.map_err(|source| RootError::Directory { path: path.into(), source })
}

fn open_folder(path: &str) -> Result<File, RootError> {
    let opened = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path);
    opened.map_err(|source| RootError::Directory { path: path.into(), source })
}

fn mount_on(what: &str, kind: &str, target: &str, flags: MsFlags, options: &str) -> Result<(), RootError> {
    directory(Path::new(target), 0o755)?;
    mount(Some(what), target, Some(kind), flags, Some(options)).map_err(|source| RootError::Mount {
        what: what.into(),
        kind: kind.into(),
        target: target.into(),
        source,
    })
}

/// Mounts the kernel's file systems: `/dev`, `/proc`, `/sys`, and those below them that programs expect.
///
/// # Errors
/// The kernel lacks one of them. A kernel without control groups is only reported through `minor`.
pub fn mount_kernel(minor: impl Fn(&RootError)) -> Result<(), RootError> {
    let safe = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount_on("dev", "devtmpfs", "/dev", MsFlags::MS_NOSUID, "mode=0755")?;
    mount_on("proc", "proc", "/proc", safe | MsFlags::MS_NODEV, "")?;
    // The kernel lets a user namespace mount its own `/proc` only if one has nothing mounted below it.
    mount_on("proc", "proc", WHOLE_PROC, safe | MsFlags::MS_NODEV, "")?;
    mount_on("sysfs", "sysfs", "/sys", safe | MsFlags::MS_NODEV, "")?;
    mount_on("devpts", "devpts", "/dev/pts", safe, "mode=0620,gid=5,ptmxmode=0666")?;
    mount_on("shm", "tmpfs", "/dev/shm", MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=1777")?;
    let groups = mount_on("cgroup2", "cgroup2", "/sys/fs/cgroup", safe | MsFlags::MS_NODEV, "nsdelegate");
    if let Err(error) = groups {
        minor(&error);
    }
    // Small kernels have no message queues.
    let _unsupported = mount_on("mqueue", "mqueue", "/dev/mqueue", safe | MsFlags::MS_NODEV, "");
    for (name, target) in [
        ("core", "/proc/kcore"),
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
    ] {
        // The kernel may have created these links already, with the same targets.
        let _exists = symlink(target, Path::new("/dev").join(name));
    }
    Ok(())
}

/// Creates `/run` and `/tmp` if the root lacks them. Nothing is mounted there: images keep files in them that
/// their programs need.
///
/// # Errors
/// A directory cannot be created.
pub fn make_folders() -> Result<(), RootError> {
    directory(Path::new("/run"), 0o755)?;
    if !Path::new("/tmp").exists() {
        directory(Path::new("/tmp"), 0o777)?;
        let path = PathBuf::from("/tmp");
        std::fs::set_permissions(&path, Permissions::from_mode(0o1777))
            .map_err(|source| RootError::Directory { path, source })?;
    }
    Ok(())
}

/// Mounts image and volume as an overlay, switches to it and frees the initramfs. `folders` lie on the volume
/// itself.
///
/// # Errors
/// A disk is missing or does not contain the expected file system.
pub fn enter(
    config: &RootConfig,
    folders: &[String],
    stack: &Stack,
    disks: &mut Disks,
) -> Result<Option<MountedDisk>, RootError> {
    let mut find = |serial: &str| find_disk(serial, disks);
    mount_image(&find(&config.image_disk)?, &config.image_fs, IMAGE)?;
    let disk = config.volume_disk.as_deref().map(find).transpose()?;
    match &disk {
        Some(disk) => mount_on(disk, "ext4", VOLUME, MsFlags::empty(), options_for(Path::new(disk)))?,
        None => mount_on("volume", "tmpfs", VOLUME, MsFlags::empty(), "mode=0755")?,
    }
    let volume = open_folder(VOLUME)?;
    let (upper, work) = (format!("{VOLUME}/upper"), format!("{VOLUME}/work"));
    directory(Path::new(&upper), 0o755)?;
    directory(Path::new(&work), 0o755)?;
    let layers = format!("lowerdir={IMAGE},upperdir={upper},workdir={work}");
    mount_on("root", "overlay", ROOT, MsFlags::empty(), &layers)?;
    let [dev, proc, sys] = KERNEL_MOUNTS.map(open_folder);
    let kernel_mounts = [dev?, proc?, sys?];
    switch().map_err(RootError::Switch)?;
    // Move them after the switch, so that a link in the image (`/dev -> elsewhere`) resolves inside it.
    for (top, target) in kernel_mounts.iter().zip(KERNEL_MOUNTS) {
        directory(Path::new(target), 0o755)?;
        move_mount(top, target).map_err(|errno| RootError::Move(target, errno))?;
    }
    for failed in volumes::mount_all(&volume, folders, stack)? {
        console::line(&failed);
    }
    if let Some(serial) = &config.modules_disk
        && let Err(error) = add_modules(serial, disks)
    {
        console::line(&console::chain(&error));
    }
    Ok(disk.map(|disk| MountedDisk::new(volume, Path::new(&disk))))
}

/// Mounts a disk with an image that has this kind of file system.
///
/// # Errors
/// It has another one.
pub fn mount_image(disk: &str, kind: &str, target: &str) -> Result<(), RootError> {
    // A journal cannot be replayed on a shared read-only disk.
    mount_on(disk, kind, target, MsFlags::MS_RDONLY, if kind == "ext4" { "noload" } else { "" })
}

/// Mounts the disk with the kernel's modules.
///
/// # Errors
/// It has no known file system.
pub fn mount_modules(disk: &str, target: &str) -> Result<(), RootError> {
    let safe = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    // The node has made it as ext4 for a kernel without EROFS.
    mount_on(disk, "erofs", target, safe, "").or_else(|_| mount_on(disk, "ext4", target, safe, "noload"))
}

/// The device node of the disk with this serial number. Waits for the kernel to find it.
///
/// # Errors
/// There is none.
pub fn find_disk(serial: &str, disks: &mut Disks) -> Result<String, RootError> {
    let found = disks.find(serial, DISK_LIMIT);
    found.ok_or_else(|| RootError::NoDisk { serial: serial.into(), found: disks.serials() })
}

/// Mounts all modules of the kernel where programs expect them, unless the image has them there, and lets
/// the kernel ask for them.
fn add_modules(serial: &str, disks: &mut Disks) -> Result<(), RootError> {
    let folder = modprobe::folder().map_err(RootError::Modules)?;
    if !std::fs::read_dir(&folder).is_ok_and(|mut files| files.next().is_some()) {
        mount_modules(&find_disk(serial, disks)?, &folder.to_string_lossy())?;
    }
    modprobe::answer_kernel().map_err(RootError::Modules)?;
    modprobe::make_nodes(&folder, Path::new("/dev"))
        .and_then(|()| modprobe::hide_nodes(&folder))
        .map_err(RootError::Modules)
}

fn switch() -> nix::Result<()> {
    nix::unistd::chdir(ROOT)?;
    if let Ok(root) = std::fs::symlink_metadata("/") {
        free(Path::new("/"), root.dev());
    }
    mount(Some("."), "/", None::<&str>, MsFlags::MS_MOVE, None::<&str>)?;
    nix::unistd::chroot(".")?;
    nix::unistd::chdir("/")
}

/// Moves the mount with this top folder, and all mounts below it. The folder may lie outside of the root.
fn move_mount(top: &File, target: &str) -> nix::Result<()> {
    nix::unistd::fchdir(top)?;
    let moved = mount(Some("."), target, None::<&str>, MsFlags::MS_MOVE, None::<&str>);
    nix::unistd::chdir("/").and(moved)
}

/// Deletes all files of the file system `device` below `path`, because the initramfs uses memory. Leaves
/// other mounts alone. A file that cannot be deleted only costs a little memory.
fn free(path: &Path, device: u64) {
    let Ok(entries) = std::fs::read_dir(path) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        match std::fs::symlink_metadata(&path) {
            Ok(found) if found.dev() != device => {}
            Ok(found) if found.is_dir() => {
                free(&path, device);
                let _mount_point = std::fs::remove_dir(&path);
            }
            _ => {
                let _kept = std::fs::remove_file(&path);
            }
        }
    }
}
