//! Creates, starts, stops and removes VMs, and records what their nodes report.

use std::sync::Arc;

use blixard_api::attachments::Attachments;
use blixard_api::removal::KeepDisk;
use blixard_api::vm::{Desired, Phase, VmSpec, grace_default};
use blixard_api::{ProjectStr, VmId, VolumeId};
use blixard_vmm_api::guest::Command as Workload;
use blixard_vmm_api::health::{HealthCheck, HealthState};

use crate::network::ports;
use crate::secret::lost;
use crate::vm::workload;
use crate::{
    Answer, Departure, Leaving, NodeId, Observed, Outcome, Pins, Refusal, State, Upkeep, VMS_MAX, VmRecord,
};

impl State {
    pub(crate) fn create_vm(
        &mut self,
        id: VmId,
        project: &ProjectStr,
        name: &str,
        (spec, attachments): (&VmSpec, &Attachments),
        place: Place,
        now_ms: u64,
    ) -> Outcome {
        let Place { node, waits, starts } = place;
        if let Some(vm) = self.vms.get(&id) {
            let (spec, attachments) = (spec.clone().into(), attachments.clone().into());
            let mut wanted = VmRecord { spec, attachments, ..VmRecord::clone(vm) };
            self.configure_vm(&mut wanted);
            let same = vm.spec == wanted.spec && ports::fulfils(&vm.attachments, &wanted.attachments);
            return repeated(vm, project, name, same && vm.fork.is_none());
        }
        let mut spec = spec.clone();
        blixard_api::upgrade::spelling::store(&mut spec);
        let spec = &spec;
        self.check_new(project, name, spec)?;
        if !self.nodes.contains_key(&node) {
            return Err(Refusal::NoNode(node));
        }
        let image = self
            .image_in(project, &spec.image)
            .cloned()
            .ok_or_else(|| Refusal::NoImage(spec.image.clone()))?;
        let kernel_name = self.kernel_for(project, &spec.image, spec.kernel.as_deref());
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
        self.configure_vm(&mut vm);
        self.check_named_storages(None, &vm)?;
        self.check_secrets(None, &vm)?;
        self.check_init(None, &vm)?;
        self.give_ports(&mut vm, &image.config.exposed_ports)?;
        let volumes = self.check_mounts(&vm, node, waits)?;
        self.check_standby(&vm, crate::project::usage(&vm.largest()))?;
        if waits {
            let leaving = Leaving { why: Departure::Waiting, grace_ms: 0, released: true };
            vm.upkeep.leaving = Some(leaving);
            vm.unlisted_since = 1;
        } else {
            self.has_room(&vm, node)?;
        }
        if !starts {
            (vm.start, vm.desired, vm.observed.phase) = (0, Desired::Stopped, Phase::Stopped);
        }
        let created = self.add_vm(vm)?;
        if let Answer::Vm { vm, .. } = &created {
            self.give_volumes(vm, volumes, now_ms);
        }
        Ok(created)
    }

    /// Checks whether the project may have another VM, with this name and spec.
    pub(crate) fn check_new(&self, project: &ProjectStr, name: &str, spec: &VmSpec) -> Result<(), Refusal> {
        if let Some(vm) = self.vm_named(project, name) {
            return Err(Refusal::NameTaken { name: name.to_owned(), id: vm.id });
        }
        lost::check(spec)?;
        if self.vms.len() >= VMS_MAX {
            return Err(Refusal::TooMany(VMS_MAX));
        }
        self.check_quota(project, spec)
    }

    /// The last step of creating a VM: assigns its addresses and adds it to the state.
    pub(crate) fn add_vm(&mut self, mut vm: VmRecord) -> Outcome {
        // Agents refuse a whole plan in which a VM and a volume have the same id.
        let is_volume = self.volumes.contains_key(&VolumeId::from_untyped(vm.id));
        // Clients choose ids, and a part of the id names the nic. With the same part, a VM would take over
        // the nic of another one.
        if is_volume || self.has_nic_like(vm.id) || self.is_standby_id(vm.id) {
            return Err(Refusal::IdTaken(vm.id));
        }
        self.check_beside_services(&vm)?;
        self.attach(&mut vm)?;
        self.index(&vm);
        self.touch_plan(vm.node);
        Ok(Answer::Vm { vm: self.put_vm(vm), created: true })
    }

