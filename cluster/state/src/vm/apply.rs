//! Applies commands to the state: what each changes, or why it is refused.

use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::attachments::Attachments;
use blixard_api::placement::OnNodeLoss;
use blixard_api::removal::KeepDisk;
use blixard_api::vm::{Desired, Phase, VmSpec, grace_default};
use blixard_vmm_api::guest::Command as Workload;
use blixard_vmm_api::health::{HealthCheck, HealthState};

use super::apply_fork::{Forked, note_begin};
use super::command::{Command, Proposal};
use super::outcome::{Answer, Outcome, Refusal};
use super::placement::{Departure, Leaving, Upkeep};
use super::records::{ClusterRecord, LEASES_MS, NetworkRecord, NodeId, NodeRecord, Observed, Pins, VmRecord};
use super::{ANSWERS_MAX, KeptAnswer, RecordKey, State, VMS_MAX, ports, scheduling, workload};

impl State {
    /// Records that the log has been applied up to `revision`, by an entry without a command.
    pub fn advance(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }

    /// Applies the command of the log entry with this index.
    pub fn apply(&mut self, revision: u64, proposal: &Proposal) -> Outcome {
        self.advance(revision);
        if let Some(key) = &proposal.key {
            self.forget_old_answers();
            if let Some(kept) = self.answers.get(&key.text) {
                return if kept.fingerprint == key.fingerprint {
                    Ok(kept.answer.clone())
                } else {
                    Err(Refusal::KeyReused)
                };
            }
        }
        let configured = self.configured_by(&proposal.command);
        let outcome = self.run(&proposal.command, proposal.now_ms);
        if let (Some(resource), Ok(_)) = (configured, &outcome) {
            self.note_version(resource);
        }
        self.audit(proposal, &outcome);
        // Refusals are not kept: repeating a refused request is a new attempt, which may succeed.
        if let (Some(key), Ok(answer)) = (&proposal.key, &outcome) {
            let kept = KeptAnswer {
                key: key.text.clone(),
                fingerprint: key.fingerprint,
                at_ms: proposal.now_ms,
                revision,
                answer: answer.clone(),
            };
            self.changed.insert(RecordKey::Answer(key.text.clone()));
            self.answer_ages.insert(revision, key.text.clone());
            self.answers.insert(key.text.clone(), Arc::new(kept));
        }
        #[cfg(debug_assertions)]
        super::invariants::assert_all(self);
        outcome
    }

    /// Makes room for another answer. Answers do not expire by time: otherwise a proposer whose clock is a
    /// day ahead would make all replicas drop them.
    fn forget_old_answers(&mut self) {
        while self.answers.len() >= ANSWERS_MAX {
            let Some((_, key)) = self.answer_ages.pop_first() else { return };
            self.answers.remove(&key);
            self.changed.insert(RecordKey::Answer(key));
        }
    }

