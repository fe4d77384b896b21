//! Adopts a named volume from the stored plan of its host.

use std::sync::Arc;

use blixard_agent_api::{BlobRef, NamedVolumePlan};
use blixard_api::mounts::ANONYMOUS_SUFFIX;
use blixard_api::{VmId, VolumeId};

use super::compare::is_snapshot;
use super::{HostVolume, Note, Subject, other_name};
use crate::volume::Original;
use crate::{NodeId, State, VmRecord, VolumeRecord};

impl State {
    pub(super) fn adopt_volume(&mut self, node: NodeId, host: &HostVolume) {
        let HostVolume { plan, image, stored, .. } = host;
        let (id, image) = (plan.id, *image);
        let known = self.volume(id).cloned();
        let (storage, claim) = stored.as_ref().map_or((None, 0), |(it, _)| (Some(&it.storage), it.number));
        let former = known.as_ref().and_then(|known| known.node);
        let has_moved =
            storage.is_none() && self.is_recovering() && former.is_some_and(|it| self.has_left(it, host));
        let fits = known.as_ref().map_or(
            !plan.project.is_empty() && !self.has_disk_id(plan.id.untyped()),
            |known| {
                (plan.project.is_empty() || known.project == plan.project)
                    && known.node.is_none_or(|it| {
                        known.storage.as_ref() == storage && (it == node || claim > 0 || has_moved)
                    })
            },
        );
        let fits = fits && !self.was_removed(plan.id.untyped());
        if !fits || !stored.as_ref().is_none_or(|(claim, pool)| self.adopt_storage(&claim.storage, pool)) {
            return self.note(Subject::Node(node), Note::LeftOut(format!("{}/{}", plan.project, plan.name)));
        }
        if known.as_ref().is_some_and(|known| !self.takes_claim(known, node, claim)) {
            return;
        }
        self.confirm(node, plan.id.untyped());
        self.settle(&Subject::Volume(id), |note| {
            matches!(note, Note::Missing | Note::Unclaimed | Note::Yielded(_))
        });
        let mut volume = known.as_deref().cloned().unwrap_or_else(|| self.newer_volume(node, plan, image));
        (volume.node, volume.name) = (Some(node), plan.name.clone());
        (volume.storage, volume.claim) = (storage.cloned(), storage.map_or(0, |_| volume.claim.max(claim)));
        // A stored volume becomes a snapshot when it is replaced.
        volume.snapshot |= storage.is_some() && is_snapshot(plan);
        volume.size_mib = volume.size_mib.max(plan.size_bytes >> 20);
        volume.exists |= plan.exists;
        if image.is_some() && volume.base_image().map(|it| it.blob) != image {
            volume.root_image = image.map(Into::into);
        }
        let note = self.claim_name(node, &mut volume).or(match known {
            None => Some(Note::New),
            Some(known) => (known.name != volume.name || known.size_mib != volume.size_mib)
                .then(|| Note::Adopted("name or size".into())),
        });
        if let Some(note) = note {
            self.note(Subject::Volume(id), note);
        }
        let (project, name) = (volume.project.clone(), volume.name.clone());
        self.replace_volume(volume);
        if !self.storages.is_empty() {
            self.follow_volume(&project, &name);
        }
        self.fit_quota(&project);
    }

    /// Whether a local volume of a plan that is newer than the state has moved away from the node `former`.
    /// That node's host has confirmed it if it has missed the handover.
    fn has_left(&self, former: NodeId, host: &HostVolume) -> bool {
        let is_later =
            |(id, epoch): &(VmId, u64)| self.vm(*id).is_some_and(|vm| vm.node == former && vm.epoch < *epoch);
        self.is_unconfirmed(host.plan.id.untyped())
            || host.users.iter().any(is_later)
            // Snapshots and unused volumes have no epoch.
            || self.was_sent_before(former, host.plan.id.untyped(), host.at)
    }

