//! A cluster and a model of its hosts. It checks after each command that no guest runs twice, and that no
//! plan deletes the only copy of a disk.

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{HostPlan, HostReport, Phase as AgentPhase, Run, VmPlan, VmReport, VolumeReport};
use blixard_api::vm::Desired;

use super::*;
use crate::events::Chronicle;
use crate::plan::plan_for;
use crate::scheduler::find_free;
use crate::testing::{Cluster, mobile, storage, tell};
use crate::{NodeStatus, Proposal, VmChange, VmRecord, VolumeCommand, invariants, scheduling};

pub(super) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// The newest start of a VM on a host.
#[derive(Debug, Clone)]
struct Guest {
    plan: VmPlan,
    phase: Phase,
    /// Its memory was sent to another host.
    is_sealed: bool,
}

/// What a host has got from a source, and has marked as incoming.
#[derive(Debug, Clone)]
struct Received {
    from: NodeId,
    volumes: Vec<VmId>,
    guests: Vec<Guest>,
}

#[derive(Debug, Clone, Default)]
struct Host {
    plan: HostPlan,
    guests: BTreeMap<VmId, Guest>,
    received: BTreeMap<MoveId, Received>,
}

impl Host {
    fn report(&self) -> HostReport {
        let vms = self.guests.values().map(|Guest { plan, phase, .. }| VmReport {
            start: plan.start,
            phase: match phase {
                Phase::Running => AgentPhase::Running,
                Phase::Paused => AgentPhase::Paused,
                Phase::Suspended => AgentPhase::Suspended,
                Phase::Failed => AgentPhase::Failed,
                _ => AgentPhase::Stopped,
            },
            guest_ready: plan.start.0 > 0,
            ..VmReport::pending(plan.vm, plan.epoch)
        });
        let volumes = self.plan.volumes.iter().map(|volume| VolumeReport {
            id: volume.id,
            size_bytes: volume.size_bytes,
            problem: None,
            lost: false,
            copied_at_ms: None,
        });
        HostReport {
            generation: self.plan.generation,
            arriving: self.received.keys().copied().collect(),
            vms: vms.collect(),
            volumes: volumes.collect(),
            ..HostReport::default()
        }
    }
}

pub(super) struct World {
    pub(super) cluster: Cluster,
    hosts: BTreeMap<NodeId, Host>,
    /// The disks of each host that another host has taken over for good.
    taken_over: BTreeSet<(NodeId, VmId)>,
    /// The starts that hosts have booted.
    pub(super) boots: BTreeSet<(VmId, u64)>,
    chronicle: Chronicle,
    /// The events of VMs and volumes, as text.
    pub(super) events: Vec<String>,
}

impl World {
    /// Three nodes with leases. The first two have the storage `ceph`.
    pub(super) fn new() -> Self {
        let mut cluster = Cluster::with_nodes(16, 3);
        for node in NODES {
            for command in
                [tell(node), mobile(node), Command::Node { node, change: NodeChange::Leased(true) }]
            {
                cluster.run(command).unwrap();
            }
        }
        storage(&mut cluster, "ceph", &[NodeId(1), NodeId(2)]);
        let chronicle = Chronicle::of(&cluster.state);
        let (hosts, taken_over, boots) = Default::default();
        Self { cluster, hosts, taken_over, boots, chronicle, events: Vec::new() }
    }

    /// The same after these commands have taken effect, one after the other.
    #[track_caller]
    pub(super) fn with(commands: impl IntoIterator<Item = Command>) -> Self {
        let mut world = Self::new();
        world.settled(commands);
        world.events.clear();
        world
    }

    pub(super) fn state(&self) -> &State {
        &self.cluster.state
    }

    #[track_caller]
    pub(super) fn vm(&self, number: u128) -> Arc<VmRecord> {
        Arc::clone(self.state().vm(id(number)).unwrap())
    }

    #[track_caller]
    pub(super) fn id_of(&self, volume: &str) -> VmId {
        self.state().volume_named("default".into(), volume).unwrap().id.untyped()
    }

    /// The first move.
    #[track_caller]
    pub(super) fn record(&self) -> Arc<MoveRecord> {
        Arc::clone(self.state().move_record(move_id(MOVE)).unwrap())
    }

    #[track_caller]
    pub(super) fn group(&self, number: u128) -> Result<Group, MoveRefusal> {
        self.state().group_of(Subject::Vm(id(number)), false)
    }

    pub(super) fn plan(&self, node: NodeId) -> HostPlan {
        plan_for(self.state(), node).unwrap()
    }

