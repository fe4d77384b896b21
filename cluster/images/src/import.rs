//! Imports an image from a stream of bytes.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use crate::config::ImageConfig;
use crate::decompress::Decoder;
use crate::disk::{self, DiskError};
use crate::erofs::{self, ErofsError};
use crate::flush::Flusher;
use crate::layer::{LayerError, apply_archive};
use crate::limits::{Budget, Limits, Reserve};
use crate::oci::{self, OciError};
use crate::spool::{Region, Spool, SpoolError};
use crate::tree::Tree;

/// The source of an image. The format of the stream is detected: a tar of a plain root file system, a tar of
/// an OCI layout, the output of `docker save` and of tools that write the same form, or a raw or qcow2 disk
/// with a Linux system, each uncompressed or compressed with gzip, zstd or xz.
pub struct ImageSource<'a> {
    /// The bytes.
    pub stream: &'a mut dyn Read,
    /// A directory for unnamed temporary files, which need as much space as the expanded archive.
    pub spool: &'a Path,
}

/// A finished image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedImage {
    /// SHA-256 of the image file.
    pub sha256: [u8; 32],
    /// Its length in bytes, a multiple of 4096.
    pub bytes: u64,
    /// How to run the image.
    pub config: ImageConfig,
    /// Number of inodes in it: files, directories and so on.
    pub files: u64,
}

/// Why an import failed. The messages name the entry or the file that is at fault.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The source cannot be read, is too large, or cannot be spooled.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// The archive is refused.
    #[error(transparent)]
    Archive(#[from] LayerError),
    /// The image in the archive is refused.
    #[error(transparent)]
    Image(#[from] OciError),
    /// The disk is refused.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The image cannot be written.
    #[error(transparent)]
    Write(#[from] ErofsError),
}

/// Reads an image from `source` and writes it as EROFS to `out`, from the present position on. `out` must be
/// an empty file on the file system of the spool directory. Calls `progress` with the number of source bytes
/// read so far.
///
/// # Errors
/// See [`ImportError`]. `out` may then contain a part of an image.
pub fn import_rootfs(
    source: ImageSource<'_>,
    limits: &Limits,
    out: &mut File,
    progress: &mut dyn FnMut(u64),
) -> Result<ImportedImage, ImportError> {
    let mut spool = new_spool(source.spool, limits);
    let mut metered = Metered {
        stream: source.stream,
        budget: Budget::new("bytes in the source", limits.source_bytes),
        read: 0,
        progress,
    };
    let mut decoder = Decoder::new(&mut metered).map_err(SpoolError::Source)?;
    let archive = spool.take(&mut decoder)?;
    drop(decoder);

    let (tree, config) = match disk::read(archive, &mut spool, limits)? {
        Some(system) => system,
        None => read_archive(archive, &mut spool, limits)?,
    };
    let image = write_image(&tree, &spool, source.spool, config, limits, out)?;
    spool.close_later();
    Ok(image)
}

fn new_spool(directory: &Path, limits: &Limits) -> Spool {
    Spool::new(directory, limits.expanded_bytes, limits.free_bytes)
        .allowing_holes(limits.hole_bytes, crate::tar::bytes_to_come)
}

fn read_archive(
    archive: Region,
    spool: &mut Spool,
    limits: &Limits,
) -> Result<(Tree, ImageConfig), ImportError> {
    let mut tree = Tree::new(limits);
    if let Some(config) = crate::described::read(&mut tree, spool, archive)? {
        return Ok((tree, config));
    }
    apply_archive(&mut tree, spool, archive)?;
    // Debian and Google Cloud pack a disk as the only file of an archive.
    if let Some(file) = tree.only_file()
        && let Some(system) = disk::read(file, spool, limits)?
    {
        return Ok(system);
    }
    if let Some(image) = oci::read_archive(&mut tree, spool, limits)? {
        return Ok(image);
    }
    let config = disk::adapt_archive(&mut tree, spool)?;
    Ok((tree, config))
}

/// Reads the image of an OCI layout in the folder `layout`, and writes it as EROFS to `out`, like
/// [`import_rootfs`]. The caller has checked the blobs against their digests. Layers are read where they are;
/// the `spool` directory needs as much space as the expanded layers. Calls `progress` with the number of
/// bytes of compressed layers read so far.
///
/// # Errors
/// See [`ImportError`]. `out` may then contain a part of an image.
pub fn import_layout(
    layout: &Path,
    spool: &Path,
    limits: &Limits,
    out: &mut File,
    progress: &mut dyn FnMut(u64),
) -> Result<ImportedImage, ImportError> {
    let directory = spool;
    let mut spool = new_spool(directory, limits);
    let (tree, config) = oci::read_folder(layout, &mut spool, limits, progress)?;
    let image = write_image(&tree, &spool, directory, config, limits, out)?;
    spool.close_later();
    Ok(image)
}

/// Writes a tree as EROFS to `out`, an empty file on the file system of `directory`.
///
/// # Errors
/// See [`ErofsError`].
pub(crate) fn write_image(
    tree: &Tree,
    spool: &Spool,
    directory: &Path,
    config: ImageConfig,
    limits: &Limits,
    out: &mut File,
) -> Result<ImportedImage, ImportError> {
    let mut out = Modest::new(out, directory, limits);
    let written = erofs::write(tree, spool, limits.image_bytes, &mut out)?;
    Ok(ImportedImage { sha256: written.sha256, bytes: written.bytes, config, files: written.inodes })
}

/// Writes the image only while enough space stays free. The image is on the file system of the
/// spool directory.
pub(crate) struct Modest<'a> {
    out: &'a mut File,
    reserve: Reserve,
    flusher: Flusher,
}

impl<'a> Modest<'a> {
    pub(crate) fn new(out: &'a mut File, directory: &Path, limits: &Limits) -> Self {
        Self { out, reserve: Reserve::new(directory, limits.free_bytes), flusher: Flusher::default() }
    }
}

impl Write for Modest<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        self.reserve.take(length)?;
        self.flusher.wrote(self.out, length);
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flusher.finish()?;
        self.out.flush()
    }
}

/// Limits the bytes that are read, and reports their number.
struct Metered<'a> {
    stream: &'a mut dyn Read,
    budget: Budget,
    read: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl Read for Metered<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buffer)?;
        let bytes = u64::try_from(count).unwrap_or(u64::MAX);
        self.budget.take(bytes).map_err(io::Error::other)?;
        self.read += bytes;
        (self.progress)(self.read);
        Ok(count)
    }
}
