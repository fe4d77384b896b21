//! Adopts a VM from the stored plan of its host.
//!
//! Two VMs may claim the same name, address, port or volume. A record that no host has confirmed gives way,
//! because the plan is newer. Otherwise the VM of the plan gives way.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_agent_api::{Run, VmPlan};
use blixard_api::VmId;
use blixard_api::application_spec::DATA;
use blixard_api::attachments::Mount;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::{Desired, Phase};

use super::{HostVm, Note, Order, Subject, config, other_name};
use crate::network::ports::PortIndex;
use crate::vm::apply::note_begin;
use crate::{Fork, NodeId, Observed, State, Upkeep, VmRecord};

impl State {
    pub(super) fn adopt_vm(&mut self, node: NodeId, host: &HostVm, now_ms: u64) {
        let (plan, subject) = (&host.plan, Subject::Vm(host.plan.vm));
        let known = self.vm(plan.vm).cloned();
        // Its earlier host was cut off when it moved, and has got a plan with it again.
        let is_twice = known.as_ref().is_some_and(|vm| !self.is_unconfirmed(vm.id) && vm.unlisted_since == 0);
        // The hosts of far volumes may answer later.
        let mounts = host.far.clone().or_else(|| self.mounts_of(node, plan));
        let Some(mounts) = mounts.filter(|_| self.may_adopt(plan, is_twice)) else {
            return self.note(Subject::Node(node), Note::LeftOut(format!("{}/{}", plan.project, plan.name)));
        };
        let mut vm = known.as_deref().cloned().unwrap_or_else(|| self.newer_vm(node, plan, now_ms));
        // A suspended fork has got these from a start of which its host has not heard yet.
        let is_resumed = plan.start.0 == 0 && vm.fork.is_some_and(|fork| fork.with_volumes);
        let mounts = if is_resumed { vm.attachments.mounts.clone() } else { mounts };
        self.adopt_nics(&mut vm, host);
        let has_run_twice = is_twice && !self.is_held(vm.id);
        let held_order = self.held_order(vm.node, vm.id).filter(|_| vm.node != node);
        let order = self.confirm(vm.node, vm.id).or(held_order);
        self.settle(&subject, |note| {
            matches!(note, Note::Missing | Note::Yielded(_) | Note::Displaced(_) | Note::Stopped(_))
        });
        adopt_start(&mut vm, node, host);
        self.adopt_image(&vm, plan, now_ms);
        for note in self.adopt_config(&mut vm, host, mounts) {
            self.note(subject.clone(), note);
        }
        self.adopt_storages(&mut vm);
        self.adopt_growing(&mut vm, &plan.growing);
        if known.is_none() {
            // It may be the attempt of a job, or be linked to other VMs. A plan shows neither.
            Arc::make_mut(&mut vm.spec).placement.on_node_loss = OnNodeLoss::Wait;
        }
        if known.as_ref().is_none_or(|known| known.upkeep.adopted_start == Some(vm.start)) {
            vm.upkeep.adopted_start = Some(vm.start);
        }
        self.note_changes(known.as_deref(), &vm);
        self.follow_order(&mut vm, order);
        if let Some(known) = known.as_ref().filter(|_| has_run_twice) {
            let why = format!("{} had an older copy, whose disk is kept", self.node_name(known.node));
            self.hold_back(&mut vm, why);
        }
        if vm.desired == Desired::Running && self.is_far_from_volumes(&vm) {
            self.hold_back(&mut vm, "another host has got one of its volumes since".into());
        }
        if vm.nics().count() < plan.nics().count() {
            self.hold_back(&mut vm, "another network has its subnet; it has left its own".into());
        }
        self.settle_claims(&mut vm);
        self.displace_services(&vm);
        self.start_interrupted(&mut vm);
        let project = vm.project.clone();
        self.put_adopted_vm(vm);
        self.adopt_outbound(&project, host);
        self.fit_quota(&project);
    }

