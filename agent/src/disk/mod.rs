//! Disks: what VMs write to, be it a VM's own or that of a volume. They outlive the starts of their VM.
//!
//! * [`mod@file`]: disks as sparse files; [`file_copy`]: copies one in steps
//! * [`thin`]: disks in a thin pool on a drive of its own, through `device_mapper`; [`index`] lists what
//!   is in the pool, `layout` where it is on the drive, `pool_status` how full it is
//! * [`stored`]: disks on Ceph, beside either of these

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use blixard_vmm_api::VmId;

use crate::config::Config;
use crate::error::sentence;
use crate::system;

mod device_mapper;
pub mod file;
pub mod file_copy;
pub(crate) mod geometry;
pub mod handover;
pub mod index;
mod layout;
mod pool_status;
mod spares;
pub mod stored;
pub mod thin;

use file::FileDisks;
use file_copy::FileCopy;
use index::IndexError;
pub use spares::SpareDisk;
use thin::ThinDisks;

/// Why an operation on a disk failed.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// There is no space for the disk.
    #[error("no space left for a volume of {size_bytes} bytes in {place}")]
    NoSpace {
        /// Size of the disk in bytes.
        size_bytes: u64,
        /// The file system or pool without space.
        place: String,
    },
    /// `mkfs.ext4` is not there.
    #[error("mkfs.ext4 was not found; install the package e2fsprogs")]
    NoMkfs,
    /// `mkfs.ext4` failed.
    #[error("mkfs.ext4 failed: {output_text}")]
    Mkfs {
        /// The first 300 characters of its error output.
        output_text: String,
    },
    /// The drive cannot be used for a thin pool.
    #[error("cannot keep volumes on {drive}", drive = drive.display())]
    Drive {
        /// The drive.
        drive: PathBuf,
        /// Why.
        #[source]
        source: IndexError,
    },
    /// The kernel has device mapper, but no thin pools.
    #[error(
        "cannot keep volumes on {drive}: the kernel cannot load the module dm_thin_pool; install it",
        drive = drive.display()
    )]
    NoThinPools {
        /// The drive for the pool.
        drive: PathBuf,
    },
    /// An operation on the thin pool failed.
    #[error("cannot {operation} in the thin pool on {drive}", drive = drive.display())]
    Pool {
        /// The operation that failed.
        operation: &'static str,
        /// The drive of the pool.
        drive: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// An operation on a storage failed.
    #[error(transparent)]
    Stored(blixard_rbd_api::Problem),
    /// The operation is not possible on a storage.
    #[error("a volume on a storage cannot be part of a snapshot with memory")]
    OnlyLocal,
    /// An I/O operation failed.
    #[error("cannot {operation} a volume")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

impl DiskError {
    /// The error for a disk of this size in the folder `place`, if this one says that there is no room.
    fn or_no_space(self, size_bytes: u64, place: &Path) -> Self {
        match self {
            Self::Io { source, .. } if blixard_agent_api::reserve::is_no_room(&source) => {
                Self::NoSpace { size_bytes, place: place.display().to_string() }
            }
            other => other,
        }
    }
}

/// The copy of a disk that belongs to a snapshot of its VM.
#[derive(Debug, Clone)]
pub struct Saved {
    /// The snapshot.
    pub snapshot: VmId,
    /// Its folder.
    pub folder: PathBuf,
}

/// Space for disks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// Total size in bytes.
    pub bytes: u64,
    /// Free space in bytes.
    pub free_bytes: u64,
}

impl Space {
    /// When less than this many bytes of a file system are free, or less than a tenth of a smaller one,
    /// templates must make room.
    const RESERVE: u64 = 5 << 30;

    /// The space of the file system with this folder; none if it is unknown.
    pub fn of(folder: &Path) -> Self {
        let Ok(drive) = nix::sys::statvfs::statvfs(folder) else { return Self::default() };
        let bytes = |blocks: u64| blocks.saturating_mul(drive.fragment_size());
        Self { bytes: bytes(drive.blocks()), free_bytes: bytes(drive.blocks_available()) }
    }

    /// The space after this many more bytes are used.
    #[must_use]
    pub fn less(self, bytes: u64) -> Self {
        Self { free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }

    /// How many bytes of a file system with this space should stay free.
    pub fn reserve_bytes(self) -> u64 {
        Self::RESERVE.min(self.bytes / 10)
    }

    /// Whether a file system with this space is short of it.
    pub fn is_crowded(self) -> bool {
        self.free_bytes < self.reserve_bytes()
    }
}

/// A kind of storage for disks. Each operation can be repeated, and is durable when it returns.
pub trait DiskDriver: Send + Sync + std::fmt::Debug {
    /// Creates a disk with an empty ext4 file system, unless the VM has a disk. `list` never returns
    /// unfinished ones.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn create(&self, vm: VmId, size_bytes: u64) -> Result<(), DiskError>;

