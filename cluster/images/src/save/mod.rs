//! Writes images as an archive that `docker load`, `podman load` and [`crate::import_rootfs`] read, in the
//! form of `docker save`. The archive is written from its beginning to its end, and the same images always
//! give the same bytes.

pub(crate) mod document;
mod layer;

use std::fs::File;
use std::io::{self, Write};

use blixard_tar::write::file_head;

use crate::config::ImageConfig;
use crate::erofs::image::{ImageError, ImageFile};
use crate::limits::{LimitReached, length};
use crate::oci::hex;
use document::Documents;

/// An image to be saved.
#[derive(Debug)]
pub struct SavedImage {
    /// Its EROFS file.
    pub file: File,
    /// Its names, each with a tag: `nginx:latest`. An image without a name is loaded without one.
    pub names: Vec<String>,
    /// How to run it.
    pub config: ImageConfig,
    /// When it was imported, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// Its architecture, as Go names it: `amd64`.
    pub architecture: &'static str,
}

/// Why images cannot be saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// The image cannot be read.
    #[error(transparent)]
    Image(#[from] ImageError),
    /// The image has more files than an import accepts, or its paths are too long.
    #[error("the image is damaged")]
    Limit(#[source] LimitReached),
    /// The archive cannot be written.
    #[error("cannot write the archive")]
    Write(#[source] io::Error),
    /// The image has another length than a moment ago.
    #[error("the image has changed while it was saved")]
    Changed,
}

/// Images whose lengths in the archive are known.
#[derive(Debug)]
pub struct Archive {
    parts: Vec<Part>,
}

#[derive(Debug)]
struct Part {
    image: ImageFile,
    layer_bytes: u64,
    documents: Documents,
}

/// Length of an entry in an archive.
fn padded(length: u64) -> u64 {
    512 + length.next_multiple_of(512)
}

impl Archive {
    /// Reads the metadata of the images to find out how long the archive becomes.
    ///
    /// # Errors
    /// See [`SaveError`].
    pub fn new(images: Vec<SavedImage>) -> Result<Self, SaveError> {
        let mut parts = vec![];
        for (number, image) in (1..).zip(images) {
            let documents = Documents::new(number, &image);
            let mut image = ImageFile::open(image.file)?;
            let mut counted = layer::Sink::new(None);
            layer::write(&mut image, &mut counted)?;
            parts.push(Part { image, layer_bytes: counted.bytes, documents });
        }
        Ok(Self { parts })
    }

    /// Length of the archive in bytes.
    pub fn bytes(&self) -> u64 {
        // All digests have the same length.
        let digest = [0; 32];
        let parts = self.parts.iter().map(|part| {
            padded(part.layer_bytes).saturating_add(padded(length(&part.documents.config(&digest))))
        });
        let parts = parts.fold(0, u64::saturating_add);
        let digests = vec![digest; self.parts.len()];
        parts.saturating_add(padded(length(&self.manifest(&digests)))).saturating_add(1024)
    }

    /// Writes the archive.
    ///
    /// # Errors
    /// See [`SaveError`]. A part of the archive may then have been written.
    pub fn write(&mut self, out: &mut dyn Write) -> Result<(), SaveError> {
        let mut digests = vec![];
        for part in &mut self.parts {
            out.write_all(&file_head(&part.documents.layer, part.layer_bytes)).map_err(SaveError::Write)?;
            let mut sink = layer::Sink::new(Some(out));
            layer::write(&mut part.image, &mut sink)?;
            if sink.bytes != part.layer_bytes {
                return Err(SaveError::Changed);
            }
            // Layers are a multiple of 512 bytes, so they need no padding.
            let config = part.documents.config(&sink.digest());
            let digest = document::digest(&config);
            file(out, &format!("{}.json", hex(&digest)), &config)?;
            digests.push(digest);
        }
        file(out, "manifest.json", &self.manifest(&digests))?;
        out.write_all(&[0; 1024]).and_then(|()| out.flush()).map_err(SaveError::Write)
    }

    fn manifest(&self, configs: &[[u8; 32]]) -> Vec<u8> {
        document::manifest(self.parts.iter().map(|part| &part.documents).zip(configs))
    }
}

fn file(out: &mut dyn Write, name: &str, bytes: &[u8]) -> Result<(), SaveError> {
    let mut entry = file_head(name, length(bytes));
    entry.extend(bytes);
    entry.resize(entry.len().next_multiple_of(512), 0);
    out.write_all(&entry).map_err(SaveError::Write)
}
