//! Writes and reads kernel bundles.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::{Path, PathBuf};

use blixard_tar::write::file_head;

use super::elf::{self, ModuleError};
use super::image::{HEAD, KernelImage, NotAKernel, is_release};
use super::{FILES_MAX, ModuleImage, StoredFile, payload};
use crate::decompress::Decoder;
use crate::initramfs::{MODULES_MAX, is_module_name};
use crate::limits::{Budget, LimitReached};
use crate::spool::{Region, Spool, SpoolError};
use crate::tar::{Archive, EntryKind, TarError, shown};
use crate::tree::TreeError;

const KERNEL: &str = "kernel";
const RELEASE: &str = "release";
const MODULES: &str = "modules/";
const ALL_MODULES: &str = "all/";
/// An empty file that only kernels without EROFS have.
const LACKS_EROFS: &str = "lacks-erofs";
/// Most bytes of the file `release`.
const RELEASE_MAX: u64 = 256;

/// Limits of one bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KernelLimits {
    /// Most bytes of the bundle, before and after decompression.
    pub bytes: u64,
    /// Most bytes after decompression of the modules that a guest needs to start. They are kept in memory.
    pub module_bytes: u64,
    /// Bytes of the spool directory's file system that stay free.
    pub free_bytes: u64,
}

impl Default for KernelLimits {
    /// Room for a distribution's kernel with debug symbols and all its modules, compressed and expanded.
    fn default() -> Self {
        Self { bytes: 2 << 30, module_bytes: 256 << 20, free_bytes: 0 }
    }
}

/// A file of a bundle.
#[derive(Debug, Clone)]
pub struct BundleFile {
    /// Its path in the bundle.
    pub path: String,
    /// Its contents.
    pub contents: Contents,
}

/// The contents of a file of a bundle.
#[derive(Debug, Clone)]
pub enum Contents {
    /// These bytes.
    Bytes(Vec<u8>),
    /// Those of this file, which has this length. It is read when the bundle is written.
    File(PathBuf, u64),
    /// Those of a file in an image. It is read when the bundle is written.
    Stored(StoredFile),
}

impl Contents {
    /// Their length in bytes.
    pub fn length(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => u64::try_from(bytes.len()).unwrap_or(u64::MAX),
            Self::File(_, length) => *length,
            Self::Stored(file) => file.length(),
        }
    }
}

impl From<Vec<u8>> for Contents {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes)
    }
}

/// A kernel with its modules, after all checks.
#[derive(Debug)]
pub struct KernelBundle {
    /// Its version, as `uname -r` will show it.
    pub release: String,
    /// The kernel in an unnamed file, positioned at its start.
    pub kernel: File,
    /// Length of the kernel in bytes.
    pub kernel_bytes: u64,
    /// File names and contents of the modules in load order, uncompressed: as `build_initramfs` takes them.
    pub modules: Vec<(String, Vec<u8>)>,
    /// All modules, if the bundle has them.
    pub module_image: Option<ModuleImage>,
    /// The kernel has no EROFS.
    pub lacks_erofs: bool,
}

