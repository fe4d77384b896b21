//! Collects a kernel, and the modules that a guest needs, from the files of a host.
//!
//! The dependencies of a module are read from the module itself, not from `modules.dep`. Depmod creates that
//! file on the host, so it is missing where a kernel package was only unpacked.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use super::bundle::{
    BundleFile, Contents, KernelLimits, kernel_files, path_of_module, uncompressed_name, unpack,
};
use super::elf::{self, ModuleError};
use super::image::{KernelImage, NotAKernel, is_release};
use super::installed::look;
use crate::erofs::image::ImageError;
use crate::initramfs::MODULES_MAX;
use crate::limits::{Budget, LimitReached};

/// Most bytes of one module after decompression, and of a kernel in an image.
pub(super) const MODULE_MAX: u64 = 128 << 20;
/// Most levels of directories below the modules directory.
pub(super) const DEPTH_MAX: usize = 32;

const EROFS: &str = "erofs";
/// The first release that can read every image.
const EROFS_WITH_HOLES: &str = "5.15";

/// The modules that a guest needs, in load order. Those for the connection to the host come first, so that
/// init can report early, then those for the root file system.
const WANTED: [(&str, Need); 15] = [
    ("virtio_pci", Need::For("all devices")),
    ("vmw_vsock_virtio_transport", Need::For("exec and status")),
    ("virtio_blk", Need::For("disks")),
    // ext4 and others request these algorithms by name, so no module lists them as a dependency.
    ("crc32c_generic", Need::IfThere),
    ("crc32c_intel", Need::IfThere),
    (EROFS, Need::For("images")),
    ("overlay", Need::For("the root file system")),
    ("ext4", Need::For("volumes")),
    ("virtio_net", Need::For("networks")),
    ("af_packet", Need::IfThere),
    ("ipv6", Need::IfThere),
    ("virtio_rng", Need::IfThere),
    // Makes the kernel reseed its random numbers at once in a fork. Ubuntu builds it as a module.
    ("vmgenid", Need::IfThere),
    ("virtio_balloon", Need::IfThere),
    ("squashfs", Need::IfThere),
];

#[derive(Clone, Copy)]
enum Need {
    For(&'static str),
    IfThere,
}

/// Why a kernel cannot be collected.
#[derive(Debug, thiserror::Error)]
pub enum CollectError {
    /// A file cannot be read.
    #[error("cannot read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The kernel cannot be started as a guest.
    #[error("cannot use the kernel {path}")]
    Kernel {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: NotAKernel,
    },
    /// Neither the kernel nor the name of the modules directory contains a version.
    #[error("{0} is not named after a kernel version")]
    NoRelease(PathBuf),
    /// A module that guests cannot do without is neither there nor built in.
    #[error(
        "module {name}, which guests need for {purpose}, is neither in {directory} nor built into the kernel"
    )]
    Missing {
        /// Name of the module.
        name: &'static str,
        /// What guests need it for.
        purpose: &'static str,
        /// The modules directory.
        directory: PathBuf,
        /// The version of the kernel.
        release: String,
    },
    /// A module needs another one that is neither there nor built in.
    #[error("module {by} needs {name}, which is neither in {directory} nor built into the kernel")]
    Needed {
        /// The missing module.
        name: String,
        /// The module that needs it.
        by: String,
        /// The modules directory.
        directory: PathBuf,
    },
    /// A file is not a module, or is one for another kernel.
    #[error("cannot use the module {path}")]
    Module {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: ModuleError,
    },
    /// An image has no kernel, or not its modules.
    #[error(
        "there is no kernel with its modules: /lib/modules/VERSION with modules.dep is needed, and the kernel \
         as /boot/vmlinuz-VERSION or as vmlinuz in that folder"
    )]
    NoKernel,
    /// An image cannot be read.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The modules exceed a limit.
    #[error(transparent)]
    Limit(#[from] LimitReached),
}

impl CollectError {
    /// What the user can do, if a part of the kernel may not be installed.
    pub fn suggestion(&self) -> Option<String> {
        match self {
            Self::Missing { release, .. } => Some(format!(
                "on Ubuntu: sudo apt install linux-modules-extra-{release}. On Fedora: sudo dnf install kernel-modules-core-{release}. Elsewhere use another kernel: blixard kernel import --kernel FILE --modules DIR"
            )),
            _ => None,
        }
    }
}

/// Reads the kernel and chooses the modules from `modules` (such as `/lib/modules/6.1.0-9-amd64`). A kernel
/// without EROFS is marked, so that the cluster converts images for it.
///
/// # Errors
/// See [`CollectError`].
pub fn collect_kernel(vmlinuz: &Path, modules: &Path) -> Result<Vec<BundleFile>, CollectError> {
    let kernel = Kernel::read(&Contents::File(vmlinuz.into(), 0), modules)?;
    let mut files = BTreeMap::new();
    find_modules(modules, 0, false, &mut files)?;
    let built_in = Contents::File(modules.join("modules.builtin"), 0);
    choose(kernel, modules, files, Some(&built_in))
}

/// A kernel that can be started.
pub(super) struct Kernel {
    bytes: Vec<u8>,
    release: String,
}