    fn run(&mut self, command: &Command, now_ms: u64) -> Outcome {
        match command {
            Command::InitCluster { feature_level, network, node, node_name, lease_ms } => {
                let first = ClusterRecord {
                    feature_level: *feature_level,
                    created_at_ms: now_ms,
                    // A cluster never makes 4096 revisions per millisecond, and the product stays below 2^53
                    // until the year 2039.
                    plan_base: now_ms.saturating_mul(REVISIONS_PER_MS),
                    next_node: node.saturating_add(1),
                    lease_ms: (*lease_ms).clamp(*LEASES_MS.start(), *LEASES_MS.end()),
                    down_limit: None,
                    removed_plans: 0,
                };
                self.init(first, network, *node, node_name)
            }
            Command::RenameNode { node, name } => {
                let record = self.nodes.get_mut(node).ok_or(Refusal::NoNode(*node))?;
                if record.name != *name {
                    Arc::make_mut(record).name.clone_from(name);
                    self.view.set_node(scheduling::node_info(record));
                    self.changed.insert(RecordKey::Node(*node));
                }
                Ok(Answer::Done)
            }
            Command::CreateVm { id, project, name, spec, node, waits, attachments } => {
                let place = Place { node: *node, waits: *waits };
                self.create_vm(*id, project, name, (spec, attachments), place, now_ms)
            }
            Command::ForkVm { id, project, name, of, with, suspended } => {
                let wanted = Forked { of: *of, with: *with, suspended: *suspended };
                self.fork_vm(*id, project, name, wanted, now_ms)
            }
            Command::StartVm { id, if_generation } => self.start_vm(*id, *if_generation),
            Command::UpdateVm { id, update, if_generation } => {
                self.update_vm(*id, update, *if_generation, now_ms)
            }
            Command::RestartVm { id, grace_ms, if_generation } => {
                self.restart_by_user(*id, *grace_ms, *if_generation)
            }
            Command::RescueVm { id, if_generation } => self.rescue_vm(*id, *if_generation),
            Command::RestoreVm { id, snapshot, if_generation } => {
                self.restore_vm(*id, *snapshot, *if_generation, now_ms)
            }
            Command::StopVm { id, grace_ms, if_generation } => self.stop_vm(*id, *grace_ms, *if_generation),
            Command::DeleteVm { id, force, if_generation } => self.delete_vm(*id, *force, *if_generation),
            Command::DeleteVmKeepingDisk { id, force, keep, if_generation } => {
                self.begin_removal(*id, *force, Some(*keep), *if_generation)
            }
            Command::ForgetVm { id, epoch } => {
                let known = self.vms.get(id).filter(|vm| vm.desired == Desired::Gone && vm.epoch == *epoch);
                if let Some(vm) = known.cloned() {
                    let (node, unlisted_since) = (vm.node, vm.unlisted_since);
                    self.remove_vm(vm);
                    self.give_away(node, unlisted_since);
                    self.touch_plan_of_agent(node);
                }
                Ok(Answer::Done)
            }
            Command::RecordReport { id, node, epoch, observed } => {
                self.record_report(*id, *node, *epoch, observed);
                Ok(Answer::Done)
            }
            Command::PutImage(image) => Ok(self.put_image(image.as_ref().clone())),
            Command::TagImage { image, name } => self.tag_image(image, name),
            Command::ConvertImage { digest, ext4 } => Ok(self.convert_image(*digest, *ext4)),
            Command::DeleteImage { name } => self.delete_image(name),
            Command::PutKernel(kernel) => Ok(self.put_kernel(kernel.as_ref().clone())),
            Command::DeleteKernel { name } => self.delete_kernel(name),
            Command::SetQuota { project, quota } => self.set_quota(project, quota),
            Command::KeepRevision { project, application, revision } => {
                self.keep_revision(project, application, revision.as_ref(), now_ms)
            }
            Command::Member(command) => self.run_member(command, now_ms),
            Command::Access(command) => self.run_access(command, now_ms),
            Command::Node { node, change } => self.change_node(*node, change, now_ms),
            Command::Vm { id, epoch, change } => self.change_vm(*id, *epoch, change, now_ms),
            Command::Volume(command) => self.run_volume(command, now_ms),
            Command::Secret(command) => self.run_secret_command(command, now_ms),
            Command::Network(command) => self.run_network(command),
            Command::Job(command) => self.run_job_command(command, now_ms),
            Command::If { resource, expected, command } => {
                self.check_version(resource, *expected)?;
                self.run(command, now_ms)
            }
            Command::KeepResponse(response) => Ok(Answer::Response(Arc::clone(response))),
        }
    }

    fn init(
        &mut self,
        first: ClusterRecord,
        network: &NetworkRecord,
        node: NodeId,
        node_name: &str,
    ) -> Outcome {
        if self.cluster.is_some() {
            return Err(Refusal::Initialised);
        }
        let feature_level = first.feature_level;
        self.cluster = Some(Arc::new(first));
        self.changed.insert(RecordKey::Cluster);
        self.networks.insert(network.name.clone(), Arc::new(network.clone()));
        self.changed.insert(RecordKey::Network(network.name.clone()));
        let mut record = NodeRecord::new(node, node_name);
        record.feature_level = feature_level;
        self.view.set_node(scheduling::node_info(&record));
        self.nodes.insert(node, Arc::new(record));
        let first = self.touch_plan(node);
        self.give_away(node, first);
        Ok(Answer::Done)
    }

