//! Applies commands about lost nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::application::APP_LABEL;
use blixard_api::backup::SubjectKind;
use blixard_api::placement::{Condition, Constraint};
use blixard_api::vm::{Desired, Phase};
use blixard_api::{VmId, VolumeId};

use super::{ENDED_MAX, LossCommand, LossRefusal, NewRemoval, PlannedRestore, RemovalChange, RemovalRecord};
use crate::backup::shortened;
use crate::recovery::RecoveryRefusal;
use crate::standby::StandbyChange;
use crate::{
    Answer, JobCommand, NodeChange, NodeId, NodeRecord, NodeStatus, Observed, Outcome, Refusal, Resource,
    State, VmRecord,
};

impl From<LossRefusal> for Refusal {
    fn from(refusal: LossRefusal) -> Self {
        Self::Loss(refusal)
    }
}

impl State {
    pub(crate) fn run_loss(&mut self, command: &LossCommand, now_ms: u64) -> Outcome {
        let record = match command {
            LossCommand::Begin(new) => self.new_removal(new, now_ms)?,
            LossCommand::Advance { node, revision, change } => {
                let record = self.active_removals().find(|it| (it.node, it.revision) == (*node, *revision));
                let mut record = RemovalRecord::clone(record.ok_or(LossRefusal::Changed)?);
                self.advance_removal(&mut record, change, now_ms)?;
                record
            }
        };
        self.removals.put(record);
        let ended = self.removals.values().filter(|it| it.ended_at_ms.is_some());
        let mut ended: Vec<_> = ended.map(|it| (Reverse(it.revision), it.node)).collect();
        ended.sort_unstable();
        for (_, node) in ended.into_iter().skip(ENDED_MAX) {
            self.removals.remove(&node);
        }
        Ok(Answer::Done)
    }

    /// The record of a node that may be removed as lost.
    ///
    /// # Errors
    /// It answers, the others need it to reach each other, or the records may be outdated.
    pub fn lost_node(&self, node: NodeId) -> Result<&NodeRecord, Refusal> {
        let record = self.node(node).ok_or(Refusal::NoNode(node))?;
        if record.offer.status == NodeStatus::Up {
            return Err(LossRefusal::Answers(record.name.clone()).into());
        }
        if self.is_recovering() {
            return Err(RecoveryRefusal::Paused.into());
        }
        self.check_reachable_without(node)?;
        Ok(record.as_ref())
    }

    fn new_removal(&self, new: &NewRemoval, now_ms: u64) -> Result<RemovalRecord, Refusal> {
        let node = self.lost_node(new.node)?;
        let (mut plans, mut give_up) = (BTreeMap::new(), new.give_up.clone());
        let all = self.exposed_on(new.node);
        // What has another way back is not given up.
        let open: BTreeSet<_> = all.iter().filter(|it| it.needs_decision()).map(|it| it.id).collect();
        give_up.retain(|id| open.contains(id) && !new.restore.contains(id));
        for exposed in all.iter().filter(|it| !give_up.contains(&it.id)) {
            let unagreed = || LossRefusal::Unagreed(exposed.shown());
            if !new.restore.contains(&exposed.id) {
                if exposed.needs_decision() {
                    return Err(unagreed().into());
                }
                continue;
            }
            let backup = exposed.backup.ok_or_else(unagreed)?;
            let id = VmId::from_u128(new.first_id.to_u128().wrapping_add(plans.len() as u128));
            let (project, only) = (exposed.project.clone(), Vec::new());
            let plan = PlannedRestore { id, project, backup: backup.id, only, starts: false };
            let (_, plan) = plans.entry(backup.id).or_insert((backup.at_ms, plan));
            plan.only.push(exposed.subject.clone());
            plan.starts |= self.vm(exposed.id).is_some_and(|vm| vm.is_to_run());
        }
        // A volume comes back before the other VMs that use it, and before an older backup that has it too.
        let mut plans: Vec<(u64, PlannedRestore)> = plans.into_values().collect();
        plans.sort_by_cached_key(|(at_ms, plan)| (self.blockers(new.node, plan).is_empty(), Reverse(*at_ms)));
        Ok(RemovalRecord {
            node: new.node,
            name: node.name.clone(),
            revision: self.revision,
            suspicion: node.offer.suspicion,
            author: new.author.clone(),
            restores: plans.into_iter().map(|(_, plan)| plan).collect(),
            give_up,
            promoted: Default::default(),
            began_at_ms: now_ms,
            ended_at_ms: None,
            problems: Vec::new(),
            notes: new.notes.clone(),
        })
    }

