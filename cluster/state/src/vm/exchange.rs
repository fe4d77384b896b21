//! Holds a VM back while its agent exchanges its disk for one over another image. The state cannot tell which
//! of the two disks the VM has, until an update names the image.

use crate::content::disk_image::DiskImage;
use crate::{Outcome, Refusal, State, UpdateRefusal, VmRecord};

impl VmRecord {
    /// The image below the disk that an unfinished exchange may have given it.
    pub fn awaited_image(&self) -> Option<&DiskImage> {
        // A restore with memory replaces both disk and image, and begins another start.
        self.exchange.as_deref().filter(|(start, _)| *start == self.start).map(|(_, image)| image)
    }
}

impl State {
    pub(crate) fn note_exchange(&mut self, mut vm: VmRecord, image: Option<&DiskImage>) -> Outcome {
        if image.is_some() && (!vm.has_ended() || vm.restarts_by_itself()) {
            return Err(UpdateRefusal::NotStopped { name: vm.name, what: "disk".into() }.into());
        }
        self.check_disk_not_moving(&vm)?;
        vm.exchange = image.map(|image| Box::new((vm.start, image.clone())));
        self.changed_vm(vm)
    }

    /// Checks that a VM has its disk, and that the image below that is known.
    pub(crate) fn check_no_exchange(&self, vm: &VmRecord) -> Result<(), Refusal> {
        self.check_not_staged(&vm.project, vm.id, &vm.name)?;
        self.check_disk_not_moving(vm)?;
        let Some(image) = vm.awaited_image() else { return Ok(()) };
        let image = self.image_to_return_to(vm, image).unwrap_or_else(|| image.blob.digest.to_string());
        Err(UpdateRefusal::Exchanging { name: vm.name.clone(), image }.into())
    }
}
