//! A cluster with storages, and a model of its hosts. It checks after each command that no host loses a
//! volume while one of its guests can use it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::plan::OnLeaseEnd;
use blixard_agent_api::{HostPlan, Run, VmPlan};
use blixard_api::vm::{Desired, Phase};
use blixard_api::{VmId, VolumeId};

use crate::plan::plan_for;
use crate::scheduler::{Data, Request, find_free};
use crate::testing::{Cluster, id, storage, tell};
use crate::{
    Command, NodeChange, NodeId, NodeStatus, Observed, Outcome, State, VmChange, VmRecord, VolumeCommand,
    VolumeRecord, invariants, scheduling,
};

pub(super) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// The newest start of a VM on a host.
#[derive(Clone)]
struct Guest {
    plan: VmPlan,
    phase: Phase,
}

#[derive(Clone, Default)]
struct Host {
    plan: HostPlan,
    guests: BTreeMap<VmId, Guest>,
}

pub(super) struct World {
    pub(super) cluster: Cluster,
    hosts: BTreeMap<NodeId, Host>,
}

impl World {
    /// Three nodes with leases. All have the storage `ceph`, and the first two have `fast`.
    pub(super) fn new() -> Self {
        let mut cluster = Cluster::with_nodes(16, 3);
        for node in NODES {
            cluster.run(tell(node)).unwrap();
            cluster.run(Command::Node { node, change: NodeChange::Leased(true) }).unwrap();
        }
        storage(&mut cluster, "ceph", &NODES);
        storage(&mut cluster, "fast", &[NodeId(1), NodeId(2)]);
        Self { cluster, hosts: BTreeMap::new() }
    }

    /// The same after these commands have taken effect, one after the other.
    pub(super) fn with(commands: impl IntoIterator<Item = Command>) -> Self {
        let mut world = Self::new();
        world.settled(commands);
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
    pub(super) fn volume(&self, name: &str) -> Arc<VolumeRecord> {
        Arc::clone(self.state().volume_named("default".into(), name).unwrap())
    }

    pub(super) fn id_of(&self, volume: &str) -> VmId {
        self.volume(volume).id.untyped()
    }

    pub(super) fn plan(&self, node: NodeId) -> HostPlan {
        plan_for(self.state(), node).unwrap()
    }

    /// Node and phase of a VM.
    pub(super) fn place(&self, number: u128) -> (NodeId, Phase) {
        (self.vm(number).node, self.vm(number).observed.phase)
    }

    pub(super) fn run(&mut self, command: Command) -> Outcome {
        let before = self.state().clone();
        let outcome = self.cluster.run(command);
        assert_eq!(invariants::broken(self.state()), Vec::<&str>::new());
        if outcome.is_err() {
            let mut unchanged = before.clone();
            unchanged.advance(self.state().revision());
            assert!(*self.state() == unchanged, "a refusal changes nothing: {outcome:?}");
        }
        self.hosts.retain(|node, _| self.cluster.state.node(*node).is_some());
        self.check_plans(&before);
        self.check_claims(&before);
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
        let mut claimed = BTreeSet::new();
        for (node, plan) in NODES.into_iter().filter_map(|node| Some((node, plan_for(self.state(), node)?))) {
            let earlier = plan_for(before, node).filter(|it| it.generation == plan.generation);
            assert!(earlier.is_none_or(|it| it == plan), "equal generations mean equal plans");
            let listed: BTreeSet<VolumeId> = plan.volumes.iter().map(|volume| volume.id).collect();
            for (volume, claim) in &plan.storage.volumes {
                assert!(claimed.insert(*volume), "a stored volume is in one plan");
                assert!(listed.contains(volume) || plan.removed.contains(&volume.untyped()));
                assert!(plan.storage.pools.contains_key(&claim.storage));
            }
            for vm in &plan.vms {
                assert!(vm.mounts.iter().all(|mount| listed.contains(&mount.volume)), "{vm:?}");
                let wanted = self.state().vm(vm.vm).unwrap().attachments.disks().len();
                assert!(vm.run != Run::Running || vm.mounts.len() == wanted, "it runs without a mount");
            }
            let is_stored =
                |id| self.state().volume(VolumeId::from_untyped(id)).is_some_and(|it| it.claim > 0);
            let mut originals = plan.volumes.iter().filter_map(|volume| volume.copy_of);
            assert!(
                originals.all(|of| !is_stored(of) || listed.contains(&VolumeId::from_untyped(of)))
                    || self.state().awaits_operator()
            );
        }
    }

    fn check_claims(&self, before: &State) {
        for new in self.state().volumes.values().filter(|volume| volume.storage.is_some()) {
            let Some((old, node)) = before.volume(new.id).and_then(|old| Some((old, old.node?))) else {
                continue;
            };
            assert!(
                new.claim > old.claim || (new.claim, new.node) == (old.claim, old.node),
                "{old:?} {new:?}"
            );
            let has_it = |guest: &&Guest| guest.plan.mounts.iter().any(|mount| mount.volume == new.id);
            let user = self.running_on(node).find(has_it).filter(|_| !self.state().awaits_operator());
            assert!(
                new.claim == old.claim || new.removed_since > 0 || user.is_none(),
                "{} is in use",
                new.name
            );
        }
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.state().node(node).is_none_or(|it| it.offer.status == NodeStatus::Down)
    }

    /// The guests that can write. A node is declared down only after the end of its lease.
    fn running_on(&self, node: NodeId) -> impl Iterator<Item = &Guest> {
        let is_frozen =
            move |guest: &Guest| self.is_down(node) && guest.plan.on_lease_end == OnLeaseEnd::Freeze;
        let guests = self.hosts.get(&node).into_iter().flat_map(|host| host.guests.values());
        guests.filter(move |guest| guest.phase == Phase::Running && !is_frozen(guest))
    }

    /// The host gets its newest plan, and follows it.
    pub(super) fn deliver(&mut self, node: NodeId) {
        let Some(plan) = plan_for(self.state(), node).filter(|_| !self.is_down(node)) else { return };
        let host = self.hosts.entry(node).or_default();
        let mut earlier = std::mem::take(&mut host.guests);
        for vm in &plan.vms {
            let same =
                earlier.remove(&vm.vm).filter(|it| (it.plan.epoch, it.plan.start) == (vm.epoch, vm.start));
            let guest = match same {
                Some(guest) if vm.run == Run::Running || guest.phase != Phase::Running => guest,
                None if vm.run == Run::Running => Guest { plan: vm.clone(), phase: Phase::Running },
                _ => Guest { plan: vm.clone(), phase: Phase::Stopped },
            };
            host.guests.insert(vm.vm, guest);
        }
        host.plan = plan;
    }

    /// A guest ends by itself.
    pub(super) fn end(&mut self, number: u128, phase: Phase) {
        let guests = self.hosts.values_mut().filter_map(|host| host.guests.get_mut(&id(number)));
        guests.filter(|guest| guest.phase == Phase::Running).for_each(|guest| guest.phase = phase);
    }

    /// The node records what its host has done about VMs.
    pub(super) fn report_vms(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get(&node).filter(|_| !self.is_down(node)).cloned() else { return };
        let mut news = Vec::new();
        for vm in self.state().vms_on(node) {
            let guest = host.guests.get(&vm.id);
            if let Some(Guest { plan, phase }) = guest {
                let observed = Observed { phase: *phase, ..Observed::nothing(plan.start.0) };
                let observed = Box::new(Observed { guest_ready: *phase == Phase::Running, ..observed });
                let report = Command::RecordReport {
                    id: vm.id,
                    node,
                    epoch: plan.epoch.0,
                    observed: observed.clone(),
                };
                news.extend((vm.observed != *observed).then_some(report));
            }
            let rests = guest.is_none_or(|guest| vm.is_parked() && guest.phase != Phase::Running);
            if vm.desired == Desired::Gone && host.plan.generation.0 >= vm.unlisted_since {
                news.push(Command::ForgetVm { id: vm.id, epoch: vm.epoch });
            } else if (1..=host.plan.generation.0).contains(&vm.halted_since()) && rests && !vm.is_released()
            {
                news.push(Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Released });
            }
        }
        news.into_iter().for_each(|command| drop(self.run(command)));
    }