    fn advance_removal(
        &mut self,
        record: &mut RemovalRecord,
        change: &RemovalChange,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let is_lost = self.is_still_lost(record);
        let is_vouched = is_lost && self.node(record.node).is_some_and(|node| node.offer.vouched);
        match change {
            RemovalChange::Vouch if is_lost => {
                self.change_node(record.node, &NodeChange::ForceDown, now_ms)?;
                self.note_version(Resource::Node(record.node));
            }
            RemovalChange::Promote(id) if is_vouched => {
                let copy = self.standby(*id).filter(|copy| copy.source == record.node);
                let promote = copy.ok_or(LossRefusal::Changed)?.change(StandbyChange::Promote);
                if let Err(refusal) = self.run(&promote, now_ms) {
                    record.problems.push(refusal.to_string());
                }
                record.promoted.insert(*id);
            }
            RemovalChange::Unpin(id) if is_vouched => self.unpin(record, *id)?,
            RemovalChange::Rehome(id, to) if is_vouched => self.rehome(record.node, *id, *to, now_ms)?,
            RemovalChange::Forget(ids) if is_vouched => self.forget_lost(record, ids, now_ms)?,
            RemovalChange::Restored(id, problem) => {
                for plan in record.restores.extract_if(.., |plan| plan.id == *id) {
                    let Some(problem) = problem else { continue };
                    let (backup, project, problem) = (plan.backup, &plan.project, shortened(problem));
                    record.problems.push(format!("the backup {backup} in the project {project}: {problem}"));
                    record.problems.extend(self.missing_vms(&plan));
                }
            }
            RemovalChange::End(problem) => {
                record.problems.extend(problem.clone());
                record.problems.extend(record.restores.iter().flat_map(|plan| self.missing_vms(plan)));
                (record.restores, record.ended_at_ms) = (Vec::new(), Some(now_ms));
                record.give_up.clear();
                // The cause of a failed promotion may be repaired, so the next removal tries again.
                record.promoted.clear();
            }
            _ => return Err(LossRefusal::Changed.into()),
        }
        Ok(())
    }

    /// Names the VMs that were removed for a restore which has not happened. No later removal knows them.
    fn missing_vms(&self, plan: &PlannedRestore) -> Vec<String> {
        let PlannedRestore { project, backup, only, .. } = plan;
        let missing =
            only.iter().filter(|it| it.kind == SubjectKind::Vm && self.vm_named(project, &it.name).is_none());
        let text = |vm| {
            format!("{vm} needs: blixard -p {project} backup restore {backup} --only {vm} --skip-existing")
        };
        missing.map(text).collect()
    }