    fn may_adopt(&self, plan: &VmPlan, is_twice: bool) -> bool {
        let fits = match self.vm(plan.vm) {
            Some(vm) if vm.project != plan.project && !plan.project.is_empty() => false,
            // After the end of the recovery, users rely on the copy that the cluster runs.
            Some(vm) if is_twice => plan.epoch.0 > vm.epoch && self.is_recovering(),
            Some(vm) if vm.unlisted_since > 0 => (plan.epoch.0, plan.start.0) > (vm.epoch, vm.start),
            Some(vm) => plan.epoch.0 >= vm.epoch,
            None => !plan.project.is_empty() && !self.has_disk_id(plan.vm),
        };
        fits && !self.was_removed(plan.vm)
    }

    /// `None` if one of the volumes was not adopted.
    fn mounts_of(&self, node: NodeId, plan: &VmPlan) -> Option<Vec<Mount>> {
        let mounts = plan.mounts.iter().map(|mount| {
            let volume = self.volume(mount.volume)?;
            let is_ours = plan.project.is_empty() || volume.project == plan.project;
            let is_near = volume.node == Some(node) || volume.storage.is_some();
            (is_ours && is_near && volume.removed_since == 0).then(|| Mount {
                volume: volume.name.clone(),
                path: mount.path.clone(),
                read_only: mount.read_only,
                size_mib: None,
                ..Mount::default()
            })
        });
        mounts.collect()
    }

    /// The record with which the adoption of an unknown VM begins.
    fn newer_vm(&mut self, node: NodeId, plan: &VmPlan, now_ms: u64) -> VmRecord {
        let mut vm = config::content(plan).vm(plan.vm, &plan.project, &plan.name, node, now_ms);
        // A VM that was created again must stay a part of its application.
        if let Some(earlier) =
            self.vm_named(&plan.project, &plan.name).filter(|vm| self.is_unconfirmed(vm.id))
        {
            let spec = Arc::make_mut(&mut vm.spec);
            (spec.labels, spec.restart) = (earlier.spec.labels.clone(), earlier.spec.restart.clone());
            // Without this label, an application keeps the disk of a VM that it removes.
            spec.labels.remove(DATA);
            let attachments = Arc::make_mut(&mut vm.attachments);
            attachments.aliases.clone_from(&earlier.attachments.aliases);
            attachments.more_nics.clone_from(&earlier.attachments.more_nics);
            attachments.links.clone_from(&earlier.attachments.links);
        }
        // The next run of a job must not need the name of this VM.
        if let Some((job, run)) = plan.name.rsplit_once('-')
            && let (Some(id), Ok(run)) =
                (self.job_named(&plan.project, job).map(|job| job.id), run.parse::<u32>())
        {
            self.skip_run(id, run.into());
        }
        vm
    }

    fn note_changes(&mut self, known: Option<&VmRecord>, vm: &VmRecord) {
        let Some(known) = known else { return self.note(Subject::Vm(vm.id), Note::New) };
        let size = |vm: &VmRecord| (vm.spec.vcpus, vm.spec.memory_mib, vm.spec.disk_mib);
        let changes = [
            ("name", known.name != vm.name),
            ("node", known.node != vm.node),
            ("disk", known.epoch != vm.epoch),
            ("a later start", known.start < vm.start),
            ("stopped", known.desired != vm.desired && vm.desired == Desired::Stopped),
            ("image", known.pins.image != vm.pins.image),
            ("kernel", known.pins.initramfs != vm.pins.initramfs || known.spec.cmdline != vm.spec.cmdline),
            ("sizes", size(known) != size(vm)),
            ("workload", known.workload != vm.workload || known.health != vm.health),
            ("address", !known.nics().eq(vm.nics())),
            ("ports, volumes or limits", known.attachments != vm.attachments),
            ("--on-node-loss", known.spec.placement != vm.spec.placement),
        ];
        let changes: Vec<_> =
            changes.into_iter().filter_map(|(what, differs)| differs.then_some(what)).collect();
        if !changes.is_empty() {
            self.note(Subject::Vm(vm.id), Note::Adopted(changes.join(", ")));
        }
        if known.wanted() != vm.wanted() || known.name != vm.name {
            self.drop_rollout_of(vm);
        }
    }

    fn follow_order(&self, vm: &mut VmRecord, order: Option<Order>) {
        match order {
            Some(Order::Stop) => vm.desired = Desired::Stopped,
            Some(Order::Start) if vm.desired == Desired::Running && !vm.has_ended() => {}
            Some(_) if !self.is_incomplete(vm.id) => self.begin_by_user(vm),
            _ => {}
        }
    }

