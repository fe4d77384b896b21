//! Where saved memory can continue if its node has no room, and the leader's steps that take it there.
//!
//! The log has only the results, so these choices may differ between releases.

use blixard_api::{MoveId, VmId};

use super::{Arrival, Group, MoveCause, MoveCommand, MoveMethod, MoveRefusal, NewMove, Subject};
use crate::scheduler::{self, Request, Size};
use crate::vm::resumption::ResumptionStep;
use crate::{Command, Expected, NodeId, NodeStatus, Resource, State, VmChange, VmRecord, scheduling};

/// Most nodes that a command names. Concurrent requests may fill the first ones.
const NODES_MAX: usize = 16;
/// Pause after a failed move, in milliseconds. Its cause may pass.
const PAUSE_MS: u64 = 2000;
/// Most parents that are followed to the VM that has booted a guest.
const ANCESTORS_MAX: usize = 16;

impl State {
    /// The other nodes on which a VM can continue from its saved memory or from a snapshot, the best first.
    ///
    /// # Errors
    /// Why there is none.
    pub fn hosts_to_resume(&self, vm: &VmRecord) -> Result<Vec<NodeId>, String> {
        if let Some(on) = vm.resumes_on() {
            return Ok(vec![on]);
        }
        let group =
            match self.group_of(Subject::Vm(vm.id), false) {
                Ok(group) => group,
                // The leader waits for that, and then checks the whole group.
                Err(
                    MoveRefusal::Moving { .. } | MoveRefusal::Busy { .. } | MoveRefusal::Unsettled { .. },
                ) if !self.is_attempt(vm.id) => alone(vm),
                Err(refusal) => return Err(cannot_move(&refusal)),
            };
        self.hosts_to_run(vm, &group, &[]).map(best)
    }

    /// The other nodes on which a new fork of this VM can run, the best first.
    ///
    /// # Errors
    /// Why there is none.
    pub fn hosts_to_fork(&self, parent: &VmRecord) -> Result<Vec<NodeId>, String> {
        self.check_source(parent.node).map_err(|refusal| cannot_move(&refusal))?;
        self.hosts_to_run(parent, &alone(parent), &[]).map(best)
    }

