//! The record of a guest kernel, and the content that a VM keeps of its kernel and its image.

use std::sync::Arc;

use blixard_agent_api::{BlobRef, Digest};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::Record;
use crate::{ImageRecord, State};

/// Name of the kernel for VMs whose spec names none.
pub const DEFAULT_KERNEL: &str = "default";

/// A guest kernel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelRecord {
    /// Name.
    pub name: String,
    /// Release, as `uname -r` prints it.
    pub release: String,
    /// The kernel.
    pub kernel: BlobRef,
    /// The initramfs with the modules.
    pub initramfs: BlobRef,
    /// Modules in the initramfs.
    pub modules: Vec<String>,
    /// When it was imported, in milliseconds of Unix time.
    pub created_at_ms: u64,
    /// All its modules. Absent if it has only those in its initramfs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module_image: Option<BlobRef>,
    /// It has no EROFS, so its guests get images as ext4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_erofs: bool,
    /// The initramfs has an init that waits for secrets. Only `upgrade` reads this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_secrets: bool,
    /// The initramfs has an init that knows all mounts and process settings. Only `upgrade` reads this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stacks_mounts: bool,
    /// The image that it was found in. VMs of that image start with it unless they name another kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Digest>,
    /// Its parameters from the boot loader of that image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parameters: Vec<String>,
}

impl Record for KernelRecord {
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        vec![Item::Kernel(Arc::clone(self))]
    }
}

impl KernelRecord {
    /// Its content.
    pub fn blobs(&self) -> impl Iterator<Item = BlobRef> {
        [self.kernel, self.initramfs].into_iter().chain(self.module_image)
    }
}

/// The content that a VM was created from. It stays the same when the names refer to other content later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pins {
    /// Root file system image.
    pub image: BlobRef,
    /// File system of the image.
    pub image_fs: String,
    /// Kernel.
    pub kernel: BlobRef,
    /// Initramfs.
    pub initramfs: BlobRef,
    /// All modules of the kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub module_image: Option<BlobRef>,
    /// The kernel has no EROFS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_erofs: bool,
    /// The parameters of the kernel.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parameters: Vec<String>,
}

impl Pins {
    /// The content of a VM with this image and this kernel.
    pub fn new(image: &ImageRecord, kernel: &KernelRecord) -> Self {
        let (image, image_fs) = image.for_guest(kernel.lacks_erofs);
        Self::with_kernel(image, image_fs, kernel)
    }

    /// Like [`Self::new`], for an image whose file and file system are chosen already.
    pub fn with_kernel(image: BlobRef, image_fs: String, kernel: &KernelRecord) -> Self {
        Self {
            image,
            image_fs,
            kernel: kernel.kernel,
            initramfs: kernel.initramfs,
            module_image: kernel.module_image,
            lacks_erofs: kernel.lacks_erofs,
            parameters: kernel.parameters.clone(),
        }
    }
}

impl State {
    /// Kernels in order of name.
    pub fn kernels(&self) -> impl Iterator<Item = &Arc<KernelRecord>> {
        self.kernels.values()
    }

    /// A kernel by name.
    pub fn kernel(&self, name: &str) -> Option<&Arc<KernelRecord>> {
        self.kernels.get(name)
    }
}