    /// Without the mesh, the VMs of an application reach each other only on one node.
    fn unpin(&mut self, record: &mut RemovalRecord, id: VmId) -> Result<(), Refusal> {
        let vm = self.vm(id).filter(|vm| vm.node == record.node).cloned().ok_or(LossRefusal::Changed)?;
        let application = vm.spec.labels.get(APP_LABEL).filter(|it| !self.spreads(&vm.project, it));
        let sibling = self.vms_of(&vm.project, None).find(|other| {
            application.is_some()
                && other.spec.labels.get(APP_LABEL) == application
                && self.node(other.node).is_some_and(|node| node.works())
        });
        let mut constraints = vm.spec.placement.constraints.clone();
        constraints.retain(|it| !self.names_lost_node(it));
        let beside = sibling.map(|sibling| Condition::Equal(self.node_name(sibling.node)));
        constraints.extend(beside.map(|is| Constraint { key: "node".into(), is }));
        self.rewrite_vm(id, |vm| {
            Arc::make_mut(&mut vm.spec).placement.constraints = constraints;
            vm.generation = vm.generation.saturating_add(1);
        });
        record
            .notes
            .push(format!("the VM {}/{} no longer requires the node {}", vm.project, vm.name, record.name));
        Ok(())
    }

    fn rehome(&mut self, from: NodeId, id: VmId, to: NodeId, now_ms: u64) -> Result<(), Refusal> {
        let may_go =
            |vm: &VmRecord| vm.node == from && !self.ends_with_node(vm) && self.survival(vm).is_some();
        let mut vm = VmRecord::clone(self.vm(id).filter(|vm| may_go(vm)).ok_or(LossRefusal::Changed)?);
        if vm.is_to_run() {
            self.has_room_to_move(&vm, to)?;
            self.put_on(vm, to, false, now_ms)?;
            return Ok(());
        }
        self.may_rest_on(&vm, to)?;
        // A new placement would run a start again that has ended.
        vm.desired = Desired::Stopped;
        let stopped = Observed { phase: Phase::Stopped, ..Observed::nothing(vm.start) };
        vm.observed = stopped.clone();
        self.put_on(vm, to, false, now_ms)?;
        self.rewrite_vm(id, |vm| vm.observed = stopped);
        Ok(())
    }

    fn may_rest_on(&mut self, vm: &VmRecord, node: NodeId) -> Result<(), Refusal> {
        self.view.take(vm.node, vm.id);
        let checked = self.may_stay(&VmRecord { node, ..vm.clone() });
        crate::scheduling::put(&mut self.view, vm);
        checked
    }

    fn forget_lost(&mut self, record: &mut RemovalRecord, ids: &[VmId], now_ms: u64) -> Result<(), Refusal> {
        let all = self.exposed_on(record.node);
        let kept = all.iter().filter(|it| !record.give_up.contains(&it.id)).filter(|it| {
            !record.restores.iter().any(|plan| plan.project == it.project && plan.only.contains(&it.subject))
        });
        if kept.into_iter().any(|it| ids.contains(&it.id)) {
            return Err(LossRefusal::Changed.into());
        }
        for id in ids {
            if let Some(vm) = self.vm(*id).filter(|vm| vm.node == record.node).cloned() {
                // The leader would replace it with one that has an empty disk.
                self.give_up_replica(&vm);
                self.remove_vm(vm);
                let without = self.touch_plan(record.node);
                self.give_away(record.node, without);
            }
        }
        for id in ids {
            let volume = self.volume(VolumeId::from_untyped(*id)).filter(|it| it.node == Some(record.node));
            let Some(volume) = volume.cloned() else { continue };
            // The next run would create an empty volume with this name.
            let jobs = self.jobs().filter(|job| {
                let mounts_it = job.attachments.mounts.iter().any(|mount| mount.volume == volume.name);
                job.project == volume.project && mounts_it && !job.paused && volume.is_listed()
            });
            for job in jobs.cloned().collect::<Vec<_>>() {
                let pause = JobCommand::Pause { id: job.id, paused: true, next_ms: None };
                if self.run_job_command(&pause, now_ms).is_ok() {
                    self.note_version(Resource::Job(job.project.clone(), job.name.clone()));
                    let (project, name) = (&job.project, &job.name);
                    record
                        .notes
                        .push(format!("the job {project}/{name} is paused, because its volume is lost"));
                }
            }
            self.forget_volume(&volume);
        }
        Ok(())
    }
}