    pub(super) fn create_vm(
        &mut self,
        id: VmId,
        project: &str,
        name: &str,
        (spec, attachments): (&VmSpec, &Attachments),
        place: Place,
        now_ms: u64,
    ) -> Outcome {
        let Place { node, waits } = place;
        let spec = &with_attachments(spec, attachments);
        if let Some(vm) = self.vms.get(&id) {
            let same = *vm.spec == *spec && ports::fulfils(&vm.attachments, attachments) && vm.fork.is_none();
            return repeated(vm, project, name, same);
        }
        self.check_new(project, name, spec)?;
        if !self.nodes.contains_key(&node) {
            return Err(Refusal::NoNode(node));
        }
        let image = self.image(&spec.image).cloned().ok_or_else(|| Refusal::NoImage(spec.image.clone()))?;
        let kernel_name = self.kernel_for(&spec.image, spec.kernel.as_deref());
        let kernel = self
            .kernels
            .get(kernel_name)
            .cloned()
            .ok_or_else(|| Refusal::NoKernel(kernel_name.to_owned()))?;
        let content = Content {
            spec: spec.clone(),
            pins: Pins::new(&image, &kernel),
            workload: workload::effective(&image.config, spec),
            health: workload::health(&image.config, spec),
        };
        let mut vm = content.vm(id, project, name, node, now_ms);
        vm.attachments = attachments.clone().into();
        self.check_secrets(None, &vm)?;
        self.give_ports(&mut vm, &image.config.exposed_ports)?;
        let volumes = self.check_mounts(&vm, node, waits)?;
        if waits {
            let leaving = Leaving { why: Departure::Waiting, grace_ms: 0, released: true };
            vm.upkeep.leaving = Some(leaving);
            vm.unlisted_since = 1;
        } else {
            self.has_room(&vm, node)?;
        }
        let created = self.add_vm(vm)?;
        if let Answer::Vm { vm, .. } = &created {
            self.give_volumes(vm, volumes, now_ms);
        }
        Ok(created)
    }

    /// Checks whether the project may have another VM, with this name and spec.
    pub(super) fn check_new(&self, project: &str, name: &str, spec: &VmSpec) -> Result<(), Refusal> {
        if let Some(vm) = self.vm_named(project, name) {
            return Err(Refusal::NameTaken { name: name.to_owned(), id: vm.id });
        }
        if self.vms.len() >= VMS_MAX {
            return Err(Refusal::TooMany(VMS_MAX));
        }
        self.check_quota(project, spec)
    }

    /// The last step of creating a VM: assigns its addresses and adds it to the state.
    pub(super) fn add_vm(&mut self, mut vm: VmRecord) -> Outcome {
        // Agents refuse a whole plan in which a VM and a volume have the same id.
        let is_volume = self.volumes.contains_key(&vm.id);
        // Clients choose ids, and a part of the id names the nic. With the same part, a VM would take over
        // the nic of another one.
        let nic = super::nic_part(vm.id);
        let is_taken =
            self.nics.range((nic, VmId::from_u128(0))..).next().is_some_and(|(other, _)| *other == nic);
        if is_volume || (is_taken && self.has_project_networks()) {
            return Err(Refusal::IdTaken(vm.id));
        }
        vm.nic = self.attach(&vm)?;
        self.index(&vm);
        self.touch_plan(vm.node);
        Ok(Answer::Vm { vm: self.put_vm(vm), created: true })
    }

    /// The VM, if it has the generation that the client expects.
    pub(super) fn changeable(&self, id: VmId, if_generation: Option<u64>) -> Result<VmRecord, Refusal> {
        let vm = self.vms.get(&id).ok_or(Refusal::NoVm)?;
        match if_generation {
            Some(wanted) if wanted != vm.generation => Err(Refusal::Generation { now: vm.generation }),
            _ => Ok(vm.as_ref().clone()),
        }
    }

    pub(super) fn start_vm(&mut self, id: VmId, if_generation: Option<u64>) -> Outcome {
        let mut vm = self.changeable(id, if_generation)?;
        if vm.desired == Desired::Gone {
            return Err(Refusal::Leaving(vm.name));
        }
        self.check_no_saved_volumes(&vm)?;
        if vm.desired == Desired::Stopped || vm.has_ended() {
            if vm.has_ended() && vm.unlisted_since == 0 {
                self.has_room_again(&vm)?;
            }
            self.check_free(vm.id, &vm.project, &vm.attachments.mounts)?;
            self.begin_by_user(&mut vm);
            self.touch_plan(vm.node);
            return Ok(Answer::Vm { vm: self.put_vm(vm), created: false });
        }
        Ok(Answer::Vm { vm: Arc::new(vm), created: false })
    }

