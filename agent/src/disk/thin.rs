//! Disks in a thin pool that has a drive to itself. A new disk, a fork's disk and the copy for a
//! snapshot take no time and no space at first, whatever their size: they share blocks of 64 KiB until one of
//! them is written.
//!
//! ```text
//! drive ── linear ──► PREFIX-metadata ─┐
//!       └─ linear ──► PREFIX-data ─────┴─ thin-pool ──► PREFIX-pool ── thin ──► PREFIX-N, the disk of a VM
//! ```
//!
//! The [`Index`] at the beginning of the drive says what device N is. The devices outlive the agent, but not
//! a reboot of the host. The agent sets up the pool when it starts, and a disk when its VM starts. VMs whose
//! disk was a file before there was a pool keep that file.
//!
//! Failures:
//! * An agent dies in the middle of a change: the next one removes what is incomplete, and resumes disks
//!   that were being copied.
//! * The pool becomes full, because disks promise more space than there is: no new ones are created when
//!   little is left (`pool_status.rs`). When no data or metadata is left, writes that need some fail at
//!   once, and the VMM pauses its VM and repeats them. Without metadata the kernel removes nothing either, so
//!   each removal gives the pool some metadata that was held in reserve.
//! * The drive grows: metadata and data of the pool grow when the agent starts (`layout.rs`).

mod driver;

use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use nix::errno::Errno;
use nix::sys::stat::{major, minor};

use super::DiskError;
use super::device_mapper::{Device, DeviceMapper, SECTOR, Target};
use super::file::{FileDisks, TEMPLATES_MAX, failed, make_file_system};
use super::index::{self, Entry, Index, IndexError, Use};
use super::layout::{self, BLOCK_BYTES, Layout, Piece};
use super::pool_status::Filled;

/// The driver.
#[derive(Debug)]
pub struct ThinDisks {
    files: FileDisks,
    mapper: DeviceMapper,
    drive: PathBuf,
    /// The beginning of the names of all devices.
    prefix: String,
    /// Major and minor number of the pool's device.
    pool: (u64, u64),
    /// Major and minor number of the drive.
    drive_number: (u64, u64),
    /// Where metadata and data are on the drive.
    layout: Layout,
    /// Length of the metadata that the pool has, in bytes. Changed only while the index is locked.
    metadata_bytes: AtomicU64,
    /// Locked during each change of the index or of a disk's device. So no number is used twice, and no
    /// disk is resumed while it is being copied.
    index: Mutex<Index>,
}