    /// Stops a VM until the operator starts it. With another start, the agent does not thaw it for that.
    pub(super) fn hold_back(&mut self, vm: &mut VmRecord, why: String) {
        if vm.desired == Desired::Running {
            *vm = halted(VmRecord { start: vm.next_start(), ..vm.clone() });
        }
        self.note(Subject::Vm(vm.id), Note::Stopped(why));
    }

    /// Leaves each thing that this VM and others claim to one of them.
    fn settle_claims(&mut self, vm: &mut VmRecord) {
        for id in self.rivals(vm) {
            let Some(rival) = self.vm(id).cloned() else { continue };
            // A VM that was created for this host after the recovery has not run yet.
            let is_unsent = rival.node == vm.node
                && self.unheard.get(&vm.node).is_some_and(|it| !it.adopted.contains(&id));
            if is_unsent || self.is_unconfirmed(id) || rival.desired == Desired::Gone {
                let mut rival = VmRecord::clone(&rival);
                self.give_way(&mut rival, vm);
                self.put_adopted_vm(rival);
            } else {
                self.give_way(vm, &rival);
            }
        }
    }

    fn rivals(&self, vm: &VmRecord) -> BTreeSet<VmId> {
        let mut ids: BTreeSet<VmId> =
            self.vm_named(&vm.project, &vm.name).map(|it| it.id).into_iter().collect();
        ids.extend(vm.nics().filter_map(|nic| self.hosts_in(&nic.network)?.get(&nic.host)));
        ids.extend(vm.attachments.ports.iter().flat_map(|port| self.ports.owners(port)));
        let users = vm.attachments.mounts.iter().flat_map(|mount| self.users_of(&vm.project, &mount.volume));
        ids.extend(users.filter(|user| share_a_volume(self, vm, user)).map(|user| user.id));
        let has_moved = self.vm(vm.id).is_some_and(|known| known.epoch != vm.epoch);
        if has_moved && !vm.spec.placement.anti_affinity.is_empty() {
            ids.extend(self.vms_on(vm.node).filter(|other| share_a_group(vm, other)).map(|other| other.id));
        }
        ids.remove(&vm.id);
        ids
    }

    fn give_way(&mut self, vm: &mut VmRecord, to: &VmRecord) {
        let mut lost = Vec::new();
        if (&vm.project, &vm.name) == (&to.project, &to.name) {
            lost.push(format!("its name {}", vm.name));
            vm.name = other_name(&vm.name, vm.id, |name| self.vm_named(&vm.project, name).is_some());
        }
        let mut theirs = PortIndex::default();
        theirs.add(to);
        let (id, count) = (vm.id, vm.attachments.ports.len());
        Arc::make_mut(&mut vm.attachments).ports.retain(|port| theirs.taken(port, id).is_none());
        if vm.attachments.ports.len() < count {
            lost.push("some of its ports".into());
        }
        if share_a_group(vm, to) {
            Arc::make_mut(&mut vm.spec).placement.anti_affinity.clear();
            lost.push("its place, so it has left its anti-affinity groups".into());
        }
        for what in lost {
            self.note(Subject::Vm(id), Note::Yielded(what));
        }
        if self.yield_addresses(vm, |nic| to.nics().any(|theirs| theirs == nic)) {
            self.hold_back(vm, "another VM has its address; it has a new one now".into());
        }
        if share_a_volume(self, vm, to) {
            *vm = halted(vm.clone());
            self.note(Subject::Vm(id), Note::Stopped(format!("{} uses its volume", to.name)));
        }
    }

    /// Stores a record of which anything may have changed.
    pub(super) fn put_adopted_vm(&mut self, mut vm: VmRecord) {
        // Its host may have ended that start long ago.
        vm.upkeep.withdrawal = None;
        if let Some(before) = self.vm(vm.id).cloned() {
            if *before == vm {
                return;
            }
            vm.generation = before.generation.saturating_add(1);
            if before.node != vm.node {
                let without = self.touch_plan(before.node);
                self.give_away(before.node, without);
            }
        }
        self.touch_plan(vm.node);
        self.replace_vm(vm);
    }
}

