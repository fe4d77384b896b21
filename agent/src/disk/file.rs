//! Disks as sparse files, for hosts without a thin pool.
//!
//! `volumes/VMID.img` is a copy of `templates/ext4-BYTES.img`, an empty file system that `mkfs.ext4` created
//! once for this size. The copy is instant if the file system can share extents. If not, only the few hundred
//! KiB of metadata are copied.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::file_copy::FileCopy;
use super::geometry::Geometry;
use super::spares::{self, SpareDisk, Spares};
use super::{DiskDriver, DiskError, Saved, Space, handover, new_file};
use crate::{copy, durable};

/// Possible paths of `mkfs.ext4`. The agent runs as root, so it uses no search path.
pub const MKFS: [&str; 4] =
    ["/usr/sbin/mkfs.ext4", "/sbin/mkfs.ext4", "/usr/bin/mkfs.ext4", "/run/current-system/sw/bin/mkfs.ext4"];
/// Name of a copy in the folder of its snapshot.
const SAVED: &str = "volume";
/// Name of an empty file among the disks. Agents that do not track changes take it for an unfinished
/// disk, and remove it when they start.
pub(crate) const WITNESS: &str = "tracking.new";
/// The folders of the disks and of the spares, in the state folder.
const FOLDERS: (&str, &str) = ("volumes", "spares");
/// Maximum number of templates. They are cheap to create again.
pub(super) const TEMPLATES_MAX: usize = 64;

/// The driver.
#[derive(Debug)]
pub struct FileDisks {
    disks: PathBuf,
    templates: PathBuf,
    /// Locked while templates are looked up, created or removed.
    making: Mutex<()>,
    spares: Spares,
    has_reflinks: bool,
}

pub(super) fn failed(operation: &'static str) -> impl Fn(io::Error) -> DiskError {
    move |source| DiskError::Io { operation, source }
}

fn path_in(disks: &Path, vm: VmId) -> PathBuf {
    disks.join(format!("{vm}.img"))
}

/// Gives VMs the spare disks that they had before a power failure. Call this before a driver is opened.
///
/// # Errors
/// See [`DiskError::Io`].
pub fn restore_spares(state: &Path, taken: impl Iterator<Item = (VmId, SpareDisk)>) -> Result<(), DiskError> {
    let disks = state.join(FOLDERS.0);
    let taken = taken.map(|(vm, spare)| (spare, path_in(&disks, vm)));
    spares::restore(&state.join(FOLDERS.1), taken).map_err(failed("rename"))
}

impl FileDisks {
    /// Opens the driver with its folders in `state`.
    ///
    /// # Errors
    /// The folders cannot be created.
    pub fn open(state: &Path) -> Result<Self, DiskError> {
        let (disks, templates) = (state.join(FOLDERS.0), state.join("templates"));
        durable::folder(&disks).map_err(failed("create the folder for"))?;
        durable::folder(&templates).map_err(failed("create the folder for"))?;
        let spares = Spares::open(state.join(FOLDERS.1)).map_err(failed("create the folder for"))?;
        let unnamed = |folder: &Path| {
            OpenOptions::new()
                .read(true)
                .write(true)
                .custom_flags(libc::O_TMPFILE)
                .mode(0o600)
                .open(folder)
                .ok()
        };
        let has_reflinks =
            unnamed(&disks).zip(unnamed(state)).is_some_and(|(from, to)| copy::reflink(&from, &to));
        Ok(Self { disks, templates, making: Mutex::new(()), spares, has_reflinks })
    }

    /// Whether a VM has a disk that is a file.
    pub(super) fn has(&self, vm: VmId) -> bool {
        self.path(vm).exists()
    }

    fn path(&self, vm: VmId) -> PathBuf {
        path_in(&self.disks, vm)
    }

    /// The path of a disk until it is complete.
    fn unfinished(&self, vm: VmId) -> PathBuf {
        self.disks.join(format!("{vm}.new"))
    }

    fn not_made(&self, vm: VmId, size_bytes: u64, error: DiskError) -> DiskError {
        // The unfinished file would take up the space that is missing.
        let _ = durable::remove_file(&self.unfinished(vm));
        self.no_space(size_bytes, error)
    }

    fn no_space(&self, size_bytes: u64, error: DiskError) -> DiskError {
        error.or_no_space(size_bytes, &self.disks)
    }

