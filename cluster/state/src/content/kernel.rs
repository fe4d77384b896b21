//! The record of a guest kernel, and the content that a VM keeps of its kernel and its image.

use std::sync::Arc;

use blixard_agent_api::{BlobRef, Digest};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::level::{
    ATTACHMENT_LEVEL, CONTENT_LEVEL, CONTROL_LEVEL, FIRST_LEVEL, PARAMETER_LEVEL, STACK_LEVEL,
};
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
    /// All its modules. Kernels that were imported below feature level 11 do not have it.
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
    /// Its parameters from the boot loader of that image. Recorded from feature level 15 on.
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
    /// Removes what members do not store below this feature level.
    #[must_use]
    pub fn at_level(self, level: u32) -> Self {
        let takes_secrets = self.takes_secrets && level >= CONTROL_LEVEL;
        let module_image = self.module_image.filter(|_| level >= CONTENT_LEVEL);
        let parameters = if level >= PARAMETER_LEVEL { self.parameters } else { Vec::new() };
        let stacks_mounts = self.stacks_mounts && level >= STACK_LEVEL;
        Self { module_image, takes_secrets, stacks_mounts, parameters, ..self }
    }

    /// The lowest feature level at which all members store the whole record.
    pub fn level(&self) -> u32 {
        match self.module_image {
            _ if self.stacks_mounts => STACK_LEVEL,
            _ if !self.parameters.is_empty() => PARAMETER_LEVEL,
            _ if self.takes_secrets => CONTROL_LEVEL,
            _ if self.lacks_erofs || self.image.is_some() => ATTACHMENT_LEVEL,
            None => FIRST_LEVEL,
            Some(_) => CONTENT_LEVEL,
        }
    }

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