    /// Node, start and phase of a VM.
    pub(super) fn place(&self, number: u128) -> (NodeId, u64, Phase) {
        let vm = self.vm(number);
        (vm.node, vm.start, vm.observed.phase)
    }

    /// The memory that the scheduler counts on a node, in VMs of the usual size.
    pub(super) fn used(&self, node: NodeId) -> u64 {
        self.state().view().node(node).unwrap().used.memory_mib / u64::from(self.vm(1).spec.memory_mib)
    }

    pub(super) fn run(&mut self, command: Command) -> Outcome {
        let before = self.state().clone();
        let outcome = self.cluster.run(command.clone());
        assert_eq!(invariants::broken(self.state()), Vec::<&str>::new());
        if outcome.is_err() {
            let mut unchanged = before.clone();
            unchanged.advance(self.state().revision());
            assert!(*self.state() == unchanged, "a refusal changes nothing: {outcome:?}");
        }
        // A new VM may have the id of a removed one.
        self.boots.retain(|(id, _)| self.cluster.state.vm(*id).is_some());
        self.check_plans(&before);
        let (changed, proposal) =
            (self.cluster.state.take_changed(), Proposal { now_ms: 1, key: None, by: None, command });
        for event in self.chronicle.note(&self.cluster.state, &proposal, &changed) {
            assert!(blixard_api::event::ACTIONS.contains(&event.action.as_ref()), "{event:?}");
            let text = format!("{} {} {}", event.name, event.action, event.reason);
            self.events.extend((!event.project.is_empty()).then(|| text.trim_end().to_owned()));
        }
        outcome
    }