    fn template(&self, size_bytes: u64) -> Result<File, DiskError> {
        let _one_at_a_time = ignore_poison(self.making.lock());
        let path = self.templates.join(format!("ext4-{size_bytes}.img"));
        match File::open(&path) {
            Ok(file) => return Ok(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed("open the template of")(error)),
        }
        self.drop_templates();
        let unfinished = path.with_extension("new");
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&unfinished).map_err(failed("create the template of"))?;
        file.set_len(size_bytes).map_err(failed("create the template of"))?;
        make_file_system(&unfinished, size_bytes)?;
        file.sync_all().map_err(failed("flush the template of"))?;
        fs::rename(&unfinished, &path).map_err(failed("rename the template of"))?;
        durable::sync_folder_of(&path).map_err(failed("rename the template of"))?;
        File::open(&path).map_err(failed("open the template of"))
    }

    fn drop_templates(&self) {
        let Ok(entries) = fs::read_dir(&self.templates) else { return };
        let paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
        if paths.len() >= TEMPLATES_MAX {
            for path in paths {
                let _ = durable::remove_file(&path);
            }
        }
    }

    fn size(&self, vm: VmId) -> Result<Option<u64>, DiskError> {
        match fs::metadata(self.path(vm)) {
            Ok(data) => Ok(Some(data.len())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("get the size of")(error)),
        }
    }

    /// Opens a disk, and creates the file for its copy.
    fn with_copy(&self, vm: VmId, to: &Saved) -> Result<(File, File), DiskError> {
        let disk = File::open(self.path(vm)).map_err(failed("open"))?;
        let copy = new_file(&to.folder.join(SAVED)).map_err(failed("create the copy of"));
        Ok((disk, copy.map_err(|error| self.no_space(self.size(vm).ok().flatten().unwrap_or(0), error))?))
    }

    fn fill(&self, vm: VmId, from: &File, size_bytes: u64) -> Result<(), DiskError> {
        let file = self.copy_unfinished(vm, from, size_bytes)?;
        self.complete(vm, &file)
    }

    /// Creates a disk that begins with the content of a file.
    fn take_or_copy(&self, vm: VmId, from: &File, size_bytes: u64) -> Result<(), DiskError> {
        let length = copy::length(from).map_err(failed("get the size of"))?.min(size_bytes);
        let taken = handover::take(from, &self.unfinished(vm)).map_err(failed("fill"))?;
        let file = taken.map_or_else(|| self.copy_unfinished(vm, from, length), Ok)?;
        file.set_len(size_bytes).map_err(failed("fill"))?;
        self.complete(vm, &file)
    }

    fn copy_unfinished(&self, vm: VmId, from: &File, length: u64) -> Result<File, DiskError> {
        let file = new_file(&self.unfinished(vm)).map_err(failed("create"))?;
        copy::sparse(from, &file, length).map_err(failed("fill"))?;
        Ok(file)
    }

    fn complete(&self, vm: VmId, file: &File) -> Result<(), DiskError> {
        let unfinished = self.unfinished(vm);
        file.sync_all().map_err(failed("flush"))?;
        fs::rename(&unfinished, self.path(vm)).map_err(failed("rename"))?;
        durable::sync_folder_of(&unfinished).map_err(failed("rename"))
    }
}

/// Size of the journal in MiB: small disks keep their space for files, and large ones do not wait for a
/// full journal.
fn journal_mib(size_bytes: u64) -> u32 {
    match size_bytes >> 20 {
        0..1024 => 4,
        1024..16_384 => 16,
        _ => 64,
    }
}

/// Creates an empty ext4 file system in a file or device that reads as zeros.
pub(crate) fn make_file_system(path: &Path, size_bytes: u64) -> Result<(), DiskError> {
    run_mkfs(path, &[format!("-Jsize={}", journal_mib(size_bytes))], "")
}

/// Like [`make_file_system`], with the geometry of another disk.
pub(crate) fn make_file_system_like(
    path: &Path,
    size_bytes: u64,
    geometry: Geometry,
) -> Result<(), DiskError> {
    let (sizes, extended) = geometry.options(size_bytes);
    run_mkfs(path, &sizes, &extended)
}

