//! The anonymous volumes of a compose service follow `on_node_loss`, like those on a VM's own disk. On
//! another node the VM gets an empty volume of the same name, and the old one becomes a kept disk.

use std::sync::Arc;

use blixard_api::placement::OnNodeLoss;

use crate::vm::disk::Cause;
use crate::{NodeId, Refusal, State, VmRecord, VolumeRecord};

impl VmRecord {
    /// The volume that its user allows it to give up. A VM that waits for its first place has no cause to.
    pub(crate) fn dispensable_volume(&self) -> Option<&str> {
        let may_move = self.has_node()
            && self.stored.is_empty()
            && self.spec.placement.on_node_loss == OnNodeLoss::Restart;
        self.attachments.only_anonymous_volume().filter(|_| may_move)
    }
}

impl State {
    /// That volume, unless something else needs it.
    fn volume_to_leave(&self, vm: &VmRecord) -> Option<&Arc<VolumeRecord>> {
        let volume = self.volume_named(&vm.project, vm.dispensable_volume()?)?;
        let is_own = !volume.shared && self.users_of(&vm.project, &volume.name).all(|user| user.id == vm.id);
        (is_own && self.check_not_copied(volume).is_ok()).then_some(volume)
    }

    /// Whether a VM with volumes may go to another node for this cause.
    pub(crate) fn may_give_up_volume(&self, vm: &VmRecord, cause: Cause) -> bool {
        cause != Cause::Trouble && self.volume_to_leave(vm).is_some()
    }

    /// Gives a VM that is about to move its empty volume on the new node.
    pub(crate) fn renew_volume_on(
        &mut self,
        vm: &VmRecord,
        node: NodeId,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let Some(old) = self.volume_to_leave(vm).filter(|_| node != vm.node).cloned() else { return Ok(()) };
        self.check_count(node, 1)?;
        let id = self.free_volume_id(0, now_ms);
        self.set_aside(&old, id);
        self.put_volume(VolumeRecord {
            id,
            node: Some(node),
            // The scheduler has found room for this size.
            size_mib: old.size_mib.min(vm.spec.disk_mib),
            generation: 1,
            created_at_ms: now_ms,
            exists: false,
            problem: None,
            copy_of: None,
            import: false,
            ..old.as_ref().clone()
        });
        Ok(())
    }
}