/// Why a bundle is refused.
#[derive(Debug, thiserror::Error)]
pub enum BundleError {
    /// The stream is not an archive.
    #[error(transparent)]
    Tar(#[from] TarError),
    /// The bundle cannot be spooled or decompressed.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// The archive has a file that does not belong to a bundle.
    #[error("\"{0}\" does not belong to a kernel bundle")]
    Unknown(String),
    /// The archive lacks a part.
    #[error("the kernel bundle has no file \"{0}\"")]
    Missing(&'static str),
    /// The kernel cannot be started.
    #[error("cannot use the kernel of the bundle")]
    Kernel(#[from] NotAKernel),
    /// The release is not a version, or differs from the kernel's.
    #[error("the release {release:?} of the bundle is not that of its kernel ({kernel:?})")]
    Release {
        /// The text of the file `release`.
        release: String,
        /// The version in the kernel.
        kernel: String,
    },
    /// A module cannot be used.
    #[error("cannot use module {name}")]
    Module {
        /// Name of the module.
        name: String,
        /// The cause.
        source: ModuleError,
    },
    /// A module cannot be decompressed.
    #[error("cannot decompress module {name}")]
    Decompress {
        /// Name of the module.
        name: String,
        /// The cause.
        source: io::Error,
    },
    /// A path among all modules cannot be used.
    #[error(transparent)]
    Path(#[from] TreeError),
    /// A limit was exceeded.
    #[error(transparent)]
    Limit(#[from] LimitReached),
}

/// Writes a bundle.
///
/// # Errors
/// `out` cannot be written, or a file cannot be read.
pub fn write_kernel_bundle(files: &[BundleFile], out: &mut dyn Write) -> io::Result<()> {
    for file in files {
        let length = file.contents.length();
        out.write_all(&file_head(&file.path, length))?;
        match &file.contents {
            Contents::Bytes(bytes) => out.write_all(bytes)?,
            Contents::File(path, _) => copy(path, length, out)?,
            Contents::Stored(file) => file.copy(out)?,
        }
        let padding = length.next_multiple_of(512) - length;
        io::copy(&mut io::repeat(0).take(padding), out)?;
    }
    out.write_all(&[0; 1024])
}

fn copy(path: &Path, length: u64, out: &mut dyn Write) -> io::Result<()> {
    let failed =
        |why: &dyn std::fmt::Display| io::Error::other(format!("cannot read {}: {why}", path.display()));
    let file = File::open(path).map_err(|error| failed(&error))?;
    // Without this buffer, `io::copy` reads 8 KiB at a time.
    let copied = io::copy(&mut BufReader::with_capacity(64 << 10, file.take(length)), out)?;
    if copied == length { Ok(()) } else { Err(failed(&"it has become shorter")) }
}

/// Reads and checks a bundle. `spool` is a directory for unnamed temporary files.
///
/// # Errors
/// See [`BundleError`].
pub fn read_kernel_bundle(
    stream: &mut dyn Read,
    spool: &Path,
    limits: &KernelLimits,
) -> Result<KernelBundle, BundleError> {
    let directory = spool;
    let mut spool = Spool::new(directory, limits.bytes, limits.free_bytes);
    // One byte more than allowed is enough to detect a bundle that is too large.
    let mut decoder =
        Decoder::new(stream.take(limits.bytes.saturating_add(1))).map_err(SpoolError::Source)?;
    let archive = spool.take(&mut decoder)?;
    let parts = Parts::find(&spool, archive)?;

    let region = parts.kernel.ok_or(BundleError::Missing(KERNEL))?;
    let mut head = vec![0; usize::try_from(region.length).unwrap_or(usize::MAX).min(HEAD)];
    spool.read(region, 0, &mut head)?;
    let image = KernelImage::check(&head, region.length)?;
    let release = spool.bytes(
        parts.release.ok_or(BundleError::Missing(RELEASE))?,
        RELEASE_MAX,
        "bytes of a release",
    )?;
    let release = String::from_utf8_lossy(&release).trim_ascii().to_owned();
    if !is_release(&release) || image.release.as_ref().is_some_and(|own| *own != release) {
        let kernel = image.release.unwrap_or_default();
        return Err(BundleError::Release { release: shown(release.as_bytes()), kernel });
    }
    let modules = parts.load(&spool, &release, limits)?;
    let mut kernel = spool.copy(region)?;
    let unpacked = payload::unpack(&mut kernel, directory)
        .map_err(|source| SpoolError::Write { directory: directory.into(), source })?;
    let (mut kernel, kernel_bytes) = unpacked.unwrap_or((kernel, region.length));
    kernel.rewind().map_err(SpoolError::Read)?;
    let module_image = match parts.all_modules.is_empty() {
        true => None,
        false => Some(ModuleImage::new(parts.all_modules, spool, directory, limits)?),
    };
    Ok(KernelBundle { release, kernel, kernel_bytes, modules, module_image, lacks_erofs: parts.lacks_erofs })
}

/// Where the parts of a bundle are in the archive.
#[derive(Default)]
struct Parts {
    kernel: Option<Region>,
    release: Option<Region>,
    /// Number, file name and contents of each module.
    modules: Vec<(u32, String, Region)>,
    /// Path and contents of all modules and their index.
    all_modules: Vec<(String, Region)>,
    lacks_erofs: bool,
}

impl Parts {
    fn find(spool: &Spool, archive: Region) -> Result<Self, BundleError> {
        let mut parts = Self::default();
        let mut archive = Archive::new(archive);
        while let Some(entry) = archive.next(spool)? {
            let unknown = || BundleError::Unknown(shown(&entry.path));
            let path = std::str::from_utf8(&entry.path).map_err(|_| unknown())?;
            let path = path.trim_prefix("./");
            match entry.kind {
                EntryKind::Directory => {}
                EntryKind::File(region) if path == KERNEL => parts.kernel = Some(region),
                EntryKind::File(region) if path == RELEASE => parts.release = Some(region),
                EntryKind::File(_) if path == LACKS_EROFS => parts.lacks_erofs = true,
                EntryKind::File(region) if path.starts_with(ALL_MODULES) => {
                    let path = path.trim_prefix(ALL_MODULES);
                    Budget::new("files", FILES_MAX).take(parts.all_modules.len() as u64 + 1)?;
                    parts.all_modules.push((path.into(), region));
                }
                EntryKind::File(region) => {
                    let (number, name) = module_path(path).ok_or_else(unknown)?;
                    Budget::new("modules", MODULES_MAX as u64).take(parts.modules.len() as u64 + 1)?;
                    parts.modules.push((number, name.into(), region));
                }
                _ => return Err(unknown()),
            }
        }
        parts.modules.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
        Ok(parts)
    }

    fn load(
        &self,
        spool: &Spool,
        release: &str,
        limits: &KernelLimits,
    ) -> Result<Vec<(String, Vec<u8>)>, BundleError> {
        let mut budget = Budget::new("bytes of modules", limits.module_bytes);
        let mut modules = vec![];
        for (_, name, region) in &self.modules {
            let packed = spool.bytes(*region, limits.module_bytes, "bytes of modules")?;
            let module = unpack(&packed, limits.module_bytes)
                .map_err(|source| BundleError::Decompress { name: name.clone(), source })?;
            budget.take(module.len() as u64)?;
            elf::check_module(&module, release)
                .map_err(|source| BundleError::Module { name: name.clone(), source })?;
            modules.push((name.clone(), module));
        }
        Ok(modules)
    }
}

/// Decompresses a module, if it is compressed. Returns at most one byte more than `most`.
pub(super) fn unpack(packed: &[u8], most: u64) -> io::Result<Vec<u8>> {
    let mut module = vec![];
    Decoder::new(packed)?.take(most.saturating_add(1)).read_to_end(&mut module)?;
    Ok(module)
}

/// Returns the number and the file name in a path like `modules/NNN-name.ko.xz`.
fn module_path(path: &str) -> Option<(u32, &str)> {
    let (number, name) = path.strip_prefix(MODULES)?.split_once('-')?;
    let name = uncompressed_name(name);
    is_module_name(name).then_some((number.parse().ok()?, name))
}

/// Removes the extension of a compression format from a file name.
pub(super) fn uncompressed_name(name: &str) -> &str {
    [".gz", ".xz", ".zst"].iter().find_map(|ending| name.strip_suffix(ending)).unwrap_or(name)
}

/// Returns the path of a module in a bundle.
pub(super) fn path_of_module(number: usize, name: &str) -> String {
    format!("{MODULES}{number:03}-{name}")
}

/// Returns the path in a bundle of a file from the modules folder.
pub(super) fn path_in_all_modules(path: &str) -> String {
    format!("{ALL_MODULES}{path}")
}

/// Returns the files of a bundle that are not modules.
pub(super) fn kernel_files(kernel: Vec<u8>, release: &str, lacks_erofs: bool) -> Vec<BundleFile> {
    let file = |path: &str, contents: Vec<u8>| BundleFile { path: path.into(), contents: contents.into() };
    let mut files = vec![file(KERNEL, kernel), file(RELEASE, format!("{release}\n").into_bytes())];
    files.extend(lacks_erofs.then(|| file(LACKS_EROFS, vec![])));
    files
}
