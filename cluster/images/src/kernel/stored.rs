//! Collects a kernel in an image with its modules. An image that was made of a disk has one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use super::FILES_MAX;
use super::bundle::{BundleFile, Contents, KernelLimits, path_in_all_modules};
use super::collect::{CollectError, DEPTH_MAX, Kernel, MODULE_MAX, choose, module_name};
use super::folder::is_for_guests;
use super::image::{HEAD, KernelImage, is_release};
use super::newest::newest;
use crate::erofs::encode::{BLOCK, DIRECTORY, FILE};
use crate::erofs::image::{ImageError, ImageFile, Inode};
use crate::limits::Budget;

/// Folders with the modules of kernels. Links are not followed, and the second is often one to the first.
const MODULES: [&str; 2] = ["usr/lib/modules", "lib/modules"];
/// Depmod writes this file. The folder of a removed kernel does not have it.
const INDEX: &str = "modules.dep";
/// Most kernels in `/boot`.
const KERNELS_MAX: u64 = 1000;
/// Files are copied in pieces of this size.
const PIECE: usize = 256 << 10;

/// A file in an image.
#[derive(Debug, Clone)]
pub struct StoredFile {
    image: Arc<ImageFile>,
    inode: Arc<Inode>,
    /// Its path in the image.
    pub(super) path: PathBuf,
}

impl StoredFile {
    pub(super) fn length(&self) -> u64 {
        self.inode.size
    }

    /// Returns all bytes of a file that is not too large for that.
    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        Budget::new("bytes in the file", MODULE_MAX).take(self.length()).map_err(io::Error::other)?;
        let mut bytes = vec![0; usize::try_from(self.length()).map_err(io::Error::other)?];
        self.image.read(&self.inode, 0, &mut bytes).map_err(io::Error::other)?;
        Ok(bytes)
    }

    pub(super) fn copy(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut buffer = vec![0; usize::try_from(self.length()).unwrap_or(PIECE).min(PIECE)];
        let mut at = 0;
        while at < self.length() {
            let count = usize::try_from(self.length() - at).unwrap_or(PIECE).min(PIECE);
            let piece = buffer.get_mut(..count).unwrap_or_default();
            self.image.read(&self.inode, at, piece).map_err(io::Error::other)?;
            out.write_all(piece)?;
            at += count as u64;
        }
        Ok(())
    }
}

/// Finds a kernel in an image, and chooses its modules as [`collect_kernel`](super::collect_kernel) and
/// [`collect_modules`](super::collect_modules) do. `image` is an EROFS file that this crate has written. The
/// kernel is the `preferred` one (see [`KERNEL_LABEL`](super::KERNEL_LABEL)) if it is there with its modules,
/// else the newest.
///
/// # Errors
/// See [`CollectError`].
pub fn collect_stored_kernel(image: File, preferred: Option<&str>) -> Result<Vec<BundleFile>, CollectError> {
    let mut files = Files { image: ImageFile::open(image)?, entries: Budget::new("files", FILES_MAX) };
    let mut folders = files.module_folders()?;
    let kernels = files.kernels(&folders)?;
    let releases: Vec<String> = kernels.iter().map(|kernel| kernel.release.clone()).collect();
    let preferred = preferred.and_then(|version| {
        kernels.iter().position(|kernel| {
            let is_named = kernel.release == version || kernel.path.ends_with(format!("vmlinuz-{version}"));
            is_named && folders.contains_key(&kernel.release)
        })
    });
    let chosen = preferred.or_else(|| newest(&releases, &folders.keys().cloned().collect()));
    let chosen = chosen.and_then(|index| kernels.into_iter().nth(index));
    let chosen = chosen.and_then(|kernel| Some((folders.remove(&kernel.release)?, kernel)));
    let (folder, kernel) = chosen.ok_or(CollectError::NoKernel)?;

    let modules = files.below(folder.inode)?;
    let image = Arc::new(files.image);
    let stored = |path, inode| StoredFile { image: Arc::clone(&image), inode: Arc::new(inode), path };
    let kernel = stored(kernel.path, kernel.inode);
    let kernel = Kernel::read(&Contents::Stored(kernel), &folder.path)?;
    let modules: Vec<(String, Contents)> = modules
        .into_iter()
        .map(|(path, inode)| {
            let file = stored(folder.path.join(&path), inode);
            (path, Contents::Stored(file))
        })
        .collect();
    let by_name = modules.iter().filter_map(|(path, file)| Some((module_name(path)?, file.clone())));
    let built_in = modules.iter().find(|(path, _)| path == "modules.builtin").map(|(_, file)| file);
    let mut found = choose(kernel, &folder.path, by_name.collect(), built_in)?;
    found.extend(
        modules.into_iter().map(|(path, contents)| BundleFile { path: path_in_all_modules(&path), contents }),
    );
    Ok(found)
}