impl Kernel {
    /// Reads a kernel and checks it. Without a version of its own it has the one that its folder with
    /// `modules` is named after.
    pub(super) fn read(file: &Contents, modules: &Path) -> Result<Self, CollectError> {
        let bytes = read(file)?;
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        let image = KernelImage::check(&bytes, length)
            .map_err(|source| CollectError::Kernel { path: path(file), source })?;
        let named = modules.file_name().and_then(|name| name.to_str()).filter(|name| is_release(name));
        let release = image.release.or_else(|| named.map(str::to_owned));
        let release = release.ok_or_else(|| CollectError::NoRelease(modules.into()))?;
        Ok(Self { bytes, release })
    }
}

/// Chooses the modules that a guest needs to start from `files`, which have canonical names. `directory` is
/// where they are, and `built_in` lists those that are in the kernel.
pub(super) fn choose(
    kernel: Kernel,
    directory: &Path,
    files: BTreeMap<String, Contents>,
    built_in: Option<&Contents>,
) -> Result<Vec<BundleFile>, CollectError> {
    let Kernel { bytes, release } = kernel;
    let built_in = built_in.map(read).transpose()?.unwrap_or_default();
    let built_in = String::from_utf8_lossy(&built_in);
    let mut choice = Choice {
        directory,
        release: &release,
        files,
        built_in: built_in.lines().filter_map(module_name).collect(),
        taken: BTreeSet::new(),
        room: Budget::new("bytes of modules", KernelLimits::default().module_bytes),
        chosen: vec![],
    };
    let mut lacks_erofs = super::newest::is_older(&release, EROFS_WITH_HOLES);
    for (name, need) in WANTED {
        match (choice.take(name)?, need) {
            (true, _) | (false, Need::IfThere) => {}
            (false, _) if name == EROFS => lacks_erofs = true,
            (false, Need::For(purpose)) => {
                return Err(CollectError::Missing { name, purpose, directory: directory.into(), release });
            }
        }
    }
    let chosen = choice.chosen;
    let mut files = kernel_files(bytes, &release, lacks_erofs);
    files.extend(chosen.into_iter().enumerate().map(|(number, (name, module))| BundleFile {
        path: path_of_module(number, &name),
        contents: module.into(),
    }));
    Ok(files)
}

/// Where a file is, for messages.
fn path(file: &Contents) -> PathBuf {
    match file {
        Contents::Bytes(_) => PathBuf::new(),
        Contents::File(path, _) => path.clone(),
        Contents::Stored(file) => file.path.clone(),
    }
}

/// Reads a whole file, whatever length a file of this host is said to have.
fn read(file: &Contents) -> Result<Vec<u8>, CollectError> {
    let bytes = match file {
        Contents::Bytes(bytes) => Ok(bytes.clone()),
        Contents::File(path, _) => std::fs::read(path),
        Contents::Stored(file) => file.read(),
    };
    bytes.map_err(|source| CollectError::Read { path: path(file), source })
}

/// Returns a module's name in the kernel's form, in which `-` and `_` are the same.
pub(super) fn canonical(name: &str) -> String {
    name.replace('-', "_")
}

/// Returns the name of the module at this path in the kernel's form, or `None` for other files.
pub(super) fn module_name(path: &str) -> Option<String> {
    let name = path.rsplit('/').next().unwrap_or(path);
    uncompressed_name(name).strip_suffix(".ko").map(canonical)
}

/// Finds all modules below `directory`, which a link led to if `is_linked`.
fn find_modules(
    directory: &Path,
    depth: usize,
    is_linked: bool,
    files: &mut BTreeMap<String, Contents>,
) -> Result<(), CollectError> {
    let failed = |source| CollectError::Read { path: directory.into(), source };
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let Some(data) = look(&entry, depth, is_linked).map_err(failed)? else { continue };
        if data.is_dir() && depth < DEPTH_MAX {
            let is_linked = is_linked || entry.path().is_symlink();
            find_modules(&entry.path(), depth + 1, is_linked, files)?;
        } else if data.is_file()
            && let Some(name) = entry.file_name().to_str().and_then(module_name)
        {
            files.insert(name, Contents::File(entry.path(), data.len()));
        }
    }
    Ok(())
}

struct Choice<'a> {
    directory: &'a Path,
    release: &'a str,
    /// Files by canonical name.
    files: BTreeMap<String, Contents>,
    built_in: BTreeSet<String>,
    taken: BTreeSet<String>,
    /// For the contents of the chosen modules.
    room: Budget,
    chosen: Vec<(String, Vec<u8>)>,
}

impl Choice<'_> {
    /// Chooses a module, and before it those that it needs. Returns false if the module is neither there
    /// nor built in.
    fn take(&mut self, name: &str) -> Result<bool, CollectError> {
        let name = canonical(name);
        if self.built_in.contains(&name) || self.taken.contains(&name) {
            return Ok(true);
        }
        let Some(file) = self.files.get(&name).cloned() else { return Ok(false) };
        self.taken.insert(name.clone());
        // Each module that another one needs is a further recursion.
        Budget::new("modules", MODULES_MAX as u64).take(self.taken.len() as u64)?;
        let module = unpack(&read(&file)?, MODULE_MAX)
            .map_err(|source| CollectError::Read { path: path(&file), source })?;
        self.room.take(module.len() as u64)?;
        let wrong = |source| CollectError::Module { path: path(&file), source };
        elf::check_module(&module, self.release).map_err(wrong)?;
        for needed in elf::needed(&module).map_err(wrong)? {
            if !self.take(needed)? {
                let (name, by) = (needed.to_owned(), name);
                return Err(CollectError::Needed { name, by, directory: self.directory.into() });
            }
        }
        self.chosen.push((format!("{name}.ko"), module));
        Ok(true)
    }
}
