//! Begins and ends the recovery, and ends the comparison of a host.

use blixard_api::application::APP_LABEL;
use blixard_api::job::RunPhase;
use blixard_api::removal::KeepDisk;
use blixard_api::restore::FinishRestore;
use blixard_api::vm::Desired;
use blixard_api::{ProjectStr, VmId, VolumeId};

use super::{NewerPlan, Note, RecoveryCommand, RecoveryRecord, RecoveryRefusal, Subject, UnheardRecord};
use crate::{Answer, JobCommand, NodeId, Outcome, Resource, State, VmRecord, VolumeCommand, VolumeRecord};

impl State {
    /// Outside the log: begins a new incarnation in the recovered state, at this revision.
    pub fn begin_recovery(&mut self, revision: u64, now_ms: u64) {
        let older_revision = self.revision;
        self.recovery.put(RecoveryRecord { revision, older_revision, ..RecoveryRecord::default() });
        self.forget_import();
        self.await_hosts();
        self.drop_moves();
        self.now_ms = now_ms;
        self.drop_node_moves();
        self.drop_expiries();
        self.withdraw_all_addresses(revision);
        self.begin_incarnation(revision, now_ms);
        // A run without a node may have begun on any host.
        self.drop_runs(now_ms, |_, vm| vm.is_none_or(|vm| vm.unlisted_since > 0));
        for mut node in self.nodes().map(|node| node.as_ref().clone()).collect::<Vec<_>>() {
            // The operator may have ended the drain, and the host may have returned.
            (node.offer.drain_grace_is_default, node.offer.vouched) = (false, false);
            if node.offer.drain_grace_ms.take().is_some() {
                self.note(Subject::Node(node.id), Note::DrainEnded);
            }
            self.put_node(node);
        }
        // Newer VMs have got the next addresses, and their hosts may answer late.
        self.skip_next_addresses();
        self.outdate_standbys();
    }

    /// Begins the recovered state in a cluster that imports a backup. Its hosts have nothing to adopt.
    pub(crate) fn begin_recovery_on_empty_hosts(&mut self) {
        let (revision, older_revision) = (self.revision, self.revision);
        self.recovery.put(RecoveryRecord { revision, older_revision, ..RecoveryRecord::default() });
        self.touch_all_plans();
    }

    /// Withholds the plans of all nodes until their hosts are compared with the plans that they have now.
    fn await_hosts(&mut self) {
        for node in self.nodes().cloned().collect::<Vec<_>>() {
            // The host may not have answered since an earlier recovery.
            let earlier = self.unheard.get(&node.id);
            let volumes = self.volumes_on(node.id).map(|volume| volume.id.untyped());
            let host = UnheardRecord {
                node: node.id,
                name: node.name.clone(),
                generation: earlier.map_or(node.plan_generation, |host| host.generation),
                awaited: self.vms_on(node.id).map(|vm| vm.id).chain(volumes).collect(),
                ..UnheardRecord::default()
            };
            self.unheard.put(host);
        }
    }

    pub(crate) fn run_recovery(&mut self, command: &RecoveryCommand, now_ms: u64) -> Outcome {
        let was_open = self.awaits_operator();
        match command {
            RecoveryCommand::Await(node, names) => self.await_newer_hosts(*node, names),
            RecoveryCommand::Hold(node, at, groups) => self.hold_moves(*node, *at, groups),
            RecoveryCommand::Volumes(node, volumes) => {
                for volume in volumes {
                    if self.begin_adoption(*node, volume.plan.id.untyped()) {
                        self.adopt_volume(*node, volume);
                    }
                }
            }
            RecoveryCommand::Vms(node, vms) => {
                for vm in vms {
                    if self.begin_adoption(*node, vm.plan.vm) {
                        self.adopt_vm(*node, vm, now_ms);
                    }
                }
            }
            RecoveryCommand::Records(node, at, records) => {
                if self.nodes.contains_key(node) && self.is_unheard(*node) {
                    records.iter().for_each(|record| self.adopt_record(*node, *at, record));
                }
            }
            RecoveryCommand::Compared { node, newer } => self.end_comparison(*node, newer.as_ref()),
            RecoveryCommand::Finish(options) => self.finish_recovery(options, now_ms)?,
        }
        if was_open != self.awaits_operator() {
            self.touch_all_plans();
        }
        Ok(Answer::Done)
    }