/// Takes over placement, start and phase.
fn adopt_start(vm: &mut VmRecord, node: NodeId, HostVm { plan, observed, .. }: &HostVm) {
    let is_same_disk = vm.epoch == plan.epoch.0;
    if plan.run != Run::Running && vm.desired == Desired::Running {
        // An evicted VM is planned like one that a user has stopped.
        if vm.upkeep.leaving.is_some() && is_same_disk && (vm.node, vm.start) == (node, plan.start.0) {
            return;
        }
        Arc::make_mut(&mut vm.spec).auto_remove = None;
    }
    if !is_same_disk || vm.start != plan.start.0 {
        vm.upkeep = Upkeep::default();
    }
    (vm.node, vm.epoch, vm.start, vm.inactive) = (node, plan.epoch.0, plan.start.0, plan.inactive);
    (vm.upkeep.leaving, vm.upkeep.parked_since, vm.unlisted_since) = (None, 0, 0);
    (vm.desired, vm.grace_ms) = match plan.run {
        Run::Running => (Desired::Running, vm.grace_ms),
        Run::Stopped { grace_ms } => (Desired::Stopped, grace_ms),
    };
    if plan.start.0 > 0 {
        // Its start has turned the copies into volumes.
        vm.saved_volumes.clear();
    }
    vm.fork = match (plan.fork, vm.fork) {
        (Some(_), Some(known)) if is_same_disk => {
            Some(Fork { with_volumes: known.with_volumes || !plan.mounts.is_empty(), ..known })
        }
        (Some(fork), _) => Some(Fork {
            of: fork.of,
            start: fork.start.0,
            snapshot: fork.snapshot,
            begun: None,
            epoch: vm.epoch,
            with_volumes: !plan.mounts.is_empty(),
        }),
        (None, known) => known.map(|fork| Fork { begun: fork.begun.or(Some(0)), ..fork }),
    };
    vm.observed = if vm.is_news(observed) { observed.clone() } else { Observed::nothing(observed.start) };
    if vm.is_unstarted() {
        vm.observed.phase = Phase::Stopped;
    }
    note_begin(vm);
    // The stored plan of an agent that has restarted does not show this.
    vm.has_volume = plan.has_volume || vm.has_run() || (is_same_disk && vm.has_volume);
    let continues = is_same_disk && !vm.has_ended();
    vm.running = vm.running.take().filter(|running| continues && running.start == plan.start.0);
}

/// The VM after its end, without a claim to its volumes. No user has stopped it, so `--rm` does not apply.
pub(super) fn halted(mut vm: VmRecord) -> VmRecord {
    if vm.desired == Desired::Running {
        vm.desired = Desired::Stopped;
    }
    vm.upkeep.leaving = vm.upkeep.leaving.filter(|_| vm.unlisted_since > 0);
    vm.upkeep.parked_since = 0;
    Arc::make_mut(&mut vm.spec).auto_remove = None;
    vm.fork = vm.fork.map(|fork| Fork { with_volumes: false, ..fork });
    let reason = Some("the cluster was restored: see blixard cluster restore status".to_owned());
    vm.observed = Observed { phase: Phase::Stopped, reason, ..Observed::nothing(vm.start) };
    vm
}

/// Whether one of them writes to a volume that both use as a disk.
fn share_a_volume(state: &State, one: &VmRecord, other: &VmRecord) -> bool {
    let clashes = |ours: &Mount| {
        let mut theirs = other.attachments.mounts.iter();
        theirs.any(|theirs| theirs.volume == ours.volume && (theirs.writes() || ours.writes()))
    };
    let both_hold = one.project == other.project && one.holds_volumes() && other.holds_volumes();
    both_hold
        && one.attachments.mounts.iter().filter(|it| !state.is_shared(&one.project, &it.volume)).any(clashes)
}

/// Whether they are on one node, although a group forbids that.
fn share_a_group(one: &VmRecord, other: &VmRecord) -> bool {
    let (ours, theirs) = (&one.spec.placement.anti_affinity, &other.spec.placement.anti_affinity);
    let forbids = ours.iter().any(|a| theirs.iter().any(|b| a.group == b.group && !(a.soft && b.soft)));
    forbids && (one.node, &one.project) == (other.node, &other.project)
}
