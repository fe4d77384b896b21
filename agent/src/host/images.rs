//! Which named volumes have images on storages, and which of those VMs wait for.

use std::collections::BTreeSet;

use blixard_agent_api::{HostPlan, MovePlan, Run, VmPlan};
use blixard_rbd_api::Image;
use blixard_vmm_api::{VmId, VolumeId};

use super::named::Named;

impl Named {
    /// Takes over the images of a new plan. The volumes that it lists are known by now.
    pub(super) fn set_images(&mut self, plan: &HostPlan) {
        let storage = &plan.storage;
        let claim_of = |id: &VmId| storage.volumes.get(&VolumeId::from_untyped(*id));
        let removed = |id: &VmId| plan.removed_projects.get(id).filter(|_| claim_of(id).is_some());
        for id in storage.volumes.keys().map(|id| id.untyped()).filter(|id| removed(id).is_some()) {
            self.volumes.entry(id).or_default();
        }
        if self.volumes.is_empty() {
            return;
        }
        let running = plan.vms.iter().filter(|vm| vm.run == Run::Running);
        let mounted: BTreeSet<VmId> =
            running.flat_map(|vm| &vm.mounts).map(|mount| mount.volume.untyped()).collect();
        let incoming: BTreeSet<VmId> = plan.moves.incoming.iter().flat_map(MovePlan::ids).collect();
        for (id, volume) in &mut self.volumes {
            let project = volume.plan.as_ref().map(|plan| &plan.project).or_else(|| removed(id));
            let image = claim_of(id).zip(project).and_then(|(claim, project)| {
                let pool = storage.pools.get(&claim.storage)?.clone();
                Some(Image { pool, project: project.clone(), volume: *id, claim: claim.number })
            });
            let (stored, is_removed) = (&mut volume.stored, image.is_some() && volume.plan.is_none());
            let standby = image.is_some() && incoming.contains(id);
            if stored.planned != image || stored.removed != is_removed || stored.standby != standby {
                stored.standby = standby;
                (stored.planned, stored.removed, stored.deleted) = (image, is_removed, false);
                (volume.failing, volume.lost) = (None, false);
                self.pending.insert(*id);
            }
            if !mounted.contains(id) {
                stored.unwant();
            }
        }
    }

    /// Whether the agent is about to look for the planned image of a volume, or doing so.
    pub fn is_looking_for(&self, id: VmId) -> bool {
        let volume = self.volumes.get(&id).filter(|volume| volume.plan.is_some() && volume.failing.is_none());
        volume.is_some_and(|volume| !volume.stored.is_current())
    }

    /// Has the images of a VM mapped. Returns whether that is a new request.
    pub fn want_images(&mut self, plan: &VmPlan) -> bool {
        let mut is_new = false;
        for id in plan.mounts.iter().map(|mount| mount.volume.untyped()) {
            let Some(volume) = self.volumes.get_mut(&id) else { continue };
            if volume.stored.planned.is_some() && !volume.stored.wanted {
                (volume.stored.wanted, is_new) = (true, true);
                self.pending.insert(id);
            }
        }
        is_new
    }

    /// Lets the images of a VM be unmapped when nothing else has them open.
    pub fn unwant_images(&mut self, plan: &VmPlan) {
        for mount in &plan.mounts {
            self.volumes.entry(mount.volume.untyped()).and_modify(|volume| volume.stored.unwant());
        }
    }
}