    /// Gives a VM without a disk an empty one that was made ahead, if there is one. This is durable once the
    /// ledger has the result.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn take_spare(&self, _vm: VmId, _size_bytes: u64) -> Result<Option<SpareDisk>, DiskError> {
        Ok(None)
    }

    /// Makes some spare disks, or removes all if space is short. Returns whether more are wanted.
    fn prepare(&self) -> bool {
        false
    }

    /// Begins a copy that the caller fills in steps while the VM runs. Returns `None` if that is not needed,
    /// because [`Self::save`] takes no time, whatever the disk holds.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn save_ahead(&self, vm: VmId, to: &Saved) -> Result<Option<FileCopy>, DiskError>;

    /// Copies a disk to which nothing writes meanwhile. The copy need not be durable.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn save(&self, vm: VmId, to: &Saved) -> Result<(), DiskError>;

    /// Creates a copy that reads as zeros, to be filled with the copy from another host.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn create_saved(&self, saved: &Saved, size_bytes: u64) -> Result<(), DiskError>;

    /// Makes a copy durable.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn keep_saved(&self, saved: &Saved) -> Result<(), DiskError>;

    /// Removes copies that no longer belong to a snapshot. A copy in the folder of a snapshot is removed with
    /// that.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn drop_saved(&self, is_needed: &dyn Fn(VmId) -> bool) -> Result<(), DiskError>;

    /// Replaces the VM's disk with the saved copy. Returns its size in bytes.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn create_from(&self, vm: VmId, from: &Saved) -> Result<u64, DiskError>;

    /// Turns a saved copy into a new disk, without copying it again. Returns its size in bytes.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn adopt(&self, saved: &Saved, disk: VmId) -> Result<u64, DiskError>;

    /// Opens a saved copy for reading. It can be removed while it is open.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn open_saved(&self, saved: &Saved) -> Result<OwnedFd, DiskError>;

    /// Creates a disk that begins with the content of a file, which is not longer, and is zero behind it.
    /// Replaces the existing disk, if any.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn import(&self, disk: VmId, size_bytes: u64, from: &File) -> Result<(), DiskError>;

    /// Makes a disk larger, also while it is in use. Does nothing if it is as large already.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn grow(&self, disk: VmId, size_bytes: u64) -> Result<(), DiskError>;

    /// Opens a disk for a VMM to read and write. A write for which there is no room fails at once, and can
    /// be repeated. The descriptor may have `O_DIRECT`.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn open(&self, vm: VmId) -> Result<OwnedFd, DiskError>;

    /// Opens a disk for reading only.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn open_to_read(&self, disk: VmId) -> Result<OwnedFd, DiskError>;

    /// Removes what interrupted agents have left of disks that were never complete. Called before any other
    /// change.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn drop_unfinished(&self) -> Result<(), DiskError>;

    /// Removes a disk and everything that was created for it. A missing disk is not an error.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn remove(&self, vm: VmId) -> Result<(), DiskError>;

    /// Gives a disk another identity, which no other disk has. Returns its size in bytes, or `None` if
    /// there is no disk with either identity. An unfinished disk with the old identity is removed.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn rename(&self, from: VmId, to: VmId) -> Result<Option<u64>, DiskError>;

    /// All disks with their sizes in bytes.
    ///
    /// # Errors
    /// See [`DiskError`].
    fn list(&self) -> Result<BTreeMap<VmId, u64>, DiskError>;

    /// Space that a disk or a copy in a thin pool takes in bytes, if that is known. Returns at once.
    fn used_bytes(&self, vm: VmId) -> Option<u64>;

    /// Whether the copy of a new disk takes neither time nor space. Returns at once.
    fn has_free_copies(&self) -> bool;

    /// The total and the free space; zero if unknown. Returns at once.
    fn space(&self) -> Space;

    /// A problem that the operator must fix, as one sentence.
    fn problem(&self) -> Option<String>;
}

/// Opens the storage for disks that the configuration names.
///
/// # Errors
/// Why it cannot be opened, as one sentence.
pub fn open(config: &Config) -> Result<Box<dyn DiskDriver>, String> {
    Ok(match &config.pool {
        Some(drive) => {
            Box::new(ThinDisks::open(&config.state, drive, system::random()?).map_err(|e| sentence(&e))?)
        }
        None => Box::new(FileDisks::open(&config.state).map_err(|e| sentence(&e))?),
    })
}

/// Creates an empty file for root only, or empties the one that is there.
pub(crate) fn new_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)
}
