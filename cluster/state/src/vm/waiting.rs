//! Which VMs wait for a lost node although their users have not asked for it.

use blixard_api::ProjectStr;
use blixard_api::attachments::Attachments;
use blixard_api::placement::{OnNodeLoss, loses_nothing};
use blixard_api::vm::VmSpec;

use crate::{State, VmRecord};

impl State {
    /// The `on_node_loss` of a VM whose user has not chosen one. `image` is a name or a digest.
    pub fn default_node_loss(
        &self,
        project: &ProjectStr,
        image: &str,
        spec: &VmSpec,
        attachments: &Attachments,
    ) -> OnNodeLoss {
        let image = self.image_in(project, image).map(|image| &image.config);
        let are_stored =
            attachments.mounts.iter().all(|it| self.storage_of_mount(project, spec, it).is_some());
        if loses_nothing(spec, attachments, image, are_stored) {
            OnNodeLoss::Restart
        } else {
            OnNodeLoss::Wait
        }
    }

    /// Whether a VM may start elsewhere although it would leave data behind.
    pub fn is_disposable(&self, vm: &VmRecord) -> bool {
        let image = vm.pins.image.digest.to_string();
        vm.spec.placement.on_node_loss == OnNodeLoss::Restart
            && self.default_node_loss(&vm.project, &image, &vm.spec, &vm.attachments) == OnNodeLoss::Wait
    }
}
