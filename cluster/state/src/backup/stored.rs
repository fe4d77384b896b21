//! Disks on storages can change their nodes while a backup runs. One node copies all disks of a part at one
//! instant, so the part follows them and brings them together.

use std::sync::Arc;

use blixard_api::{BackupId, ProjectStr, VolumeId};

use super::{Part, PartDisk};
use crate::{NodeId, NodeStatus, State, VolumeRecord};

impl State {
    /// The volume of a disk, if it is on a storage and not deleted.
    pub fn stored_disk(&self, project: &ProjectStr, disk: &PartDisk) -> Option<&Arc<VolumeRecord>> {
        let volume = self.volume(VolumeId::from_untyped(disk.id))?;
        (volume.storage.is_some() && volume.project == project && volume.removed_since == 0).then_some(volume)
    }

    /// Whether a disk of an open part has gone to another node.
    pub fn is_scattered(&self, project: &ProjectStr, part: &Part) -> bool {
        let has_left = |disk| self.stored_disk(project, disk).is_some_and(|it| it.node != Some(part.node));
        !self.storages.is_empty() && part.is_open() && part.disks.iter().any(has_left)
    }

    /// The node of a disk. A local one is on `home`.
    pub(super) fn node_of_disk(&self, project: &ProjectStr, disk: &PartDisk, home: NodeId) -> NodeId {
        self.stored_disk(project, disk).and_then(|volume| volume.node).unwrap_or(home)
    }

    /// Whether the leader leaves idle volumes on a node.
    fn keeps_idle_volumes(&self, node: NodeId) -> bool {
        let offer = self.node(node).map(|node| &node.offer);
        offer.is_some_and(|it| {
            it.status == NodeStatus::Up && it.agent.is_none() && it.drain_grace_ms.is_none()
        })
    }

    /// A node that has one of these disks, and to which all others can come. The local ones are on `home`.
    pub(super) fn meeting_node(
        &self,
        project: &ProjectStr,
        disks: &[PartDisk],
        home: NodeId,
    ) -> Option<NodeId> {
        let can_come = |disk: &PartDisk, node: NodeId| {
            self.node_of_disk(project, disk, home) == node
                || self.stored_disk(project, disk).is_some_and(|volume| {
                    self.keeps_idle_volumes(node)
                        && self.check_access(node, volume.storage.as_deref()).is_ok()
                        && self.check_count(node, disks.len()).is_ok()
                        // That is also allowed for the volume of a VM that is about to fail over.
                        && self.may_leave(volume, None).is_ok()
                        && !self.users_of(project, &volume.name).any(|vm| vm.holds_volumes())
                })
        };
        let mut nodes = disks.iter().map(|disk| self.node_of_disk(project, disk, home));
        nodes.find(|node| disks.iter().all(|disk| can_come(disk, *node)))
    }

    /// Gives each scattered part of a backup a node with all its disks, or lets it fail.
    pub(super) fn gather_parts(&mut self, id: BackupId) {
        let Some(backup) = self.backup(id).cloned() else { return };
        let project = &backup.project;
        for (position, part) in backup.parts.iter().enumerate() {
            if !self.is_scattered(project, part) {
                continue;
            }
            let node = self.meeting_node(project, &part.disks, part.node);
            for disk in &part.disks {
                if let Some((volume, node)) = self.stored_disk(project, disk).cloned().zip(node) {
                    self.hand_over(&volume, node, None);
                }
            }
            let Some(part) = self.backups.edit(id).and_then(|it| it.parts.get_mut(position)) else {
                continue;
            };
            match node {
                Some(node) => part.node = node,
                None => {
                    part.problem = Some("its disks have gone to different nodes; repeat the backup".into())
                }
            }
        }
    }
}
