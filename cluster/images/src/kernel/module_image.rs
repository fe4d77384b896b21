//! All modules of a kernel as a file system, which guests mount at `/lib/modules/RELEASE`.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::FILES_MAX;
use super::bundle::{BundleError, KernelLimits, uncompressed_name};
use crate::config::ImageConfig;
use crate::decompress::Decoder;
use crate::import::{ImportError, ImportedImage, write_image};
use crate::limits::Limits;
use crate::spool::{Region, Spool, SpoolError};
use crate::tar::Meta;
use crate::tree::{Kind, Tree};

/// The modules of a bundle with their index.
#[derive(Debug)]
pub struct ModuleImage {
    tree: Tree,
    spool: Spool,
    directory: PathBuf,
    limits: Limits,
}

impl ModuleImage {
    /// Expands compressed modules, because not every kernel reads them. Their names stay, since the index has
    /// them. Programs recognise compression by the contents.
    pub(super) fn new(
        files: Vec<(String, Region)>,
        mut spool: Spool,
        directory: &Path,
        limits: &KernelLimits,
    ) -> Result<Self, BundleError> {
        let KernelLimits { bytes, free_bytes, .. } = *limits;
        let limits = Limits { entries: FILES_MAX, image_bytes: bytes, free_bytes, ..Limits::default() };
        let mut tree = Tree::new(&limits);
        for (path, mut contents) in files {
            if uncompressed_name(&path).ends_with(".ko") && uncompressed_name(&path) != path {
                let decoder = Decoder::new(spool.reader(contents)?);
                let expanded = decoder.map_err(SpoolError::Source).and_then(|mut all| spool.take(&mut all));
                contents = expanded.map_err(|error| match error {
                    SpoolError::Source(source) => BundleError::Decompress { name: path.clone(), source },
                    other => other.into(),
                })?;
            }
            tree.put(path.as_bytes(), Meta { mode: 0o644, ..Meta::default() }, Kind::File(contents))?;
        }
        Ok(Self { tree, spool, directory: directory.into(), limits })
    }

    /// Writes the file system as EROFS to `out`, an empty file on the file system of the spool directory.
    ///
    /// # Errors
    /// See [`ImportError`]. `out` may then contain a part of it.
    pub fn write(&self, out: &mut File) -> Result<ImportedImage, ImportError> {
        write_image(&self.tree, &self.spool, &self.directory, ImageConfig::default(), &self.limits, out)
    }
}