    /// The VM, if it has the generation that the client expects.
    pub(crate) fn changeable(&self, id: VmId, if_generation: Option<u64>) -> Result<VmRecord, Refusal> {
        let vm = self.vms.get(&id).ok_or(Refusal::NoVm)?;
        match if_generation {
            Some(wanted) if wanted != vm.generation => Err(Refusal::Generation { now: vm.generation }),
            _ => Ok(vm.as_ref().clone()),
        }
    }

    pub(crate) fn start_vm(&mut self, id: VmId, if_generation: Option<u64>) -> Outcome {
        let vm = self.changeable(id, if_generation)?;
        if vm.inactive.is_some() {
            return self.set_inactive(id, None);
        }
        lost::check(&vm.spec)?;
        self.check_no_exchange(&vm)?;
        if self.starts_elsewhere(&vm) { self.start_elsewhere(vm) } else { self.start_here(vm) }
    }

    pub(crate) fn start_here(&mut self, mut vm: VmRecord) -> Outcome {
        if vm.desired == Desired::Gone {
            return Err(Refusal::Leaving(vm.name));
        }
        self.check_saved_volumes(&vm)?;
        if vm.desired == Desired::Stopped || vm.has_ended() {
            // No memory was checked for a fork that is still being suspended.
            if (vm.has_ended() || vm.start == 0) && vm.unlisted_since == 0 {
                self.has_room_again(&vm)?;
            }
            // A VM that waits for a node gets its volumes with that.
            if vm.unlisted_since == 0 {
                self.check_volumes_on(&vm, vm.node)?;
            } else {
                self.check_free(vm.id, &vm.project, &vm.attachments.mounts)?;
            }
            if !vm.saved_volumes.is_empty() {
                let before = vm.clone();
                for volume in self.mount_saved_volumes(&mut vm)? {
                    self.put_volume(volume);
                }
                self.unindex(&before);
                self.index(&vm);
            }
            if vm.unlisted_since == 0 {
                self.renew_claims_after_failure(&vm);
                self.take_volumes(&vm);
            }
            self.begin_by_user(&mut vm);
            self.touch_plan(vm.node);
            return Ok(Answer::Vm { vm: self.put_vm(vm), created: false });
        }
        Ok(Answer::Vm { vm: Arc::new(vm), created: false })
    }

    /// Begins a start that a user asked for.
    pub(crate) fn begin_by_user(&self, vm: &mut VmRecord) {
        vm.upkeep.restarts = 0;
        vm.upkeep.unfinished = 0;
        vm.upkeep.avoid.clear();
        vm.upkeep.started_after_drain = self.node(vm.node).map_or(0, |node| node.offer.drain_revision);
        vm.upkeep.unhealthy_starts = 0;
        vm.desired = Desired::Running;
        vm.start = vm.next_start();
        vm.generation = vm.generation.saturating_add(1);
        vm.observed = Observed::nothing(vm.observed.start);
    }

