//! A node loses its whole state folder, and with it the keys that identify it. An operator removes it, and
//! its host joins again under a new number (`src/operator.rs`). The host still has its VMs and their disks.

use blixard_api::vm::Desired;
use blixard_node::state::{NodeId, State};

use crate::clients::{Client, vm_path};
use crate::dice::Dice;
use crate::history::VmOp;
use crate::world::World;

/// The losses of one run.
pub struct Loss {
    dice: Dice,
    per_mille: u64,
}

impl Loss {
    /// The seed decides whether a run has this. The random numbers are separate from those of other parts.
    pub fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed ^ 0x006c_6f73_735f_5f5f);
        let per_mille = dice.pick(&[0, 0, 30, 100]).unwrap_or(0);
        Self { dice, per_mille }
    }

    /// Lets a node lose its state, with some probability.
    pub fn strike(&mut self, world: &mut World) {
        if self.dice.chance(self.per_mille) {
            let running: Vec<NodeId> =
                world.running.all().iter().map(|member| member.consensus.node()).collect();
            self.dice.pick(&running).into_iter().for_each(|node| world.lose(node));
        }
    }
}

impl Client {
    /// Deletes the VMs and named volumes of a node that does not return, so that it can be removed.
    pub async fn clear(&mut self, state: &State, node: NodeId) {
        let Some(member) = self.running.all().into_iter().next() else { return };
        for vm in state.vms_on(node).filter(|vm| vm.desired != Desired::Gone) {
            let begin = self.history.moment();
            let path = vm_path(&vm.name);
            let Some((known, told)) = self.delete_vm(&member, vm.id, &path).await else { continue };
            self.trace.note(format_args!("{} is deleted with its node {node}: {told:?}", vm.name));
            self.history.vm(vm.id, &vm.name, begin, known, VmOp::Delete(told));
        }
        for volume in state.volumes_on(node).filter(|volume| volume.removed_since == 0) {
            self.delete_volume(&member, &volume.id.to_string()).await;
        }
    }
}
