//! Stored volumes that no VM uses. They leave nodes that cannot copy, enlarge or delete them.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::vm::{Desired, Phase};

use super::StorageCommand;
use crate::{Command, NodeId, NodeRecord, NodeStatus, Observed, State, VmRecord, VolumeRecord};

/// Most volumes that one command hands over.
const BATCH: usize = 256;

impl State {
    /// What the leader must propose.
    pub fn storage_upkeep(&self) -> Vec<Command> {
        let mut commands = Vec::new();
        if self.storages.is_empty() {
            return commands;
        }
        // A suspected node may answer again in a moment.
        let is_troubled = |node: &&Arc<NodeRecord>| {
            let has_all = self.storages.keys().all(|storage| node.has_storage(storage));
            node.offer.status != NodeStatus::Suspected && !(node.maintains_volumes() && has_all)
        };
        // Without these sets, each round would search all nodes for each volume that has nowhere to go.
        let served_by = |is_fit: fn(&NodeRecord) -> bool| -> BTreeSet<&str> {
            let is_served = |name: &&String| self.nodes().any(|node| is_fit(node) && node.has_storage(name));
            self.storages.keys().filter(is_served).map(String::as_str).collect()
        };
        let (maintained, working) = (served_by(NodeRecord::maintains_volumes), served_by(NodeRecord::works));
        for node in self.nodes().filter(is_troubled) {
            let has_target = |storage: &str| {
                maintained.contains(storage)
                    || (working.contains(storage) && !(node.works() && node.has_storage(storage)))
            };
            let mut volumes =
                self.volumes_on(node.id).filter(|it| it.storage.as_deref().is_some_and(has_target));
            if volumes.any(|volume| self.better_node(volume).is_some()) {
                commands.push(StorageCommand::HandOver { node: node.id }.into());
            }
        }
        commands
    }

    /// The node to which an idle volume should go.
    fn better_node(&self, volume: &VolumeRecord) -> Option<NodeId> {
        let (storage, from) = (volume.storage.as_deref()?, self.node(volume.node?)?);
        let is_able = from.works() && from.has_storage(storage);
        // A drained node deletes its volumes itself.
        let stays = is_able && (from.maintains_volumes() || volume.removed_since > 0);
        // Restores and imports send their data to the node that they have chosen.
        let is_filled = volume.removed_since == 0
            && ((volume.import && !volume.exists) || self.is_staged(&volume.project, volume.id.untyped()));
        if stays
            || is_filled
            || self.holders(volume).next().is_some()
            || self.may_leave(volume, None).is_err()
        {
            return None;
        }
        // A local copy could never be completed elsewhere.
        let of_copies = self.copies_beside(volume).map(|copy| copy.storage.as_deref());
        let storages: Vec<&str> = of_copies.chain([Some(storage)]).collect::<Option<_>>()?;
        let to = self.best_node(&storages, Some(from.id))?;
        let is_better = to.maintains_volumes() || (to.works() && !is_able);
        (is_better && self.check_count(to.id, storages.len()).is_ok()).then_some(to.id)
    }

    pub(super) fn hand_over_idle(&mut self, node: NodeId) {
        let idle = self.volumes_on(node).filter(|volume| self.better_node(volume).is_some());
        for volume in idle.take(BATCH).cloned().collect::<Vec<_>>() {
            // Each volume changes which node has the fewest.
            if let Some(to) = self.better_node(&volume) {
                self.hand_over(&volume, to, None);
            }
        }
    }

    /// The node that gets a stored volume when its own node is removed.
    pub(crate) fn heir_of(&self, volume: &VolumeRecord) -> Option<NodeId> {
        let (storage, from) = (volume.storage.as_deref()?, volume.node?);
        let heir = self.best_node(&[storage], Some(from)).filter(|_| !self.awaits_hosts())?;
        let count = self.volume_count_on(from);
        self.check_count(heir.id, count).ok().map(|()| heir.id)
    }

    /// The node that gets a VM when its own node is removed. The leader then places it properly.
    pub(crate) fn heir_of_vm(&self, vm: &VmRecord) -> Option<NodeId> {
        let may_go = self.rests_portably(vm) && !vm.restarts_by_itself() && !self.awaits_hosts();
        let storages: Vec<&str> = vm.stored.storages.iter().map(String::as_str).collect();
        may_go.then(|| self.best_node(&storages, Some(vm.node)))?.map(|node| node.id)
    }

    /// Gives other nodes the stored volumes and the portable VMs of a node that is removed.
    pub(crate) fn pass_on_stored_data(&mut self, node: NodeId) {
        let vms = self.vms_on(node).filter_map(|vm| Some((Arc::clone(vm), self.heir_of_vm(vm)?)));
        let vms: Vec<_> = vms.collect();
        let volumes = self.volumes_on(node).filter_map(|volume| Some((volume.id, self.heir_of(volume)?)));
        let mut volumes: Vec<_> = volumes.collect();
        // An unfinished copy follows its original.
        volumes.sort_by_key(|(id, _)| self.volume(*id).is_some_and(|it| it.awaited_source().is_some()));
        for (before, heir) in vms {
            let mut vm = VmRecord { node: heir, has_volume: false, ..VmRecord::clone(&before) };
            // A new placement would run a start again that has ended.
            vm.desired = Desired::Stopped;
            if !vm.has_ended() {
                vm.observed = Observed { phase: Phase::Stopped, ..Observed::nothing(vm.start) };
            }
            self.send_after_volumes(vm);
        }
        for (id, heir) in volumes {
            if let Some(volume) = self.volume(id).filter(|volume| volume.node == Some(node)).cloned() {
                self.hand_over(&volume, heir, None);
            }
        }
    }
}