    /// The node records that its host has created, copied and deleted the volumes of its plan.
    pub(super) fn report_volumes(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get(&node).filter(|_| !self.is_down(node)) else { return };
        let made = host.plan.volumes.iter().filter(|volume| !volume.exists && !volume.import);
        let made = made.map(|it| it.id);
        let made = made.map(|id| VolumeCommand::Report { id, node, exists: true, problem: None });
        let gone =
            host.plan.removed.iter().map(|id| VolumeCommand::Forget { id: VolumeId::from_untyped(*id) });
        for command in made.chain(gone).collect::<Vec<_>>() {
            self.run(Command::Volume(command)).unwrap();
        }
    }

    /// What the leader does about VMs without a node, restarts and idle volumes.
    pub(super) fn lead(&mut self) {
        for vm in self.state().vms().cloned().collect::<Vec<_>>() {
            let state = self.state();
            let change = if state.may_be_placed(&vm) {
                let only = state.node_of_pinned_volumes(&vm).map(|node| [node]);
                let request = scheduling::request(&vm);
                let data = only.as_ref().map_or(request.data, |nodes| Data::Only(nodes));
                find_free(state.view(), &Request { data, ..request }).map(|node| VmChange::Place { node })
            } else {
                vm.restarts_by_itself().then_some(VmChange::Restart { start: vm.start })
            };
            change.map(|change| self.run(Command::Vm { id: vm.id, epoch: vm.epoch, change }));
        }
        for command in self.state().storage_upkeep() {
            self.run(command).unwrap();
        }
    }

    /// Lets hosts and leader work until nothing changes.
    pub(super) fn settle(&mut self) {
        for _ in 0..12 {
            let mut before = self.state().clone();
            for node in NODES {
                self.deliver(node);
                self.report_volumes(node);
                self.report_vms(node);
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
        self.cluster.settled = self.state().revision();
        self.cluster.lose(node).ok();
    }

    /// A lost node answers again. Its frozen guests continue only with its newest plan.
    pub(super) fn regain(&mut self, node: NodeId) {
        if self.cluster.run(Command::Node { node, change: NodeChange::Clear }).is_ok() {
            self.deliver(node);
        }
    }
}