fn run_mkfs(path: &Path, sizes: &[String], extended: &str) -> Result<(), DiskError> {
    let program = MKFS.iter().map(Path::new).find(|p| p.exists()).ok_or(DiskError::NoMkfs)?;
    let run = |options: &[&str]| {
        Command::new(program)
            .env_clear()
            .args(["-q", "-F", "-b", "4096", "-m", "0", "-L", "blixard"])
            .args(sizes)
            .args(options)
            .arg(path)
            .stdin(Stdio::null())
            .output()
            .map_err(failed("run mkfs.ext4 for"))
    };
    // Neither mkfs nor the guest has to write zeros. With an orphan file, guest kernels before 5.15 cannot
    // write to a disk that a newer one has not unmounted. Versions of mkfs before 1.47 know neither option.
    let mut output =
        run(&["-E", &format!("assume_storage_prezeroed=1,nodiscard{extended}"), "-O", "^orphan_file"])?;
    if !output.status.success() {
        output = run(&["-E", &format!("lazy_itable_init=1,lazy_journal_init=1,nodiscard{extended}")])?;
    }
    if output.status.success() {
        return Ok(());
    }
    if output.status.code().is_none() {
        return Err(failed("run mkfs.ext4 for")(io::Error::other(output.status.to_string())));
    }
    let output_text = String::from_utf8_lossy(&output.stderr).trim().chars().take(300).collect();
    Err(DiskError::Mkfs { output_text })
}

impl DiskDriver for FileDisks {
    fn create(&self, vm: VmId, size_bytes: u64) -> Result<(), DiskError> {
        if self.has(vm) {
            // An earlier attempt may have ended before its flush or its record.
            return durable::sync_folder_of(&self.path(vm)).map_err(failed("rename"));
        }
        let filled = self.template(size_bytes).and_then(|empty| self.fill(vm, &empty, size_bytes));
        filled.map_err(|error| self.not_made(vm, size_bytes, error))
    }

    fn take_spare(&self, vm: VmId, size_bytes: u64) -> Result<Option<SpareDisk>, DiskError> {
        Ok(if self.size(vm)?.is_some() { None } else { self.spares.take(size_bytes, &self.path(vm)) })
    }

    fn prepare(&self) -> bool {
        if self.space().is_crowded() {
            self.spares.clear();
            return false;
        }
        self.spares.refill(|size_bytes| self.template(size_bytes).ok())
    }

    fn save_ahead(&self, vm: VmId, to: &Saved) -> Result<Option<FileCopy>, DiskError> {
        let (disk, copy) = self.with_copy(vm, to)?;
        FileCopy::new(disk, copy, self.has_reflinks, self.disks.clone()).map(Some)
    }

    fn save(&self, vm: VmId, to: &Saved) -> Result<(), DiskError> {
        let (disk, copy) = self.with_copy(vm, to)?;
        let size_bytes = disk.metadata().map_err(failed("get the size of"))?.len();
        copy::sparse(&disk, &copy, size_bytes)
            .map_err(|error| self.no_space(size_bytes, failed("copy")(error)))
    }

    fn create_saved(&self, saved: &Saved, size_bytes: u64) -> Result<(), DiskError> {
        let created = new_file(&saved.folder.join(SAVED)).and_then(|file| file.set_len(size_bytes));
        created.map_err(|error| self.no_space(size_bytes, failed("create the copy of")(error)))
    }

    fn keep_saved(&self, saved: &Saved) -> Result<(), DiskError> {
        let flushed = File::open(saved.folder.join(SAVED)).and_then(|file| file.sync_all());
        flushed.map_err(failed("flush the copy of"))
    }

    fn drop_saved(&self, _is_needed: &dyn Fn(VmId) -> bool) -> Result<(), DiskError> {
        Ok(())
    }

    fn create_from(&self, vm: VmId, from: &Saved) -> Result<u64, DiskError> {
        let from = File::open(from.folder.join(SAVED)).map_err(failed("open the copy of"))?;
        let size_bytes = from.metadata().map_err(failed("get the size of the copy of"))?.len();
        self.fill(vm, &from, size_bytes).map_err(|error| self.not_made(vm, size_bytes, error))?;
        Ok(size_bytes)
    }

