//! The record of an image, and how it is found.

use std::sync::Arc;

use blixard_agent_api::BlobRef;
use blixard_api::image::{ImageConfig, ImageSource};
use blixard_api::reference::Reference;
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::level::{ATTACHMENT_LEVEL, FIRST_LEVEL, IMAGE_LEVEL};
use crate::table::Record;
use crate::{Resource, State, list_version};

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// Name.
    pub name: String,
    /// The file system image.
    pub blob: BlobRef,
    /// File system: `erofs`.
    pub fs: String,
    /// When it was imported, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// What to run from it.
    pub config: ImageConfig,
    /// Where it was pulled from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageSource>,
    /// The same files as ext4, for kernels without EROFS, once a VM has needed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ext4: Option<BlobRef>,
}

impl Record for ImageRecord {
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        vec![Item::Image(Arc::clone(self))]
    }
}

impl ImageRecord {
    /// Removes what members do not store below this feature level.
    #[must_use]
    pub fn at_level(mut self, level: u32) -> Self {
        if level < IMAGE_LEVEL {
            self.source = None;
            self.config.stop_signal.clear();
            self.config.volumes.clear();
            self.config.exposed_ports.clear();
        }
        self.ext4 = self.ext4.filter(|_| level >= ATTACHMENT_LEVEL);
        self
    }

    /// Its content.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> + use<> {
        [self.blob].into_iter().chain(self.ext4)
    }

    /// The content and its file system for guests with or without EROFS.
    pub fn for_guest(&self, lacks_erofs: bool) -> (BlobRef, String) {
        match self.ext4 {
            Some(ext4) if lacks_erofs => (ext4, "ext4".into()),
            _ => (self.blob, self.fs.clone()),
        }
    }

    /// The lowest feature level at which all members store the whole record.
    pub fn level(&self) -> u32 {
        if self.ext4.is_some() {
            return ATTACHMENT_LEVEL;
        }
        let ImageConfig { stop_signal, volumes, exposed_ports, .. } = &self.config;
        let is_old =
            self.source.is_none() && stop_signal.is_empty() && volumes.is_empty() && exposed_ports.is_empty();
        if is_old { FIRST_LEVEL } else { IMAGE_LEVEL }
    }
}

impl State {
    /// Images in order of name.
    pub fn images(&self) -> impl Iterator<Item = &Arc<ImageRecord>> {
        self.images.values()
    }

    /// An image by name, or else by digest.
    pub fn image(&self, name: &str) -> Option<&Arc<ImageRecord>> {
        self.images.get(name).or_else(|| {
            let digest = name.parse().ok()?;
            self.images.values().find(|image| image.blobs().any(|blob| blob.digest == digest))
        })
    }

    /// An image by any name that Docker has for it: `nginx:latest` is also `nginx`. Only for requests:
    /// members of different versions must apply a command alike, so commands contain the name of the record.
    pub fn image_called(&self, name: &str) -> Option<&Arc<ImageRecord>> {
        self.image(name).or_else(|| {
            let wanted: Reference = name.parse().ok()?;
            self.images.get(&wanted.name()).or_else(|| {
                self.images
                    .values()
                    .find(|image| image.name.parse().is_ok_and(|known: Reference| known == wanted))
            })
        })
    }

    /// The version of the images.
    pub(crate) fn images_version(&self) -> u64 {
        list_version::hash(
            self.images.keys().map(|name| (name, self.configured_at(&Resource::Image(name.clone())))),
        )
    }
}