    /// What is due for a VM that waits to continue elsewhere. `id` is for a move that must begin.
    pub fn resumption_step(&self, vm: &VmRecord, id: MoveId, now_ms: u64) -> Option<Command> {
        let (resumption, on) = (vm.upkeep.resumption.as_ref()?, vm.resumes_on()?);
        let step = |step| Some(Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Resume(step) });
        let is_being_saved = vm.start == 0 && !vm.has_ended();
        if self.moving(vm.id).is_some() || is_being_saved {
            return None;
        }
        if on == vm.node && vm.moved().is_some_and(|moved| moved.arrival == Arrival::Unknown) {
            let why = format!("node {} has not confirmed that it has all data", self.node_name(on));
            return step(ResumptionStep::GiveUp(why));
        }
        if on == vm.node || (resumption.snapshot.is_none() && self.has_room_at_home(vm)) {
            return step(ResumptionStep::Continue);
        }
        if resumption.failures > 0 && now_ms.abs_diff(resumption.failed_at_ms) < PAUSE_MS {
            return None;
        }
        let hosts = match self.group_of(Subject::Vm(vm.id), false) {
            Ok(group) => self.hosts_to_run(vm, &group, &resumption.unfit),
            Err(refusal) if refusal.passes() => return None,
            Err(refusal) => Err(cannot_move(&refusal)),
        };
        match hosts {
            Ok(nodes) if nodes.contains(&on) => {
                let new = NewMove::new(id, &vm.project, Subject::Vm(vm.id), on);
                let new = NewMove { cause: MoveCause::Resume, with: self.ties_of(new.subject).here, ..new };
                self.check_move(&new).ok()?;
                // A user may withdraw the request meanwhile.
                let (resource, expected) = (Resource::Vm(vm.id), Expected::Version(vm.generation));
                Some(Command::If { resource, expected, command: Box::new(MoveCommand::Begin(new).into()) })
            }
            Ok(nodes) => step(ResumptionStep::Redirect(best(nodes))),
            // A node that has missed some heartbeats is soon up again, or down.
            Err(_) if self.node(on).is_some_and(|node| node.offer.status == NodeStatus::Suspected) => None,
            Err(why) => step(ResumptionStep::GiveUp(why)),
        }
    }

    /// Whether a VM needs no move any more. A fork is new, so a cordon also keeps it from its node.
    fn has_room_at_home(&self, vm: &VmRecord) -> bool {
        let request = Request { size: Size::default(), ..scheduling::request(vm) };
        let is_welcome = vm.start > 0 || scheduler::refuses(&self.view, &request, vm.node).is_none();
        is_welcome && vm.saved_volumes.is_empty() && self.has_room_again(vm).is_ok()
    }

    fn hosts_to_run(
        &self,
        vm: &VmRecord,
        group: &Group,
        unfit: &[(NodeId, String)],
    ) -> Result<Vec<NodeId>, String> {
        if let Some(reason) = &group.reason {
            return Err(format!(
                "it cannot move without a restart of the VMs that use its volumes: {reason}"
            ));
        }
        // The right to start a VM covers its own placement, but not that of another one that runs.
        if let Some(other) = group.live.filter(|live| *live != vm.id).and_then(|live| self.vm(live)) {
            return Err(format!("its volumes move only with {}, which needs blixard migrate", other.name));
        }
        let objection = |node: NodeId| match unfit.iter().find(|(it, _)| *it == node) {
            Some((_, why)) => Some(why.clone()),
            None => self.missing_features(group, node),
        };
        self.targets_to_run(group, vm.id, objection)
            .map_err(|why| format!("no other node can take it: {why}"))
    }

    /// Only agents know the features of a guest, and not of each. But it has at most those of its host, and
    /// of all nodes that there were at its boot.
    fn missing_features(&self, group: &Group, node: NodeId) -> Option<String> {
        let (source, target) = (self.node(group.node)?, self.node(node)?);
        let (ours, theirs) = (source.offer.cpu.as_ref()?, target.offer.cpu.as_ref()?);
        let mut saved = self.vms_in_group(group).filter(|vm| !vm.has_ended() || vm.is_suspended_fork());
        let is_older = |id| self.booted_at_ms(id).is_none_or(|at_ms| at_ms <= target.joined_at_ms);
        let why = ours.misfit_on(theirs).filter(|_| ours.vendor == theirs.vendor)?;
        saved
            .any(|vm| is_older(vm.id))
            .then(|| format!("its processor {why}, which the guest may use on {}", source.name))
    }

    /// When the guest of a VM has booted, if the state still knows that.
    fn booted_at_ms(&self, id: VmId) -> Option<u64> {
        let mut vm = self.vm(id)?;
        for _ in 0..ANCESTORS_MAX {
            let Some(fork) = vm.fork.filter(|fork| fork.begun.is_none_or(|start| start == vm.start)) else {
                return vm.observed.started_at_ms;
            };
            vm = self.vm(fork.of).filter(|parent| parent.start == fork.start)?;
        }
        None
    }
}

/// A group with only the memory and the disk of this VM.
fn alone(vm: &VmRecord) -> Group {
    Group {
        node: vm.node,
        vms: vec![vm.id],
        volumes: Vec::new(),
        stored: Vec::new(),
        tied: Vec::new(),
        live: Some(vm.id),
        method: MoveMethod::Live,
        reason: None,
        size_bytes: 0,
    }
}

fn best(mut nodes: Vec<NodeId>) -> Vec<NodeId> {
    nodes.truncate(NODES_MAX);
    nodes
}

fn cannot_move(refusal: &MoveRefusal) -> String {
    format!("it cannot move: {refusal}")
}