    fn adopt(&self, saved: &Saved, disk: VmId) -> Result<u64, DiskError> {
        let path = saved.folder.join(SAVED);
        let copy = File::open(&path).map_err(failed("open the copy of"))?;
        let size_bytes = copy.metadata().map_err(failed("get the size of the copy of"))?.len();
        copy.sync_all().map_err(failed("flush the copy of"))?;
        match fs::rename(&path, self.path(disk)) {
            // The folders may be on different file systems.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                self.create_from(disk, saved)?;
                durable::remove_file(&path).map_err(failed("remove the copy of"))?;
                Ok(size_bytes)
            }
            renamed => {
                renamed.map_err(failed("rename"))?;
                durable::sync_folder_of(&self.path(disk)).map_err(failed("rename"))?;
                Ok(size_bytes)
            }
        }
    }

    fn open_saved(&self, saved: &Saved) -> Result<OwnedFd, DiskError> {
        File::open(saved.folder.join(SAVED)).map(Into::into).map_err(failed("open the copy of"))
    }

    fn import(&self, disk: VmId, size_bytes: u64, from: &File) -> Result<(), DiskError> {
        self.take_or_copy(disk, from, size_bytes).map_err(|error| self.not_made(disk, size_bytes, error))
    }

    fn grow(&self, disk: VmId, size_bytes: u64) -> Result<(), DiskError> {
        let file = OpenOptions::new().write(true).open(self.path(disk)).map_err(failed("open"))?;
        if file.metadata().map_err(failed("get the size of"))?.len() < size_bytes {
            file.set_len(size_bytes).and_then(|()| file.sync_all()).map_err(failed("enlarge"))?;
        }
        Ok(())
    }

    fn open(&self, vm: VmId) -> Result<OwnedFd, DiskError> {
        let file = OpenOptions::new().read(true).write(true).open(self.path(vm)).map_err(failed("open"))?;
        Ok(file.into())
    }

    fn open_to_read(&self, disk: VmId) -> Result<OwnedFd, DiskError> {
        File::open(self.path(disk)).map(Into::into).map_err(failed("open"))
    }

    fn drop_unfinished(&self) -> Result<(), DiskError> {
        for entry in fs::read_dir(&self.disks).map_err(failed("list"))? {
            let path = entry.map_err(failed("list"))?.path();
            if path.extension().is_some_and(|extension| extension == "new") && !path.ends_with(WITNESS) {
                durable::remove_file(&path).map_err(failed("remove the unfinished file of"))?;
            }
        }
        Ok(())
    }

    fn remove(&self, vm: VmId) -> Result<(), DiskError> {
        durable::remove_file(&self.unfinished(vm)).map_err(failed("remove"))?;
        durable::remove_file(&self.path(vm)).map_err(failed("remove"))?;
        durable::sync_folder_of(&self.path(vm)).map_err(failed("remove"))
    }

    fn rename(&self, from: VmId, to: VmId) -> Result<Option<u64>, DiskError> {
        durable::remove_file(&self.unfinished(from)).map_err(failed("remove the unfinished file of"))?;
        let (old, new) = (self.size(from)?, self.size(to)?);
        if old.is_some() {
            if new.is_some() {
                return Err(failed("rename")(io::ErrorKind::AlreadyExists.into()));
            }
            fs::rename(self.path(from), self.path(to)).map_err(failed("rename"))?;
        }
        durable::sync_folder_of(&self.path(to)).map_err(failed("rename"))?;
        Ok(old.or(new))
    }

    fn list(&self) -> Result<BTreeMap<VmId, u64>, DiskError> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(&self.disks).map_err(failed("list"))? {
            let entry = entry.map_err(failed("list"))?;
            let name = entry.file_name();
            let vm = name.to_str().and_then(|n| n.strip_suffix(".img")).and_then(|n| n.parse().ok());
            if let (Some(vm), Ok(data)) = (vm, entry.metadata()) {
                found.insert(vm, data.len());
            }
        }
        Ok(found)
    }

    fn used_bytes(&self, vm: VmId) -> Option<u64> {
        // The kernel counts in units of 512 bytes, whatever the block size.
        fs::metadata(self.path(vm)).ok().map(|file| file.blocks().saturating_mul(512))
    }

    fn has_free_copies(&self) -> bool {
        self.has_reflinks
    }

    fn space(&self) -> Space {
        Space::of(&self.disks)
    }

    fn problem(&self) -> Option<String> {
        None
    }
}

#[cfg(test)]
#[path = "file_test.rs"]
mod tests;