    /// Begins a start that a user asked for.
    pub(super) fn begin_by_user(&self, vm: &mut VmRecord) {
        vm.upkeep.restarts = 0;
        vm.upkeep.unfinished = 0;
        vm.upkeep.avoid.clear();
        vm.upkeep.unhealthy_starts = 0;
        vm.desired = Desired::Running;
        vm.start = self.next_start(vm);
        vm.generation = vm.generation.saturating_add(1);
        vm.observed = Observed::nothing(vm.observed.start);
    }

    pub(super) fn stop_vm(&mut self, id: VmId, grace_ms: u64, if_generation: Option<u64>) -> Outcome {
        let mut vm = self.changeable(id, if_generation)?;
        if vm.desired == Desired::Gone {
            return Err(Refusal::Leaving(vm.name));
        }
        // Only a VM that is not stopped or suspended yet can use another grace time.
        let ends = vm.start > 0 && !vm.has_ended();
        if vm.desired != Desired::Stopped || (vm.grace_ms != grace_ms && ends) {
            vm.desired = Desired::Stopped;
            vm.grace_ms = grace_ms;
            if vm.unlisted_since > 0 {
                // It has no node on which it could stop.
                vm.observed = Observed { phase: Phase::Stopped, ..Observed::nothing(vm.start) };
            }
            vm.generation = vm.generation.saturating_add(1);
            self.touch_plan(vm.node);
            return Ok(Answer::Vm { vm: self.put_vm(vm), created: false });
        }
        Ok(Answer::Vm { vm: Arc::new(vm), created: false })
    }

    pub(super) fn delete_vm(&mut self, id: VmId, force: bool, if_generation: Option<u64>) -> Outcome {
        self.begin_removal(id, force, None, if_generation)
    }

    fn begin_removal(
        &mut self,
        id: VmId,
        force: bool,
        keep: Option<KeepDisk>,
        if_generation: Option<u64>,
    ) -> Outcome {
        let mut vm = self.changeable(id, if_generation)?;
        if vm.desired == Desired::Gone {
            return Ok(Answer::Vm { vm: Arc::new(vm), created: false });
        }
        if !force && !vm.has_ended() {
            return Err(Refusal::Runs(vm.name));
        }
        self.check_copied(&vm)?;
        if vm.unlisted_since > 0 {
            // It was off the plan already, so nothing of it runs.
            vm.observed = Observed { phase: Phase::Stopped, ..Observed::nothing(vm.start) };
        }
        vm.desired = Desired::Gone;
        vm.keep_disk = keep;
        vm.generation = vm.generation.saturating_add(1);
        vm.unlisted_since = self.touch_plan(vm.node);
        Ok(Answer::Vm { vm: self.put_vm(vm), created: false })
    }

    fn record_report(&mut self, id: VmId, node: NodeId, epoch: u64, observed: &Observed) {
        let Some(vm) = self.vms.get(&id) else { return };
        let off_plan = vm.unlisted_since > 0 && vm.desired != Desired::Gone;
        // A VM that has ended does not run again in the same start. A report that says otherwise is late, and
        // the VM's room may belong to another one by now.
        let late =
            vm.has_ended() && !matches!(observed.phase, Phase::Stopped | Phase::Suspended | Phase::Failed);
        let other = vm.node != node || vm.epoch != epoch || off_plan || late;
        if other || vm.observed == *observed || !vm.is_news(observed) {
            return;
        }
        let mut vm = vm.as_ref().clone();
        vm.observed = observed.clone();
        if observed.health.as_ref().is_some_and(|health| health.state == HealthState::Healthy) {
            vm.upkeep.unhealthy_starts = 0;
        }
        note_begin(&mut vm);
        self.note_volume(&mut vm);
        self.note_departure(&mut vm);
        self.start_interrupted(&mut vm);
        self.put_vm(vm);
    }

    pub(super) fn put_vm(&mut self, mut vm: VmRecord) -> Arc<VmRecord> {
        self.forget_ended(&mut vm);
        let vm = Arc::new(vm);
        scheduling::put(&mut self.view, &vm);
        self.changed.insert(RecordKey::Vm(vm.id));
        self.vms.insert(vm.id, Arc::clone(&vm));
        vm
    }

    /// Removes the record of a VM of which nothing is left.
    pub(super) fn remove_vm(&mut self, vm: Arc<VmRecord>) {
        self.unindex(&vm);
        self.vms.remove(&vm.id);
        self.changed.insert(RecordKey::Vm(vm.id));
        self.removed.push(vm);
    }

