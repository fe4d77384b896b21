//! Finds the image whose settings a VM has. A digest covers only the files of an image, so several images can
//! have it. A VM has no record of these settings, but its workload and its health check follow from them.

use std::sync::Arc;

use blixard_vmm_api::guest::Command as Workload;
use blixard_vmm_api::health::HealthCheck;

use crate::vm::workload;
use crate::{ImageRecord, State, VmRecord};

impl VmRecord {
    /// Whether a new VM of this image, with the same specification, would have the same files and workload.
    pub fn follows_from(&self, image: &ImageRecord) -> bool {
        let new = workload::effective(&image.config, &self.spec);
        let runs = |it: &Workload| (it.args.clone(), it.env.clone(), it.cwd.clone(), it.user.clone());
        // A restored cluster only guesses the other settings of an image that it did not know.
        let is_nameless = image.name == image.blob.digest.to_string();
        image.blobs().any(|blob| blob == self.pins.image)
            && new.as_ref().map(runs) == self.workload.as_ref().map(runs)
            && (is_nameless || self.has_details_of(image, new.as_ref()))
    }

    /// Compares only what the image decides, because a stored workload may lack parts of the specification.
    fn has_details_of(&self, image: &ImageRecord, new: Option<&Workload>) -> bool {
        let has_own_signal = self.spec.process.stop_signal.is_some();
        let details = |it: &Workload| (it.stop_signal.filter(|_| !has_own_signal), it.volumes.clone());
        let has_own_check = self.spec.health.as_ref().is_some_and(|own| own.kinds() > 0);
        let check = |it: &HealthCheck| {
            (it.command.args.clone(), it.interval_ms, it.timeout_ms, it.retries, it.start_period_ms)
        };
        new.map(details) == self.workload.as_ref().map(details)
            && (has_own_check
                || workload::health(&image.config, &self.spec).as_ref().map(check)
                    == self.health.as_ref().map(check))
    }
}

impl State {
    /// An image with the files and settings of a VM, to which its name refers in the VM's project. The one
    /// that the VM names is preferred.
    pub fn image_of_vm<'a>(&'a self, vm: &'a VmRecord) -> Option<&'a Arc<ImageRecord>> {
        let same = self.images_in(&vm.project).filter(|it| it.blobs().any(|blob| blob == vm.pins.image));
        let names = std::iter::once(&vm.spec.image).chain(same.map(|image| &image.name));
        names.filter_map(|name| self.image_in(&vm.project, name)).find(|image| vm.follows_from(image))
    }
}
