//! The record of an image, and how it is found.

use std::sync::Arc;

use blixard_agent_api::BlobRef;
use blixard_api::image::{COMMON, ImageConfig, ImageSource};
use blixard_api::reference::Reference;
use blixard_api::{ProjectName, ProjectStr};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::Record;
use crate::{Resource, State, VmRecord, list_version};

/// Begins the keys of the images of projects. No name has it, and it sorts after all names.
const OWNED: char = '~';

/// How the table, commands and versions refer to an image. For a common image that is its name.
pub fn image_key(owner: &ProjectStr, name: &str) -> String {
    if owner == COMMON { name.to_owned() } else { format!("{OWNED}{owner}/{name}") }
}

/// The owner and the name in an [`image_key`].
pub fn split_image_key(key: &str) -> (&ProjectStr, &str) {
    let owned = key.strip_prefix(OWNED).and_then(|rest| rest.split_once('/'));
    owned.map_or((COMMON, key), |(owner, name)| (ProjectStr::new(owner), name))
}

/// The owners of the images that a project can use, in the order in which names are looked up.
fn owners(project: &ProjectStr) -> impl DoubleEndedIterator<Item = &ProjectStr> {
    std::iter::once(project).chain((project != COMMON).then_some(COMMON))
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRecord {
    /// Name.
    pub name: String,
    /// The project that owns it, or [`COMMON`].
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub project: ProjectName,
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
        image_key(&self.project, &self.name)
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        vec![Item::Image(Arc::clone(self))]
    }
}

impl ImageRecord {
    /// The record for content that a host has and the state does not know. Its name is its digest.
    pub fn unnamed(owner: &ProjectStr, blob: BlobRef, fs: &str, config: ImageConfig, now_ms: u64) -> Self {
        Self {
            name: blob.digest.to_string(),
            project: owner.to_owned(),
            blob,
            fs: fs.to_owned(),
            created_at_ms: now_ms,
            config,
            source: None,
            ext4: None,
        }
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
}

impl State {
    /// The images of all owners.
    pub fn images(&self) -> impl Iterator<Item = &Arc<ImageRecord>> {
        self.images.values()
    }

    /// The images of one project, or the common ones, in order of name.
    pub fn images_of<'a>(
        &'a self,
        owner: &ProjectStr,
    ) -> impl Iterator<Item = &'a Arc<ImageRecord>> + use<'a> {
        let owner = owner.to_owned();
        let from_first = self.images.range(image_key(&owner, "")..).map(|(_, image)| image);
        from_first.take_while(move |image| image.project == owner)
    }

    /// The images that a project can use, in order of key.
    pub fn images_in<'a>(&'a self, project: &'a ProjectStr) -> impl Iterator<Item = &'a Arc<ImageRecord>> {
        owners(project).rev().flat_map(|owner| self.images_of(owner))
    }

    /// The image that a name or a digest means in a project: its own one, or else a common one.
    pub fn image_in(&self, project: &ProjectStr, name: &str) -> Option<&Arc<ImageRecord>> {
        owners(project).find_map(|owner| self.image_of(owner, name))
    }

    /// A record of the VM's image, if possible the one that its specification names.
    pub fn record_of_image(&self, vm: &VmRecord) -> Option<Arc<ImageRecord>> {
        let same =
            self.images_in(&vm.project).filter(|image| image.blobs().any(|blob| blob == vm.pins.image));
        same.min_by_key(|image| image.name != vm.spec.image).cloned()
    }

    /// An image of this owner by name, or else by digest.
    pub fn image_of(&self, owner: &ProjectStr, name: &str) -> Option<&Arc<ImageRecord>> {
        // A user may give the key of another owner's image as a name.
        self.images.get(&image_key(owner, name)).filter(|image| image.project == owner).or_else(|| {
            let digest = name.parse().ok()?;
            self.images_of(owner).find(|image| image.blobs().any(|blob| blob.digest == digest))
        })
    }

    /// The image with this [`image_key`], which may have a digest in place of the name.
    pub(crate) fn image_at(&self, key: &str) -> Option<&Arc<ImageRecord>> {
        let (owner, name) = split_image_key(key);
        self.image_of(owner, name)
    }

    /// Like [`Self::image_in`], by any name that Docker has for it: `nginx:latest` is also `nginx`. Only for
    /// requests: all members must apply a command alike, so commands contain the name of
    /// the record.
    pub fn image_called(&self, project: &ProjectStr, name: &str) -> Option<&Arc<ImageRecord>> {
        owners(project).find_map(|owner| self.own_image_called(owner, name))
    }

    /// Like [`Self::image_called`], among the images of one owner.
    pub fn own_image_called(&self, owner: &ProjectStr, name: &str) -> Option<&Arc<ImageRecord>> {
        self.image_of(owner, name).or_else(|| {
            let wanted: Reference = name.parse().ok()?;
            self.image_of(owner, &wanted.name()).or_else(|| {
                self.images_of(owner)
                    .find(|image| image.name.parse().is_ok_and(|known: Reference| known == wanted))
            })
        })
    }

    /// The version of the list of the images that a project can use.
    pub(crate) fn images_version(&self, project: &ProjectStr) -> u64 {
        let version = |image: &Arc<ImageRecord>| self.configured_at(&Resource::Image(image.key()));
        list_version::hash(self.images_in(project).map(|image| (image.key(), version(image))))
    }
}
