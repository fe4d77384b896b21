//! Which VMs wait for a lost node although their users have not asked for it.

use std::sync::Arc;

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::SERVICE;
use blixard_api::attachments::Attachments;
use blixard_api::placement::{OnNodeLoss, loses_nothing};
use blixard_api::vm::{Desired, VmSpec};

use crate::{State, VmRecord};

impl State {
    /// The `on_node_loss` of a VM whose user has not chosen one. `image` is a name or a digest.
    pub fn default_node_loss(
        &self,
        project: &str,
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

    /// Converts the VMs of a cluster whose default was `restart`. Their records do not show whether a user
    /// has chosen it, so only the file of an application counts as a choice.
    pub(crate) fn let_undeclared_vms_wait(&mut self) {
        let is_undeclared = |vm: &&Arc<VmRecord>| {
            vm.desired != Desired::Gone
                && self.is_disposable(vm)
                && !self.is_attempt(vm.id)
                && !self.is_declared_in_file(vm)
        };
        for before in self.vms.values().filter(is_undeclared).cloned().collect::<Vec<_>>() {
            let mut vm =
                VmRecord { generation: before.generation.saturating_add(1), ..VmRecord::clone(&before) };
            Arc::make_mut(&mut vm.spec).placement.on_node_loss = OnNodeLoss::Wait;
            vm.keep_running(&before);
            self.unindex(&before);
            self.index(&vm);
            self.touch_plan(vm.node);
            self.put_vm(vm);
        }
    }

    fn is_declared_in_file(&self, vm: &VmRecord) -> bool {
        let declared = || {
            let record = self.rollout(&vm.project, vm.spec.labels.get(APP_LABEL)?)?;
            let file = record.baseline.as_ref().map_or(&record.order.application, |it| &it.application);
            file.service(vm.spec.labels.get(SERVICE)?)?.on_node_loss
        };
        declared() == Some(OnNodeLoss::Restart)
    }
}