/// A file or folder of a kernel.
struct Found {
    release: String,
    path: PathBuf,
    inode: Inode,
}

/// The files of an image. Their number is limited, because users make images.
struct Files {
    image: ImageFile,
    entries: Budget,
}

impl Files {
    /// Returns the entries of a directory whose names are `wanted`.
    fn list(
        &mut self,
        directory: &Inode,
        wanted: impl Fn(&str) -> bool,
    ) -> Result<Vec<(String, Inode)>, CollectError> {
        let mut found = vec![];
        for block in 0..directory.size.div_ceil(BLOCK as u64) {
            for (name, nid) in self.image.names(directory, block)? {
                if let Some(name) = String::from_utf8(name).ok().filter(|name| wanted(name)) {
                    self.entries.take(1)?;
                    found.push((name, self.image.inode(nid)?));
                }
            }
        }
        Ok(found)
    }

    fn directory(&mut self, path: &str) -> Result<Option<Inode>, CollectError> {
        let mut at = self.image.inode(self.image.root)?;
        for part in path.split('/') {
            match self.list(&at, |name| name == part)?.pop() {
                Some((_, inode)) if inode.kind == DIRECTORY.0 => at = inode,
                _ => return Ok(None),
            }
        }
        Ok(Some(at))
    }

    /// Returns the folders with the modules of a kernel, by its release.
    fn module_folders(&mut self) -> Result<BTreeMap<String, Found>, CollectError> {
        let mut found = BTreeMap::new();
        for parent in MODULES {
            let Some(directory) = self.directory(parent)? else { continue };
            for (release, inode) in self.list(&directory, is_release)? {
                if inode.kind == DIRECTORY.0 && !self.list(&inode, |name| name == INDEX)?.is_empty() {
                    let path = PathBuf::from(format!("/{parent}/{release}"));
                    found.insert(release.clone(), Found { release, path, inode });
                }
            }
        }
        Ok(found)
    }

    /// Returns the kernels beside their modules and, after them, those in `/boot`.
    fn kernels(&mut self, folders: &BTreeMap<String, Found>) -> Result<Vec<Found>, CollectError> {
        let mut kernels = vec![];
        for Found { release, path, inode } in folders.values() {
            let beside = self.list(inode, |name| name == "vmlinuz")?;
            kernels.extend(beside.into_iter().map(|(name, inode)| Found {
                release: release.clone(),
                path: path.join(name),
                inode,
            }));
        }
        if let Some(boot) = self.directory("boot")? {
            let files = self.list(&boot, |name| name.starts_with("vmlinuz"))?;
            Budget::new("kernels in /boot", KERNELS_MAX).take(files.len() as u64)?;
            for (name, inode) in files {
                // Alpine's file is named after the flavour of the kernel, not after its release.
                let named = || name.strip_prefix("vmlinuz-").map(str::to_owned);
                let Some(release) = self.release(&inode)?.or_else(named) else { continue };
                kernels.push(Found { release, path: PathBuf::from("/boot").join(&name), inode });
            }
        }
        kernels.retain(|kernel| kernel.inode.kind == FILE.0);
        Ok(kernels)
    }

    /// Returns the release that a kernel contains.
    fn release(&self, kernel: &Inode) -> Result<Option<String>, ImageError> {
        if kernel.kind != FILE.0 {
            return Ok(None);
        }
        let mut head = vec![0; usize::try_from(kernel.size).unwrap_or(HEAD).min(HEAD)];
        self.image.read(kernel, 0, &mut head)?;
        Ok(KernelImage::check(&head, kernel.size).ok().and_then(|kernel| kernel.release))
    }

    /// Returns the files below the folder of modules that guests need, with their paths in it.
    fn below(&mut self, folder: Inode) -> Result<Vec<(String, Inode)>, CollectError> {
        let mut bytes = Budget::new("bytes of modules", KernelLimits::default().bytes);
        let mut files = vec![];
        let mut folders = vec![(String::new(), folder, 0)];
        while let Some((prefix, folder, depth)) = folders.pop() {
            // In some systems these are no links but the headers of the kernel.
            let is_source = |name: &str| depth == 0 && matches!(name, "build" | "source");
            for (name, inode) in self.list(&folder, |name| !is_source(name))? {
                let path = format!("{prefix}{name}");
                if inode.kind == DIRECTORY.0 && depth < DEPTH_MAX {
                    folders.push((format!("{path}/"), inode, depth + 1));
                } else if inode.kind == FILE.0 && is_for_guests(&path) {
                    bytes.take(inode.size)?;
                    files.push((path, inode));
                }
            }
        }
        Ok(files)
    }
}