    fn newer_volume(&self, node: NodeId, plan: &NamedVolumePlan, image: Option<BlobRef>) -> VolumeRecord {
        let id = plan.id;
        VolumeRecord {
            copy_of: self.original_of(plan, image.filter(|_| is_snapshot(plan))),
            snapshot: is_snapshot(plan),
            import: plan.import,
            shared: plan.shared,
            ..self.empty_volume(id, &plan.project, plan.name.clone(), 0, (node, None))
        }
    }

    /// A plan names the original only until the copy exists. After that, the name of a snapshot shows it.
    fn original_of(&self, plan: &NamedVolumePlan, image: Option<BlobRef>) -> Option<Original> {
        let source = plan.name.split_once('@').map(|(source, _)| source);
        let by_name = || {
            let volume = self.volume_named(&plan.project, source?);
            let volume =
                volume.filter(|it| image.is_none() || it.base_image().is_some()).map(|it| it.id.untyped());
            let vm = self
                .vm_named(&plan.project, source?)
                .filter(|vm| vm.has_own_volume || vm.root_volume().is_none())
                .map(|vm| vm.id);
            // The VM of a snapshot may have been removed.
            if image.is_some() { vm.or(volume).or(Some(plan.id.untyped())) } else { volume.or(vm) }
        };
        let id = plan.copy_of.or(plan.saved.map(|saved| saved.snapshot)).or_else(by_name)?;
        let is_volume = id != plan.id.untyped() && self.volume(VolumeId::from_untyped(id)).is_some();
        let is_vm = !is_volume && (image.is_some() || self.vm(id).is_some());
        let name = source.unwrap_or_default().to_owned();
        Some(Original { is_vm, saved: plan.saved, ..Original::of(id, &name, image.map(Into::into)) })
    }

    /// Frees the name of a volume, or gives it another one if a confirmed volume has that name.
    fn claim_name(&mut self, node: NodeId, volume: &mut VolumeRecord) -> Option<Note> {
        let rival =
            self.volume_named(&volume.project, &volume.name).filter(|it| it.id != volume.id).cloned()?;
        let is_unconfirmed = self.is_unconfirmed(rival.id.untyped());
        let is_near = rival.node == Some(node) || (rival.storage.is_some() && volume.storage.is_some());
        // VMs that were created for this host after the recovery also mean the volume that it has.
        if rival.node.is_none() || (is_near && (is_unconfirmed || !rival.exists)) {
            volume.labels.clone_from(&rival.labels);
            self.confirm(rival.node.unwrap_or(node), rival.id.untyped());
            self.set_aside(&rival, volume.id);
            return Some(Note::Adopted("the newer volume with this name".into()));
        }
        let note = Note::Yielded(format!("its name {}", rival.name));
        let free = |id: VolumeId| {
            other_name(&rival.name, id.untyped(), |name| self.volume_named(&rival.project, name).is_some())
        };
        // A VM that moves gets a new anonymous volume, and a host that was cut off still lists the old one.
        let has_moved = self.is_recovering()
            && rival.node != Some(node)
            && volume.name.ends_with(ANONYMOUS_SUFFIX)
            && volume.id > rival.id;
        if !is_unconfirmed && !has_moved {
            volume.name = free(volume.id);
            return Some(note);
        }
        let name = free(rival.id);
        self.replace_volume(VolumeRecord { name, ..VolumeRecord::clone(&rival) });
        self.note(Subject::Volume(rival.id), note);
        None
    }

    /// Stores a record. Its VMs follow a change of its name.
    fn replace_volume(&mut self, volume: VolumeRecord) {
        // The VMs of a stored volume that has become a snapshot mount its replacement.
        let is_renamed =
            |old: &&Arc<VolumeRecord>| old.name != volume.name && old.snapshot == volume.snapshot;
        if let Some(before) = self.volume(volume.id).filter(is_renamed).cloned() {
            for user in self.users_of(&before.project, &before.name).cloned().collect::<Vec<_>>() {
                let mut vm = VmRecord::clone(&user);
                let mounts = Arc::make_mut(&mut vm.attachments).mounts.iter_mut();
                mounts
                    .filter(|it| it.volume == before.name)
                    .for_each(|it| it.volume.clone_from(&volume.name));
                self.put_adopted_vm(vm);
            }
        }
        self.put_volume(volume);
    }
}
