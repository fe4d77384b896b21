//! Decides whether a VM may give up its disk, which it does when it is placed on another node.

use blixard_api::placement::OnNodeLoss;
use blixard_api::removal::KeepDisk;
use blixard_api::upgrade::spelling;
use blixard_api::vm::Desired;

use crate::{NodeStatus, Outcome, State, VmRecord};

/// Why a VM would go to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// Its node is down, and nothing runs there any more.
    NodeLost,
    /// An operator drains its node.
    Drain,
    /// A problem that can pass: a refused start, a preemption, bad health or a full node.
    Trouble,
}

/// What keeps a VM on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Tie {
    /// Local volumes never move.
    #[error("its volumes are on this node")]
    Volumes,
    /// All readers of a stored volume are on one node.
    #[error("another VM reads one of its volumes on this node")]
    Readers,
    /// An unfinished copy and its original are on one node.
    #[error("one of its volumes is being copied; it moves afterwards")]
    Copy,
    /// A host that has not answered since a recovery may use its stored volumes.
    #[error("the cluster was restored, and some hosts have not answered since")]
    Recovery,
    /// A share with the same name on another node may have other files.
    #[error("it uses a folder of this host")]
    Shares,
    /// On another node it would do its work again.
    #[error("it runs a job, which may finish")]
    Job,
    /// Its memory is on this node.
    #[error("it continues from a snapshot on this node")]
    Snapshot,
    /// The same for a suspended VM.
    #[error("it is suspended, and its memory is on this node")]
    Suspended,
    /// On another node it would begin with its workload.
    #[error("it is in rescue mode")]
    Rescue,
    /// It has `on_node_loss: wait`.
    #[error("it waits for its node (--on-node-loss wait)")]
    Waits,
    /// With an empty disk, its workload would wait for files that only a client has.
    #[error("it needs the files that were copied to its disk")]
    Files,
    /// The cause does not justify the loss of its data.
    #[error("its disk is on this node")]
    Disk,
}

impl VmRecord {
    /// How a removal keeps a disk with the writable copy of a client's folder, which Docker would not delete.
    pub(crate) fn keeps_copied_data(&self) -> Option<KeepDisk> {
        let is_fork = self.fork.is_some_and(|fork| fork.of != self.id);
        (self.attachments.has_writable_copy() && !is_fork).then_some(KeepDisk::Fallback)
    }
}

impl State {
    /// Checks whether a VM may go to another node for this cause.
    ///
    /// # Errors
    /// What keeps it on its node.
    pub fn may_give_up_disk(&self, vm: &VmRecord, cause: Cause) -> Result<(), Tie> {
        self.check_own_ties(vm, cause)?;
        self.check_stored_ties(vm)
    }

    /// The part of [`Self::may_give_up_disk`] that does not depend on other users of stored volumes.
    pub(crate) fn check_own_ties(&self, vm: &VmRecord, cause: Cause) -> Result<(), Tie> {
        match cause {
            Cause::Drain if self.is_attempt(vm.id) && vm.has_node() => Err(Tie::Job),
            Cause::NodeLost if self.runs_once(vm) => Err(Tie::Job),
            _ if vm.has_local_volumes() && !self.may_give_up_volume(vm, cause) => Err(Tie::Volumes),
            _ if !vm.attachments.shares.is_empty() => Err(Tie::Shares),
            _ if vm.never_forked() => Err(Tie::Snapshot),
            _ if vm.may_be_suspended() && vm.desired == Desired::Running => Err(Tie::Suspended),
            _ if vm.is_rescue() => Err(Tie::Rescue),
            Cause::Trouble if vm.has_volume && !vm.is_portable() => Err(Tie::Disk),
            Cause::Trouble => Ok(()),
            _ if vm.spec.placement.on_node_loss != OnNodeLoss::Restart => Err(Tie::Waits),
            _ if vm.is_portable() => Ok(()),
            // It comes back from the copy of its volumes, and never empty.
            _ if self.standby_of(vm.id).is_some() => Err(Tie::Volumes),
            _ if spelling::typed(&vm.spec).awaits_files || vm.attachments.awaits_copies() => Err(Tie::Files),
            Cause::Drain | Cause::NodeLost => Ok(()),
        }
    }

    /// Whether this cause is not enough to move a VM.
    pub(crate) fn is_tied(&self, vm: &VmRecord, cause: Cause) -> bool {
        self.may_give_up_disk(vm, cause).is_err()
    }

    /// The strongest cause that the present state of its node gives for moving a VM.
    pub fn cause_to_move(&self, vm: &VmRecord) -> Cause {
        match self.nodes.get(&vm.node).map(|node| &node.offer) {
            Some(node) if node.status == NodeStatus::Down && (node.leased || node.vouched) => Cause::NodeLost,
            Some(node) if node.drain_grace_ms.is_some() => Cause::Drain,
            _ => Cause::Trouble,
        }
    }

    pub(crate) fn note_given_disk(&mut self, vm: VmRecord) -> Outcome {
        self.touch_plan(vm.node);
        self.renew_standby_of(vm.id);
        self.changed_vm(VmRecord { has_volume: true, ..vm })
    }
}

#[cfg(test)]
#[path = "disk_test.rs"]
mod tests;