    pub(crate) fn stop_vm(&mut self, id: VmId, grace_ms: u64, if_generation: Option<u64>) -> Outcome {
        let mut vm = self.changeable(id, if_generation)?;
        if vm.desired == Desired::Gone {
            return Err(Refusal::Leaving(vm.name));
        }
        // Only a VM that is not stopped or suspended yet can use another grace time.
        let ends = vm.start > 0 && !vm.has_ended();
        let was_to_resume = vm.upkeep.resumption.take().is_some();
        if vm.desired != Desired::Stopped || was_to_resume || (vm.grace_ms != grace_ms && ends) {
            vm.desired = Desired::Stopped;
            vm.grace_ms = grace_ms;
            self.withdraw(&mut vm, grace_ms);
            vm.cancel_eviction();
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

    pub(crate) fn delete_vm(&mut self, id: VmId, force: bool, if_generation: Option<u64>) -> Outcome {
        self.begin_removal(id, force, None, if_generation)
    }

    pub(crate) fn begin_removal(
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
        if vm.desired == Desired::Stopped || vm.observed.phase == Phase::Stopped {
            self.give_up_replica(&vm);
        }
        vm.cancel_eviction();
        if vm.unlisted_since > 0 {
            // It was off the plan already, so nothing of it runs.
            vm.observed = Observed { phase: Phase::Stopped, ..Observed::nothing(vm.start) };
        }
        self.remove_temporary_snapshots(&mut vm);
        vm.desired = Desired::Gone;
        vm.keep_disk = keep.or(vm.keeps_copied_data());
        vm.generation = vm.generation.saturating_add(1);
        vm.unlisted_since = self.touch_plan(vm.node);
        let vm = self.put_vm(vm);
        if vm.keep_disk.is_none() {
            self.remove_forked_volumes(&vm);
        }
        self.release_own_disk(&vm);
        Ok(Answer::Vm { vm, created: false })
    }

    pub(crate) fn forget_vm(&mut self, id: VmId, epoch: u64) {
        let known = self.vms.get(&id).filter(|vm| vm.desired == Desired::Gone && vm.epoch == epoch);
        if let Some(vm) = known.cloned() {
            let (node, unlisted_since) = (vm.node, vm.unlisted_since);
            self.remove_vm(vm);
            self.give_away(node, unlisted_since);
            self.touch_plan(node);
        }
    }

    pub(crate) fn record_report(&mut self, id: VmId, node: NodeId, epoch: u64, observed: &Observed) {
        let Some(mut vm) = self.reported(id, node, epoch, observed) else { return };
        if !self.runs_once(&vm) {
            self.note_departure(&mut vm);
            self.start_interrupted(&mut vm);
        }
        self.put_vm(vm);
    }

    /// The record of a VM with this report, if that is news. The caller stores it.
    pub(crate) fn reported(
        &mut self,
        id: VmId,
        node: NodeId,
        epoch: u64,
        observed: &Observed,
    ) -> Option<VmRecord> {
        let vm = self.vms.get(&id)?;
        let off_plan = vm.unlisted_since > 0 && vm.desired != Desired::Gone;
        // A VM that has ended does not run again in the same start. A report that says otherwise is late, and
        // the VM's room may belong to another one by now.
        let late = vm.has_ended() && !vm.is_end(observed);
        let other = vm.node != node || vm.epoch != epoch || off_plan || late;
        if other || vm.observed == *observed || !vm.is_news(observed) || self.is_pause_of_move(vm, observed) {
            return None;
        }
        let mut vm = vm.as_ref().clone();
        vm.observed = observed.clone();
        if observed.health.as_ref().is_some_and(|health| health.state == HealthState::Healthy) {
            vm.upkeep.unhealthy_starts = 0;
        }
        note_begin(&mut vm);
        self.note_volume(&mut vm);
        Some(vm)
    }
}

impl VmRecord {
    /// The number of the next start. After a restore from a backup the agent may know later starts than this
    /// state, and would take a lower number for a start that is already done.
    pub(crate) fn next_start(&self) -> u64 {
        self.start.max(self.observed.start).saturating_add(1)
    }
}

/// The outcome of creating a VM whose id exists: the existing VM if it is the `same`, otherwise a refusal.
pub(crate) fn repeated(vm: &Arc<VmRecord>, project: &ProjectStr, name: &str, same: bool) -> Outcome {
    if same && vm.project == project && vm.name == name && vm.desired != Desired::Gone {
        Ok(Answer::Vm { vm: Arc::clone(vm), created: false })
    } else {
        Err(Refusal::IdTaken(vm.id))
    }
}

/// What defines a VM, apart from its name and its node.
pub(crate) struct Content {
    pub(crate) spec: VmSpec,
    pub(crate) pins: Pins,
    pub(crate) workload: Option<Workload>,
    pub(crate) health: Option<HealthCheck>,
}

impl Content {
    /// A new VM with this content, which is to start for the first time and has no addresses yet.
    pub(crate) fn vm(
        self,
        id: VmId,
        project: &ProjectStr,
        name: &str,
        node: NodeId,
        now_ms: u64,
    ) -> VmRecord {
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
            more_nics: Vec::new(),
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
            ran_with: None,
            exchange: None,
            has_own_volume: false,
            stored: Default::default(),
            inactive: None,
            former_nodes: Vec::new(),
            deadline: None,
        }
    }
}

/// Where a new VM goes.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    pub(crate) node: NodeId,
    pub(crate) waits: bool,
    pub(crate) starts: bool,
}

impl Place {
    pub(crate) fn to_run(node: NodeId, waits: bool) -> Self {
        Self { node, waits, starts: true }
    }
}

/// Records the start in which the guest of a fork has continued: it is ready, or has reported how its
/// workload ended.
pub(crate) fn note_begin(vm: &mut VmRecord) {
    let lives = vm.observed.guest_ready || vm.observed.workload.is_some();
    let start = vm.observed.start;
    if let Some(fork) = vm.fork.as_mut().filter(|_| lives) {
        fork.begun.get_or_insert(start);
    }
}