    /// Gives this node's plan a new generation for this revision, and returns it.
    pub(super) fn touch_plan(&mut self, node: NodeId) -> u64 {
        let own = self.nodes.get(&node).map_or(0, |record| record.plan_base);
        let base = self.cluster.as_ref().map_or(0, |cluster| cluster.plan_base).max(own);
        let generation = base.saturating_add(self.revision);
        if let Some(record) = self.nodes.get_mut(&node) {
            Arc::make_mut(record).plan_generation = generation;
            self.changed.insert(RecordKey::Node(node));
        }
        generation
    }

    /// Outside the log: begins a new incarnation of the cluster with this state, at this revision.
    pub fn begin_incarnation(&mut self, revision: u64, now_ms: u64) {
        self.advance(revision);
        if let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut) {
            cluster.created_at_ms = now_ms.max(cluster.created_at_ms.saturating_add(1));
            self.changed.insert(RecordKey::Cluster);
        }
        self.touch_all_plans();
        // Agents may know VMs that this state does not. These may run elsewhere by now, or their names and
        // addresses may belong to others.
        let plans: Vec<_> = self.nodes.values().map(|node| (node.id, node.plan_generation)).collect();
        for (node, generation) in plans {
            self.give_away(node, generation);
        }
    }

    /// The number of the next start. After a restore from a backup the agent may know later starts than this
    /// state, and would take a lower number for a start that is already done.
    pub(super) fn next_start(&self, vm: &VmRecord) -> u64 {
        let known = if self.tracks_agents() { vm.start.max(vm.observed.start) } else { vm.start };
        known.saturating_add(1)
    }

    pub(super) fn touch_all_plans(&mut self) {
        let nodes: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in nodes {
            self.touch_plan(node);
        }
    }
}

/// More revisions than a cluster ever makes in a millisecond.
pub(super) const REVISIONS_PER_MS: u64 = 4096;

/// The specification of a VM with these attachments. A VM with volumes waits for its node, because no other
/// node has their data.
pub(super) fn with_attachments(spec: &VmSpec, attachments: &Attachments) -> VmSpec {
    let mut spec = spec.clone();
    if !attachments.mounts.is_empty() {
        spec.placement.on_node_loss = OnNodeLoss::Wait;
    }
    spec
}

/// The outcome of creating a VM whose id exists: the existing VM if it is the `same`, otherwise a refusal.
pub(super) fn repeated(vm: &Arc<VmRecord>, project: &str, name: &str, same: bool) -> Outcome {
    if same && vm.project == project && vm.name == name && vm.desired != Desired::Gone {
        Ok(Answer::Vm { vm: Arc::clone(vm), created: false })
    } else {
        Err(Refusal::IdTaken(vm.id))
    }
}

/// What defines a VM, apart from its name and its node.
pub(super) struct Content {
    pub(super) spec: VmSpec,
    pub(super) pins: Pins,
    pub(super) workload: Option<Workload>,
    pub(super) health: Option<HealthCheck>,
}

impl Content {
    /// A new VM with this content, which is to start for the first time and has no addresses yet.
    pub(super) fn vm(self, id: VmId, project: &str, name: &str, node: NodeId, now_ms: u64) -> VmRecord {
        VmRecord {
            id,
            project: project.to_owned(),
            name: name.to_owned(),
            spec: self.spec.into(),
            attachments: Arc::default(),
            pins: self.pins.into(),
            workload: self.workload,
            health: self.health,
            nic: None,
            generation: 1,
            created_at_ms: now_ms,
            desired: Desired::Running,
            grace_ms: grace_default(),
            start: 1,
            node,
            epoch: 1,
            unlisted_since: 0,
            observed: Observed::nothing(0),
            has_volume: false,
            keep_disk: None,
            upkeep: Upkeep::default(),
            fork: None,
            running: None,
            special: None,
            saved_volumes: Vec::new(),
        }
    }
}

/// Where a new VM goes.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) node: NodeId,
    pub(super) waits: bool,
}

/// Name of the kernel for VMs whose spec names none.
pub const DEFAULT_KERNEL: &str = "default";
/// Name of the network for VMs whose spec names none.
pub const DEFAULT_NETWORK: &str = "default";
/// The network name in the spec of a VM without a nic.
pub const NO_NETWORK: &str = "none";

#[cfg(test)]
#[path = "apply_test.rs"]
mod tests;