impl ThinDisks {
    /// Sets up the pool on `drive`, a new one if the drive is empty. Disks that are files are in `state`.
    /// `random` becomes the number of a new pool.
    ///
    /// # Errors
    /// See [`DiskError`]. A drive that is not empty or is in use is not changed. On a host without device
    /// mapper or without its thin pools no drive is changed.
    pub fn open(state: &Path, drive: &Path, random: u64) -> Result<Self, DiskError> {
        let wrong = |operation| move |source| DiskError::Pool { operation, drive: drive.into(), source };
        // These checks come first, because opening the drive may write to it.
        let mapper = DeviceMapper::open().map_err(wrong("open device mapper"))?;
        if mapper.lacks_target("thin-pool") {
            return Err(DiskError::NoThinPools { drive: drive.into() });
        }
        let of_drive = |source| DiskError::Drive { drive: drive.into(), source };
        let (mut index, size, drive_number) = open_drive(drive, random).map_err(of_drive)?;
        let (layout, metadata_bytes) = grown(drive, &mut index, size).map_err(of_drive)?;
        let prefix = format!("blixard-{:016x}", index.pool);
        let device =
            |what: &str, targets: &[Target<'_>]| ready(&mapper, &format!("{prefix}-{what}"), targets);
        let metadata = device("metadata", &pieces(drive_number, &layout.metadata_up_to(metadata_bytes)));
        let metadata = metadata.map_err(wrong("create the device for metadata"))?.number;
        let data = pieces(drive_number, &layout.data());
        let sectors = data.iter().map(|piece| piece.sectors).sum();
        let data = device("data", &data).map_err(wrong("create the device for data"))?.number;
        let block = BLOCK_BYTES / SECTOR;
        // By default the kernel queues writes to a full pool. A process that waits for them cannot be killed.
        let parameters =
            format!("{}:{} {}:{} {block} 0 1 error_if_no_space", metadata.0, metadata.1, data.0, data.1);
        let pool = device("pool", &[Target { kind: "thin-pool", sectors, parameters }])
            .map_err(wrong("create the pool"))?
            .number;
        let files = FileDisks::open(state)?;
        let disks = Self {
            files,
            mapper,
            drive: drive.into(),
            prefix,
            pool,
            drive_number,
            layout,
            metadata_bytes: metadata_bytes.into(),
            index: Mutex::new(index),
        };
        disks.repair();
        Ok(disks)
    }

    /// Removes devices that are incomplete, and resumes disks that a dead process was copying.
    fn repair(&self) {
        let mut index = self.index();
        let entries: Vec<(u32, Entry)> = index.entries().collect();
        for (number, entry) in entries {
            let name = self.name(number);
            let repaired = if entry.whole {
                let suspended = self.mapper.device(&name).map(|device| device.is_some_and(|d| d.suspended));
                let resumed =
                    suspended.and_then(|is| if is { self.mapper.resume(&name).map(drop) } else { Ok(()) });
                resumed.map_err(self.wrong("resume a volume"))
            } else {
                self.discard(&mut index, number)
            };
            if let Err(error) = repaired {
                tracing::warn!(error = crate::error::sentence(&error), name, "cannot repair a volume");
            }
        }
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        ignore_poison(self.index.lock())
    }

    fn name(&self, number: u32) -> String {
        format!("{}-{number}", self.prefix)
    }

    fn wrong(&self, operation: &'static str) -> impl Fn(io::Error) -> DiskError + '_ {
        move |source| DiskError::Pool { operation, drive: self.drive.clone(), source }
    }

    fn of_drive(&self, source: IndexError) -> DiskError {
        DiskError::Drive { drive: self.drive.clone(), source }
    }

    fn send_message(&self, message: &str) -> io::Result<()> {
        self.mapper.send_message(&format!("{}-pool", self.prefix), message)
    }

    fn filled(&self) -> Option<Filled> {
        Filled::parse(&self.mapper.status(&format!("{}-pool", self.prefix)).ok()?)
    }

    /// Removes a thin device, complete or not.
    fn discard(&self, index: &mut Index, number: u32) -> Result<(), DiskError> {
        self.mapper.remove(&self.name(number)).map_err(self.wrong("remove the device of a volume"))?;
        index.set_whole(number, false).map_err(|e| self.of_drive(e))?;
        self.delete(number).map_err(self.wrong("delete a volume"))?;
        index.free(number).map_err(|e| self.of_drive(e))
    }

    /// Deletes a thin device. The kernel refuses that when no metadata is left.
    fn delete(&self, number: u32) -> io::Result<()> {
        let delete = || match self.send_message(&format!("delete {number}")) {
            // It was never created.
            Err(error) if error.raw_os_error() == Some(Errno::ENODATA as i32) => Ok(()),
            deleted => deleted,
        };
        let Err(refused) = delete() else { return Ok(()) };
        let full = [Errno::EOPNOTSUPP, Errno::ENOSPC].map(|errno| Some(errno as i32));
        // Before a check the kernel does not accept more metadata.
        let helps = full.contains(&refused.raw_os_error()) && self.filled().is_some_and(|f| !f.needs_check);
        if helps && self.release_metadata()? { delete() } else { Err(refused) }
    }

    /// Gives the pool a piece of the metadata that is held in reserve. Returns false if nothing is left.
    fn release_metadata(&self) -> io::Result<bool> {
        let has = self.metadata_bytes.load(Ordering::Relaxed);
        let Some(bytes) = self.layout.more_metadata_bytes(has) else { return Ok(false) };
        let drive = self.drive.display();
        tracing::warn!(disk = %drive, bytes, "the thin pool is out of metadata and gets some that was held in reserve");
        let metadata = pieces(self.drive_number, &self.layout.metadata_up_to(bytes));
        self.mapper.make(&format!("{}-metadata", self.prefix), &metadata)?;
        // The kernel looks for more metadata when the pool is resumed.
        let pool = format!("{}-pool", self.prefix);
        let suspended = self.mapper.suspend(&pool);
        self.mapper.resume(&pool).and(suspended)?;
        self.metadata_bytes.store(bytes, Ordering::Relaxed);
        Ok(true)
    }

    /// Creates a thin device for this use and replaces the existing one, if any. `make` gets the number and
    /// creates the device.
    fn add(
        &self,
        index: &mut Index,
        of: Use,
        size_bytes: u64,
        make: impl FnOnce(u32) -> Result<(), DiskError>,
    ) -> Result<u32, DiskError> {
        let number = self.begin(index, of, size_bytes, make)?;
        self.finish(index, number, Ok(())).map(|()| number)
    }

    /// Records that a thin device is complete, or removes it if filling it failed.
    fn finish(&self, index: &mut Index, number: u32, filled: Result<(), DiskError>) -> Result<(), DiskError> {
        let done = filled.and_then(|()| index.set_whole(number, true).map_err(|e| self.of_drive(e)));
        if done.is_err() {
            // If this fails, the next start of the agent removes what is left.
            let _ = self.discard(index, number);
        }
        done
    }

    /// Like [`Self::add`], but the device does not count as complete yet.
    fn begin(
        &self,
        index: &mut Index,
        of: Use,
        size_bytes: u64,
        make: impl FnOnce(u32) -> Result<(), DiskError>,
    ) -> Result<u32, DiskError> {
        if self.filled().is_some_and(Filled::is_full) {
            let place = format!("the thin pool on {}", self.drive.display());
            return Err(DiskError::NoSpace { size_bytes, place });
        }
        if let Some((old, _)) = index.find(of).filter(|_| of != Use::Template) {
            self.discard(index, old)?;
        }
        let number = index.begin(of, size_bytes).map_err(|e| self.of_drive(e))?;
        make(number).map(|()| number).inspect_err(|_| {
            // If this fails, the next start of the agent removes what is left.
            let _ = self.discard(index, number);
        })
    }

    /// Creates a thin device that begins as a copy of another one.
    fn snap(&self, index: &mut Index, from: u32, of: Use, size_bytes: u64) -> Result<(), DiskError> {
        let make = |number| {
            self.send_message(&format!("create_snap {number} {from}")).map_err(self.wrong("copy a volume"))
        };
        self.add(index, of, size_bytes, make).map(drop)
    }

    /// The number of an empty file system of this size, which is created if there is none.
    fn template(&self, index: &mut Index, size_bytes: u64) -> Result<u32, DiskError> {
        let templates: Vec<(u32, Entry)> =
            index.entries().filter(|(_, entry)| entry.of == Use::Template && entry.whole).collect();
        if let Some((number, _)) = templates.iter().find(|(_, entry)| entry.size_bytes == size_bytes) {
            return Ok(*number);
        }
        if templates.len() >= TEMPLATES_MAX {
            templates.iter().try_for_each(|(number, _)| self.discard(index, *number))?;
        }
        self.add(index, Use::Template, size_bytes, |number| {
            self.send_message(&format!("create_thin {number}")).map_err(self.wrong("create a volume"))?;
            let path = self.device(number, size_bytes)?.path();
            make_file_system(&path, size_bytes)?;
            File::open(&path).and_then(|file| file.sync_all()).map_err(failed("flush the template of"))?;
            self.mapper.remove(&self.name(number)).map_err(self.wrong("remove the device of a volume"))
        })
    }

    /// Sets up a thin device, so that it can be opened.
    fn device(&self, number: u32, size_bytes: u64) -> Result<Device, DiskError> {
        let parameters = format!("{}:{} {number}", self.pool.0, self.pool.1);
        let target = Target { kind: "thin", sectors: size_bytes / SECTOR, parameters };
        ready(&self.mapper, &self.name(number), &[target]).map_err(self.wrong("set up a volume"))
    }

    /// Sets up the disk of a VM in the pool. Returns its number, entry and path. The lock keeps this from
    /// resuming a disk that is being copied.
    fn disk(&self, vm: VmId) -> Result<(u32, Entry, PathBuf), DiskError> {
        let index = self.index();
        let (number, entry) =
            whole(&index, vm).ok_or_else(|| failed("find")(io::ErrorKind::NotFound.into()))?;
        Ok((number, entry, self.device(number, entry.size_bytes)?.path()))
    }

    /// Flushes the page cache of a disk to the pool, because a copy would lack what is only there.
    fn flush(&self, vm: VmId) -> Result<(u32, Entry), DiskError> {
        let (number, entry, path) = self.disk(vm)?;
        File::open(path).and_then(|file| file.sync_all()).map_err(failed("flush"))?;
        Ok((number, entry))
    }
}

/// The number and entry of a VM's complete disk.
fn whole(index: &Index, vm: VmId) -> Option<(u32, Entry)> {
    index.find(Use::Disk(vm)).filter(|(_, entry)| entry.whole)
}

/// Reads the index on `drive`, or writes a new one. Returns it, and the drive's size in bytes and device
/// number.
fn open_drive(drive: &Path, random: u64) -> Result<(Index, u64, (u64, u64)), IndexError> {
    let wrong = |operation| move |source| IndexError::Io { operation, source };
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    let mut file = options.open(drive).map_err(wrong("open"))?;
    let metadata = file.metadata().map_err(wrong("get the type of"))?;
    if !metadata.file_type().is_block_device() {
        return Err(IndexError::NoDrive);
    }
    let size = file.seek(SeekFrom::End(0)).map_err(wrong("get the size of"))?;
    let number = (major(metadata.rdev()), minor(metadata.rdev()));
    if let Some(index) = Index::read(file.try_clone().map_err(wrong("open"))?, size)? {
        return Ok((index, size, number));
    }
    // This fails for a drive that is mounted or part of something else.
    let alone =
        options.custom_flags(nix::libc::O_EXCL).open(drive).map_err(wrong("get exclusive access to"))?;
    let index = Index::write(file, size, random)?;
    drop(alone);
    Ok((index, size, number))
}

/// Where metadata and data are on a drive of this size, and the length of the metadata that the pool gets. If
/// the drive has grown since the pool was created, both get more space.
fn grown(drive: &Path, index: &mut Index, size: u64) -> Result<(Layout, u64), IndexError> {
    let layout = index.layout(size)?;
    let wrong = |source| IndexError::Io { operation: "read the metadata on", source };
    let superblock = read_superblock(drive).map_err(wrong)?;
    let has = layout::metadata_bytes(&superblock).unwrap_or(0);
    let part = layout::data_bytes(&superblock).and_then(|bytes| layout.next_part(bytes));
    let Some(part) = part else { return Ok((layout.clone(), layout.first_metadata_bytes(has))) };
    tracing::info!(disk = %drive.display(), bytes = part.metadata_bytes, "the thin pool gets more metadata");
    index.add_part(part)?;
    let layout = index.layout(size)?;
    let metadata_bytes = layout.first_metadata_bytes(has);
    Ok((layout, metadata_bytes))
}

/// The first block of the pool's metadata. This bypasses the page cache, as the kernel does when it writes
/// the block.
fn read_superblock(drive: &Path) -> io::Result<Vec<u8>> {
    const LENGTH: usize = 4096;
    let file = OpenOptions::new().read(true).custom_flags(nix::libc::O_DIRECT).open(drive)?;
    // Such a read needs an aligned buffer.
    let mut room = vec![0; 2 * LENGTH];
    let begin = room.as_ptr().align_offset(LENGTH);
    let block = room.get_mut(begin..).and_then(|rest| rest.get_mut(..LENGTH));
    let block = block.ok_or(io::ErrorKind::InvalidInput)?;
    file.read_exact_at(block, index::METADATA)?;
    Ok(block.to_vec())
}

/// Maps these pieces of the drive with this number to one device.
fn pieces((major, minor): (u64, u64), pieces: &[Piece]) -> Vec<Target<'static>> {
    let target = |piece: &Piece| Target {
        kind: "linear",
        sectors: piece.length / SECTOR,
        parameters: format!("{major}:{minor} {}", piece.begin / SECTOR),
    };
    pieces.iter().map(target).collect()
}

/// Returns the device of this name with these targets. An existing device is left alone, unless it has
/// another size or no target, or is suspended.
fn ready(mapper: &DeviceMapper, name: &str, targets: &[Target<'_>]) -> io::Result<Device> {
    if let Some(device) = mapper.device(name)?.filter(|device| device.ready && !device.suspended) {
        let size = File::open(device.path())?.seek(SeekFrom::End(0))?;
        if size == targets.iter().map(|target| target.sectors * SECTOR).sum::<u64>() {
            return Ok(device);
        }
    }
    mapper.make(name, targets)
}
