//! Temporary snapshots, through which an attempt reads volumes that others write to.
//!
//! The command that creates the VM of an attempt also creates its snapshots, and the command that removes the
//! VM removes them. So no failure leaves one behind. No other VM can mount a snapshot, so the mount shows
//! which VM owns it.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_agent_api::plan::MOUNTS_MAX;
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::job::JOB_LABEL;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::VmSpec;
use blixard_api::{VmId, VolumeId};

use crate::project::usage;
use crate::storage::StorageRefusal;
use crate::vm::apply::Place;
use crate::volume::apply::disk_usage;
use crate::{Answer, JobRecord, MountNeeds, NewVolume, Outcome, Refusal, State, VmRecord, VolumeRecord};

impl State {
    /// The mounts for which the next attempt of a job gets snapshots, with their volumes.
    pub(super) fn mounts_to_snapshot<'a>(&'a self, job: &'a JobRecord) -> Vec<(Mount, &'a VolumeRecord)> {
        let read = job.attachments.disks().into_iter().filter(|mount| mount.read_only);
        read.filter_map(|mount| self.volume_named(&job.project, &mount.volume).map(|it| (mount, it.as_ref())))
            .filter(|(_, volume)| volume.node.is_some() && self.has_writer(volume))
            .collect()
    }

    /// Stopped VMs and jobs count too, because a reader of the volume itself would keep them from starting.
    fn has_writer(&self, volume: &VolumeRecord) -> bool {
        let writes = |attachments: &Attachments| {
            attachments.mounts.iter().any(|mount| mount.volume == volume.name && mount.writes())
        };
        self.users_of(&volume.project, &volume.name).any(|vm| writes(&vm.attachments))
            || self.jobs_of(&volume.project, None).any(|job| job.creates_vms() && writes(&job.attachments))
    }

    /// What the volumes and snapshots of a job's next attempt require of its node.
    ///
    /// # Errors
    /// [`Refusal::Volume`] if no VM can have these volumes together.
    pub fn attempt_needs(&self, job: &JobRecord) -> Result<MountNeeds, Refusal> {
        let mut needs = self.locate_mounts(
            &job.project,
            &job.attachments,
            job.spec.disk_mib,
            job.spec.storage.as_deref(),
        )?;
        let sizes = self.mounts_to_snapshot(job).into_iter().map(|(_, volume)| volume.local_mib());
        needs.disk_mib = sizes.fold(needs.disk_mib, u64::saturating_add);
        Ok(needs)
    }

    /// Creates the VM of an attempt with its snapshots. They reach the agent in one plan, so it copies the
    /// volumes of one writer at the same moment.
    pub(super) fn create_attempt(
        &mut self,
        job: &JobRecord,
        (id, name): (VmId, &str),
        spec: &VmSpec,
        place: Place,
        now_ms: u64,
    ) -> Outcome {
        let mut direct = job.attachments.clone();
        // A volume may have been moved since the job was created.
        for mount in
            direct.mounts.iter_mut().filter(|it| self.volume_named(&job.project, &it.volume).is_some())
        {
            mount.storage = None;
        }
        let (mut snapshots, mut mounts) = (Vec::new(), Vec::new());
        for (number, (mount, volume)) in (1_u128..).zip(self.mounts_to_snapshot(job)) {
            let new = NewVolume {
                id: VolumeId::from_u128(id.to_u128() ^ number),
                project: job.project.clone(),
                name: format!("{}@job-{:08x}", volume.name, id.to_u128() & 0xffff_ffff),
                size_mib: None,
                node: Some(place.node),
                labels: BTreeMap::from([(JOB_LABEL.to_owned(), job.name.clone())]),
                copy_of: Some(volume.id.untyped()),
                snapshot: true,
                import: false,
                kept: false,
                grows: false,
                replace: false,
                shared: false,
                storage: None,
                standby_ms: None,
            };
            snapshots.push(self.record_for(&new, now_ms)?.0);
            let moved = direct.mounts.extract_if(.., |other| other.volume == mount.volume);
            mounts.extend(moved.map(|other| Mount { volume: new.name.clone(), ..other }));
        }
        if snapshots.is_empty() {
            return self.create_vm(id, &job.project, name, (spec, &direct), place, now_ms);
        }
        if self.vms.contains_key(&id) {
            return Err(Refusal::IdTaken(id));
        }
        self.check_init_of_job(&job.project, spec, &job.attachments)?;
        let needs = self.attempt_needs(job)?;
        let new_mib = snapshots.iter().map(|new| new.size_mib).fold(needs.missing_mib(), u64::saturating_add);
        self.check_usage(&job.project, usage(spec).plus(disk_usage(new_mib)))?;
        let count = job.attachments.disks().len() + usize::from(needs.has_own_volume);
        if count > MOUNTS_MAX && needs.has_own_volume {
            return Err(StorageRefusal::TooManyMounts(MOUNTS_MAX - 1).into());
        }
        // The stored original of a snapshot may come to the node too.
        self.check_count(place.node, count + snapshots.iter().filter(|new| new.storage.is_some()).count())?;
        self.check_disk(place.node, needs.disk_mib, if needs.has_own_volume { 0 } else { spec.disk_mib })?;
        let mut spec = spec.clone();
        if self.must_wait(&job.project, &spec, &job.attachments) {
            spec.placement.on_node_loss = OnNodeLoss::Wait;
        }
        self.create_vm(id, &job.project, name, (&spec, &direct), place, now_ms)?;
        for snapshot in snapshots {
            self.add_volume(snapshot);
        }
        let mut vm = self.changeable(id, None)?;
        Arc::make_mut(&mut vm.attachments).mounts.extend(mounts);
        Ok(Answer::Vm { vm: self.replace_vm(vm), created: false })
    }

    /// The VM that owns this volume, if it is a temporary snapshot.
    pub(crate) fn owner_of_snapshot(&self, volume: &VolumeRecord) -> Option<&Arc<VmRecord>> {
        self.users_of(&volume.project, &volume.name).next().filter(|_| volume.snapshot)
    }

    fn temporary_snapshots<'a>(&'a self, vm: &'a VmRecord) -> impl Iterator<Item = &'a Arc<VolumeRecord>> {
        let mounts = vm.attachments.disks().into_iter();
        mounts
            .filter_map(|mount| self.volume_named(&vm.project, &mount.volume))
            .filter(|volume| volume.snapshot)
    }

    /// Why a snapshot for this VM has failed. The VM cannot start without it.
    pub(super) fn snapshot_problem(&self, vm: &VmRecord) -> Option<String> {
        self.temporary_snapshots(vm).filter(|snapshot| !snapshot.exists).find_map(|snapshot| {
            Some(format!("the snapshot {:?} has failed: {}", snapshot.name, snapshot.problem.as_ref()?))
        })
    }

    /// Removes the snapshots of a VM that is being removed. The agent deletes them when the VM has ended.
    pub(crate) fn remove_temporary_snapshots(&mut self, vm: &mut VmRecord) {
        let snapshots: Vec<_> = self.temporary_snapshots(vm).cloned().collect();
        for snapshot in snapshots {
            self.unmount(vm, &snapshot.name);
            self.touch_plan(vm.node);
            let removed_since = self.touch_plan_of(&snapshot).max(1);
            self.put_volume(VolumeRecord { removed_since, ..snapshot.as_ref().clone() });
        }
    }
}
