//! The image below a disk. A disk holds only the changes to its image, so a VM gets both together.

use std::sync::Arc;

use blixard_agent_api::BlobRef;
use serde::{Deserialize, Serialize};

use crate::vm::workload;
use crate::{ImageRecord, State, VmRecord};

/// The image to which a disk holds the changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskImage {
    /// The content.
    pub blob: BlobRef,
    /// Its name at that time, or empty. Images with the same content may have different settings.
    pub name: String,
}

impl From<BlobRef> for DiskImage {
    fn from(blob: BlobRef) -> Self {
        Self { blob, name: String::new() }
    }
}

impl VmRecord {
    /// The image below its present disk.
    pub(crate) fn image_below(&self) -> DiskImage {
        if let Some((_, image)) = self.ran_with.as_deref().filter(|(start, _)| *start == self.start) {
            return image.clone();
        }
        let config = self.config();
        DiskImage { blob: config.pins.image, name: config.spec.image.clone() }
    }
}

impl State {
    /// The name or digest that a VM must get with a disk over this image; `None` if it has that image.
    pub fn image_to_return_to(&self, vm: &VmRecord, image: &DiskImage) -> Option<String> {
        let has = |record: &ImageRecord, content| record.blobs().any(|blob| blob == content);
        let named = |name: &str| self.image_in(&vm.project, name).filter(|record| has(record, image.blob));
        let others = || {
            let same = self.images_in(&vm.project).filter(|record| has(record, image.blob));
            same.filter_map(|record| named(&record.name))
                .min_by_key(|record| record.name.starts_with("sha256:"))
        };
        let own = named(&image.name);
        let record = own.or_else(|| named(&vm.spec.image)).or_else(others);
        let has_content = vm.pins.image == image.blob || record.is_some_and(|it| has(it, vm.pins.image));
        if has_content && (own.is_none() || vm.spec.image == image.name) {
            return None;
        }
        Some(record.map_or_else(|| image.blob.digest.to_string(), |record| record.name.clone()))
    }

    /// Gives a VM that continues from a snapshot with memory the image of that for its later starts too. It
    /// also gets the kernel, which may belong to the image.
    pub(crate) fn return_to_image_of(&self, snapshot: &VmRecord, vm: &mut VmRecord) {
        let Some(name) = self.image_to_return_to(vm, &snapshot.image_below()) else { return };
        let then = snapshot.config();
        (vm.workload, vm.health) = match self.image_in(&vm.project, &name) {
            Some(image) => {
                (workload::effective(&image.config, &vm.spec), workload::health(&image.config, &vm.spec))
            }
            None => (then.workload.cloned(), then.health.cloned()),
        };
        vm.pins = then.pins.clone().into();
        let spec = Arc::make_mut(&mut vm.spec);
        (spec.image, spec.kernel) = (name, then.spec.kernel.clone());
    }
}