    #[track_caller]
    pub(super) fn settled(&mut self, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            self.run(command).unwrap();
            self.settle();
        }
    }

    fn check_plans(&self, before: &State) {
        let (state, mut owned) = (self.state(), BTreeSet::new());
        for (node, plan) in NODES.into_iter().filter_map(|node| Some((node, plan_for(state, node)?))) {
            let earlier = plan_for(before, node).filter(|it| it.generation == plan.generation);
            assert!(earlier.is_none_or(|it| it == plan), "equal generations mean equal plans");
            let volumes: BTreeSet<VmId> = plan.volumes.iter().map(|volume| volume.id.untyped()).collect();
            let listed: BTreeSet<VmId> = plan.vms.iter().map(|vm| vm.vm).chain(volumes.clone()).collect();
            assert_eq!(listed.len(), plan.vms.len() + plan.volumes.len(), "a plan lists each id once");
            for id in listed.iter().filter(|id| plan.moves.incoming_of(**id).is_none()) {
                assert!(owned.insert(*id), "a VM or volume belongs to one plan");
                assert!(plan.moves.departed_of(*id).is_none());
            }
            assert!(
                plan.vms
                    .iter()
                    .flat_map(|vm| &vm.mounts)
                    .all(|mount| volumes.contains(&mount.volume.untyped()))
            );
            for id in &plan.removed {
                let (vm, volume) = (state.vm(*id), state.volume(VolumeId::from_untyped(*id)));
                let is_deleted = vm.is_some_and(|vm| vm.desired == Desired::Gone && vm.node == node)
                    || volume.is_some_and(|it| it.removed_since > 0 && it.node == Some(node));
                assert!(!listed.contains(id), "a plan removes what it lists");
                assert!(
                    is_deleted || self.taken_over.contains(&(node, *id)),
                    "the only copy of {id} is removed"
                );
                assert!(is_deleted || volume.is_none_or(|volume| volume.storage.is_none()));
            }
        }
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.state().node(node).is_none_or(|it| it.offer.status == NodeStatus::Down)
    }

    fn check_guests(&self) {
        let mut running = BTreeSet::new();
        for (node, host) in self.hosts.iter().filter(|(node, _)| self.state().node(**node).is_some()) {
            let is_frozen =
                |guest: &Guest| self.is_down(*node) && guest.plan.on_lease_end == OnLeaseEnd::Freeze;
            let runs =
                |guest: &&Guest| guest.phase == Phase::Running && !guest.is_sealed && !is_frozen(guest);
            assert!(
                host.guests.values().filter(runs).all(|it| running.insert(it.plan.vm)),
                "a VM runs twice"
            );
        }
    }

    /// The host gets its newest plan, and follows it.
    pub(super) fn deliver(&mut self, node: NodeId) {
        let Some(plan) = plan_for(self.state(), node).filter(|_| !self.is_down(node)) else { return };
        let host = self.hosts.entry(node).or_default();
        let own = || plan.vms.iter().filter(|vm| plan.moves.incoming_of(vm.vm).is_none());
        let mut earlier = std::mem::take(&mut host.guests);
        let is_incoming = |id: &MoveId| plan.moves.incoming.iter().any(|it| it.id == *id);
        for (_, received) in host.received.extract_if(.., |id, _| !is_incoming(id)) {
            let has_vm = |it: &Guest| own().any(|vm| (vm.vm, vm.epoch) == (it.plan.vm, it.plan.epoch));
            let has_volume =
                |id: &VmId| plan.volumes.iter().any(|volume| volume.id == VolumeId::from_untyped(*id));
            let kept: Vec<Guest> = received.guests.iter().filter(|it| has_vm(it)).cloned().collect();
            let ids = received.guests.iter().map(|it| it.plan.vm).chain(received.volumes.iter().copied());
            let is_kept = |id: &VmId| has_volume(id) || kept.iter().any(|it| it.plan.vm == *id);
            let settled = ids.filter(|id| is_kept(id) || plan.removed.contains(id));
            self.taken_over.extend(settled.map(|id| (received.from, id)));
            earlier.extend(kept.into_iter().map(|guest| (guest.plan.vm, guest)));
        }
        for vm in own() {
            let same =
                earlier.remove(&vm.vm).filter(|it| (it.plan.epoch, it.plan.start) == (vm.epoch, vm.start));
            let is_outgoing = plan.moves.outgoing_of(vm.vm).is_some();
            let is_sealed = is_outgoing && same.as_ref().is_some_and(|it| it.is_sealed);
            let phase = match (same.map(|it| it.phase), vm.run, vm.inactive) {
                _ if vm.start.0 == 0 && vm.fork.is_some() => Phase::Suspended,
                (Some(ended @ (Phase::Stopped | Phase::Failed)), ..) => ended,
                (_, Run::Stopped { .. }, _) => Phase::Stopped,
                (Some(_), _, Some(Inactive::Paused)) => Phase::Paused,
                (Some(_), _, Some(Inactive::Suspended)) => Phase::Suspended,
                (Some(_), _, None) => Phase::Running,
                (None, ..) => {
                    assert!(self.boots.insert((vm.vm, vm.start.0)), "a start boots twice: {vm:?}");
                    Phase::Running
                }
            };
            host.guests.insert(vm.vm, Guest { plan: vm.clone(), phase, is_sealed });
        }
        host.plan = plan;
        self.check_guests();
    }

    /// A guest ends by itself.
    pub(super) fn end(&mut self, number: u128, phase: Phase) {
        let guests = self.hosts.values_mut().filter_map(|host| host.guests.get_mut(&id(number)));
        guests.filter(|it| it.phase == Phase::Running && !it.is_sealed).for_each(|it| it.phase = phase);
    }

    /// The source copies a group, if both hosts are ready for that, and proposes the handover.
    pub(super) fn transfer(&mut self, record: &MoveRecord) {
        let (from, to, id) = (record.from, record.to, record.id);
        let plan = |node| self.hosts.get(&node).filter(|_| !self.is_down(node)).map(|host| host.plan.clone());
        let Some((source, target)) = plan(from).zip(plan(to)) else { return };
        let Some(moved) = target.moves.incoming.iter().find(|it| it.id == id) else { return };
        if !source.moves.outgoing.contains(moved) {
            return;
        }
        let mut guests = Vec::new();
        for planned in target.vms.iter().filter(|vm| moved.has(vm.vm)) {
            let guest = self.hosts.get_mut(&from).unwrap().guests.get_mut(&planned.vm).unwrap();
            let is_live = moved.live == Some(planned.vm);
            // An agent describes nothing while another VM runs, or after the end of the live one.
            if is_live != matches!(guest.phase, Phase::Running | Phase::Paused) {
                return;
            }
            guest.is_sealed = is_live;
            let plan = VmPlan { epoch: planned.epoch, ..guest.plan.clone() };
            guests.push(Guest { plan, phase: guest.phase, is_sealed: false });
        }
        for id in moved.ids() {
            self.taken_over.remove(&(from, id));
        }
        let received =
            Received { from, volumes: moved.volumes.iter().map(|id| id.untyped()).collect(), guests };
        self.hosts.get_mut(&to).unwrap().received.insert(id, received);
        self.run(MoveCommand::HandOver { id }.into()).ok();
    }

    /// The node proposes all that its host shows, also about VMs that it only receives or has sealed.
    pub(super) fn report(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get(&node).filter(|_| !self.is_down(node)).cloned() else { return };
        let mut news = Vec::new();
        for plan in &host.plan.vms {
            let guest = host.guests.get(&plan.vm);
            let phase =
                guest.map_or(Phase::Preparing, |it| if it.is_sealed { Phase::Paused } else { it.phase });
            let guest_ready =
                plan.start.0 > 0 && matches!(phase, Phase::Running | Phase::Paused | Phase::Suspended);
            let observed =
                Observed { phase, guest_ready, can_migrate: true, ..Observed::nothing(plan.start.0) };
            if self.state().vm(plan.vm).is_some_and(|vm| vm.observed != observed && vm.is_news(&observed)) {
                news.push(Command::RecordReport {
                    id: plan.vm,
                    node,
                    epoch: plan.epoch.0,
                    observed: observed.into(),
                });
            }
        }
        let generation = host.plan.generation;
        for vm in self.state().vms_on(node) {
            if vm.desired == Desired::Gone && generation.0 >= vm.unlisted_since {
                news.push(Command::ForgetVm { id: vm.id, epoch: vm.epoch });
            } else if (1..=generation.0).contains(&vm.halted_since()) && !vm.is_released() {
                news.push(Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Released });
            }
        }
        for volume in self.state().volumes_on(node) {
            let id = volume.id;
            if (1..=generation.0).contains(&volume.removed_since) {
                news.push(Command::Volume(VolumeCommand::Forget { id }));
            } else if !volume.exists && host.plan.volumes.iter().any(|it| it.id == id) {
                news.push(Command::Volume(VolumeCommand::Report { id, node, exists: true, problem: None }));
            }
        }
        news.extend(self.state().move_news(node, &host.report()));
        news.into_iter().for_each(|command| drop(self.run(command)));
    }

    /// What the agent of a host reports.
    pub(super) fn host_report(&self, node: NodeId) -> HostReport {
        self.hosts[&node].report()
    }

    /// What the leader does about VMs without a node, restarts, resumptions and idle volumes.
    pub(super) fn lead(&mut self) {
        for vm in self.state().vms().cloned().collect::<Vec<_>>() {
            let state = self.state();
            let change = if let Some(withdrawal) = vm.upkeep.withdrawal {
                Some(VmChange::Withdrawn { since: withdrawal.since })
            } else if state.may_be_placed(&vm) {
                find_free(state.view(), &scheduling::request(&vm)).map(|node| VmChange::Place { node })
            } else {
                vm.restarts_by_itself().then_some(VmChange::Restart { start: vm.start })
            };
            change.map(|change| self.run(Command::Vm { id: vm.id, epoch: vm.epoch, change }));
        }
        for vm in self.state().vms().map(|vm| vm.id).collect::<Vec<_>>() {
            let state = self.state();
            let id = move_id(10_000 + u128::from(state.revision()));
            let step = state.vm(vm).and_then(|vm| state.resumption_step(vm, id, u64::MAX));
            step.map(|command| self.run(command));
        }
        for command in self.state().storage_upkeep() {
            self.run(command).unwrap();
        }
    }

    /// Lets the hosts follow their plans and report, without copying anything.
    pub(super) fn sync(&mut self) {
        for node in NODES {
            self.deliver(node);
            self.report(node);
        }
    }

    /// Takes the first move up to its handover. No host has the plan that follows from that.
    pub(super) fn hand_over(&mut self) {
        self.sync();
        self.sync();
        self.transfer(&self.record());
        assert_eq!(self.record().phase, MovePhase::HandedOver);
    }

    /// Lets hosts, sources and the leader work until nothing changes.
    pub(super) fn settle(&mut self) {
        for _ in 0..64 {
            let mut before = self.state().clone();
            self.sync();
            for record in self.state().unfinished_moves().cloned().collect::<Vec<_>>() {
                self.transfer(&record);
            }
            self.lead();
            before.advance(self.state().revision());
            if before == *self.state() {
                return;
            }
        }
        panic!("the cluster does not come to rest");
    }

    pub(super) fn lose(&mut self, node: NodeId) {
        self.run(Command::Node { node, change: NodeChange::Suspect }).ok();
        let Some(suspicion) = self.state().node(node).map(|node| node.offer.suspicion) else { return };
        let settled = self.state().revision();
        self.run(Command::Node { node, change: NodeChange::Down { suspicion, settled } }).ok();
    }

    /// A lost node answers again. Its frozen guests continue only with its newest plan.
    pub(super) fn regain(&mut self, node: NodeId) {
        if self.run(Command::Node { node, change: NodeChange::Clear }).is_ok() {
            self.deliver(node);
        }
    }
}