    /// Returns false for a repetition.
    fn begin_adoption(&mut self, node: NodeId, id: VmId) -> bool {
        self.nodes.contains_key(&node) && self.unheard.edit(node).is_some_and(|host| host.adopted.insert(id))
    }

    fn end_comparison(&mut self, node: NodeId, newer: Option<&NewerPlan>) {
        match newer.filter(|_| self.is_unheard(node)) {
            Some(NewerPlan { is_partial: true, .. }) => self.note(Subject::Node(node), Note::PartialMemo),
            Some(NewerPlan { revision: Some(at), selected, .. }) => {
                self.follow_omissions(node, *at, selected)
            }
            _ => {}
        }
        let Some(host) = self.unheard.remove(&node) else { return };
        self.note_standby_node(node);
        // A host that has joined again has another number.
        let is_earlier = |other: &UnheardRecord| other.name == host.name && other.node < node;
        self.unheard.edit_where(is_earlier).for_each(|other| other.is_given_up = true);
        if let Some(newer) = newer {
            host.awaited.iter().for_each(|id| self.note_missing(node, *id));
            self.drop_sent_vms(node);
            self.adopt_access(&newer.networks, newer.revision.unwrap_or(0));
            self.adopt_pools(&newer.pools);
            self.drop_unfinished_rollouts();
            let unknown = self.unknown_content(newer.blobs.iter());
            if let Some(recovery) = self.recovery.edit(()) {
                recovery.content.extend(unknown);
            }
            // The agent is ahead of the new generations if the same backup was restored before.
            let base = newer.generation.saturating_add(1).saturating_sub(self.revision);
            self.raise_plan_base(node, base);
        }
        let guests = self.vms_on(node).filter(|vm| !vm.secrets().is_empty() && vm.observed.guest_ready);
        let guests: Vec<_> = guests.map(|vm| (vm.id, vm.observed.start)).collect();
        if let Some(recovery) = self.recovery.edit(()) {
            recovery.guests.extend(guests);
        }
        let first = self.touch_plan(node);
        self.give_away(node, first);
    }

    /// Takes a VM or volume off the plan of a host that no longer has it. It was removed, or has moved.
    pub(super) fn note_missing(&mut self, node: NodeId, id: VmId) {
        if let Some(vm) = self.vms.get(&id).filter(|vm| vm.node == node && vm.unlisted_since == 0).cloned() {
            self.settle(&Subject::Vm(id), |note| matches!(note, Note::Stopped(_)));
            self.note(Subject::Vm(id), Note::Missing);
            self.drop_rollout_of(&vm);
            // It may have run since, so it must not start with an empty disk.
            self.put_adopted_vm(super::vms::halted(VmRecord { has_volume: true, ..VmRecord::clone(&vm) }));
        }
        let id = VolumeId::from_untyped(id);
        if let Some(volume) = self.volume(id).filter(|volume| volume.removed_since == 0).cloned() {
            // The agent must not create an empty one for a VM that mounts it.
            self.put_volume(VolumeRecord { exists: true, ..VolumeRecord::clone(&volume) });
            self.note(
                Subject::Volume(id),
                if volume.storage.is_some() { Note::Unclaimed } else { Note::Missing },
            );
        }
    }

