//! Volumes that a VM mounts at `/`. Like a VM's own disk, they hold only the changes to an image.

use crate::content::disk_image::DiskImage;
use crate::{State, VmRecord, VolumeRecord};

impl VmRecord {
    /// The name of the volume that has all its files.
    pub fn root_volume(&self) -> Option<&str> {
        self.attachments.mounts.iter().find(|mount| mount.path == "/").map(|mount| mount.volume.as_str())
    }
}

impl VolumeRecord {
    /// The image to which it holds the changes: that of its last VM, or else that of its original.
    pub fn base_image(&self) -> Option<&DiskImage> {
        let image = self.root_image.as_ref().or_else(|| self.copy_of.as_ref()?.image.as_ref());
        image.filter(|_| self.removed_since == 0)
    }
}

impl State {
    /// Records the image of a VM in its root volume, which outlives the VM.
    pub(crate) fn note_root_image(&mut self, vm: &VmRecord) {
        let Some(volume) = vm.root_volume().and_then(|name| self.volume_named(&vm.project, name)) else {
            return;
        };
        let (id, node, known, image) = (volume.id, volume.node, volume.base_image(), vm.image_below());
        // While this VM is stopped, another one may use the volume, or a user may restore it.
        if (known.is_none() || !vm.has_ended()) && known != Some(&image) {
            self.rewrite_volume(id, |volume| volume.root_image = Some(image));
            if let Some(node) = node {
                self.touch_plan(node);
            }
        }
    }

    /// The image below a volume. If its record does not name one, its VM does.
    pub(crate) fn image_below_volume(&self, volume: &VolumeRecord) -> Option<DiskImage> {
        volume.base_image().cloned().or_else(|| {
            let users = self.users_of(&volume.project, &volume.name);
            let users = users.filter(|vm| vm.root_volume() == Some(volume.name.as_str()));
            Some(users.min_by_key(|vm| vm.has_ended())?.image_below())
        })
    }
}