    fn finish_recovery(&mut self, options: &FinishRestore, now_ms: u64) -> Result<(), RecoveryRefusal> {
        if !self.awaits_operator() {
            return Ok(());
        }
        self.check_decided(options)?;
        if self.is_recovering() && !self.unheard.is_empty() {
            // The host may have made all attempts, or all steps.
            self.drop_runs(now_ms, |state, vm| vm.is_some_and(|vm| state.is_awaited(vm.node, vm.id)));
            self.drop_unfinished_rollouts();
        }
        let unclaimed = self.unclaimed_volumes();
        // VMs come before the volumes that they mount. What cannot be removed stays as a stopped VM or as a
        // lost volume.
        for subject in self.differences.keys().cloned().collect::<Vec<_>>() {
            match subject {
                Subject::Vm(id) if self.is_missing_vm(id) => {
                    self.begin_removal(id, true, Some(KeepDisk::Stays), None).ok();
                }
                Subject::Volume(id) if self.is_missing_volume(id) => {
                    let delete = VolumeCommand::Delete { id, snapshots: false, if_generation: None };
                    self.run_volume(&delete, now_ms).ok();
                }
                _ => {}
            }
            self.differences.remove(&subject);
        }
        self.unheard.edit_where(|host| !host.is_given_up).for_each(|host| host.is_given_up = true);
        self.start_waiting();
        self.forget_import();
        if let Some(recovery) = self.recovery.edit(()) {
            recovery.finished_at_ms.get_or_insert(now_ms);
            recovery.content.clear();
            recovery.guests.clear();
            recovery.known_at.clear();
            recovery.pending_access.clear();
        }
        unclaimed.into_iter().for_each(|id| self.reclaim(id));
        Ok(())
    }

    /// Ends runs without another attempt. `is_unsure` gets the VM of a run that has one.
    fn drop_runs(&mut self, now_ms: u64, is_unsure: impl Fn(&Self, Option<&VmRecord>) -> bool) {
        let runs = self.jobs().flat_map(|job| job.active().map(move |run| (job.id, run)));
        let unsure = runs.filter(|(_, run)| {
            let vm = run.vm.filter(|_| run.run.phase == RunPhase::Running).and_then(|vm| self.vm(vm));
            is_unsure(self, vm.map(AsRef::as_ref))
        });
        for (id, run) in unsure.map(|(id, run)| (id, run.run.number)).collect::<Vec<_>>() {
            let reason = "the cluster was restored, and does not know whether it has run".to_owned();
            self.run_job_command(&JobCommand::Stop { id, run, reason }, now_ms).ok();
            self.note(Subject::Job(id), Note::RunDropped(run));
        }
    }

    fn drop_unfinished_rollouts(&mut self) {
        for record in
            self.rollouts().filter(|record| record.ended_at_ms.is_none()).cloned().collect::<Vec<_>>()
        {
            self.drop_rollout(&record.project, record.name());
        }
    }

    /// Stops maintaining the application of a VM that has changed since the older state.
    pub(super) fn drop_rollout_of(&mut self, vm: &VmRecord) {
        if let Some(application) = vm.spec.labels.get(APP_LABEL) {
            self.drop_rollout(&vm.project, application);
        }
    }

    /// A rollout of the older state would take back what was deployed since.
    fn drop_rollout(&mut self, project: &ProjectStr, name: &str) {
        if self.rollout(project, name).is_some_and(|record| self.is_before_recovery(record.id)) {
            self.forget_rollout(project, name);
            self.note(Subject::Application(project.to_owned(), name.to_owned()), Note::Unmaintained);
        }
    }

    /// Raises a quota to what the project uses. The newer state had allowed that.
    pub(super) fn fit_quota(&mut self, project: &ProjectStr) {
        let (mut quota, used) = (self.quota(project), self.usage(project));
        if quota.passed_by(&used).is_none() {
            return;
        }
        for (limit, used) in [
            (&mut quota.vms, used.vms),
            (&mut quota.vcpus, used.vcpus),
            (&mut quota.memory_mib, used.memory_mib),
            (&mut quota.disk_mib, used.disk_mib),
        ] {
            *limit = limit.map(|limit| limit.max(used));
        }
        self.set_quota(project, &quota).ok();
        self.note_version(Resource::Quota(project.to_owned()));
        self.note(Subject::Quota(project.to_owned()), Note::QuotaRaised);
    }

    /// Whether a user has removed this VM or volume while its host was not compared.
    pub(super) fn was_removed(&self, id: VmId) -> bool {
        match (self.vm(id), self.volume(VolumeId::from_untyped(id))) {
            (Some(vm), _) => vm.desired == Desired::Gone,
            (_, Some(volume)) => volume.removed_since > 0,
            _ => self.unheard.values().any(|host| host.awaited.contains(&id)),
        }
    }
}
