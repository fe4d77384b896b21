//! Derives events for people from the changes of records. It depends on the log alone, so all nodes that
//! apply the same entries have the same events.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use blixard_agent_api::report::ReasonKind;
use blixard_api::event::{Event, RESCUE_REASON, Subject};
use blixard_api::moves::MovePhase;
use blixard_api::vm::{Desired, Phase};
use blixard_api::{MoveId, ProjectStr, VmId};
use blixard_vmm_api::ExitReason;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::health::HealthState;

use crate::moves::events::REASON_MAX;
use crate::service::ServiceChange;
use crate::table::Record;
use crate::{
    AnomalyRecord, Command, Departure, ImageRecord, NodeId, NodeRecord, NodeStatus, Observed, Proposal,
    RecordKey, State, VmChange, VmRecord, split_image_key,
};

/// The records as they were before the next entry.
#[derive(Debug, Default)]
pub struct Chronicle {
    vms: HashMap<VmId, Arc<VmRecord>>,
    nodes: BTreeMap<NodeId, Arc<NodeRecord>>,
    images: BTreeMap<String, Arc<ImageRecord>>,
    /// The phases of unfinished moves.
    moves: BTreeMap<MoveId, MovePhase>,
}

/// What happened, and why.
type Happening = (&'static str, String);

impl Chronicle {
    /// Continues from this state.
    pub fn of(state: &State) -> Self {
        Self {
            vms: state.vms().map(|vm| (vm.id, Arc::clone(vm))).collect(),
            nodes: state.nodes().map(|node| (node.id, Arc::clone(node))).collect(),
            images: state.images().map(|image| (image.key(), Arc::clone(image))).collect(),
            moves: state.unfinished_moves().map(|record| (record.id, record.phase)).collect(),
        }
    }

    /// The events of a command that has just been applied and has changed these records.
    pub fn note(&mut self, state: &State, proposal: &Proposal, changed: &BTreeSet<RecordKey>) -> Vec<Event> {
        let mut events = Vec::new();
        let mut add = |subject: Subject, name: &str, vm: Option<&VmRecord>, happenings: Vec<Happening>| {
            let (project, name) = match subject {
                Subject::Image => split_image_key(name),
                Subject::Service => name
                    .split_once('/')
                    .map(|(project, name)| (ProjectStr::new(project), name))
                    .unwrap_or_default(),
                _ => (vm.map_or(ProjectStr::NONE, |vm| vm.project.borrowed()), name),
            };
            events.extend(happenings.into_iter().map(|(action, reason)| Event {
                revision: state.revision(),
                at_ms: proposal.now_ms,
                subject,
                action: action.into(),
                name: name.to_owned(),
                project: project.to_owned(),
                id: vm.map(|vm| vm.id),
                node: vm.and_then(place).map(|(_, node)| name_of(state, node)).unwrap_or_default(),
                image: vm.map(|vm| vm.spec.image.clone()).unwrap_or_default(),
                reason: reason.chars().take(REASON_MAX).collect(),
            }));
        };
        for key in changed {
            match key {
                RecordKey::Vm(id) => match state.vm(*id) {
                    Some(vm) => {
                        let before = self.vms.insert(*id, Arc::clone(vm));
                        let happenings =
                            of_vm(state, before.as_deref(), vm, proposal.command.unconditional());
                        add(Subject::Vm, &vm.name, Some(vm), happenings);
                    }
                    None => {
                        if let Some(vm) = self.vms.remove(id) {
                            add(Subject::Vm, &vm.name, Some(&vm), vec![("removed", String::new())]);
                        }
                    }
                },
                RecordKey::Node(id) => match state.node(*id) {
                    Some(node)
                        if self.nodes.get(id).is_some_and(|known| known.is_same_but_for_plan(node)) => {}
                    Some(node) => {
                        let before = self.nodes.insert(*id, Arc::clone(node));
                        add(Subject::Node, &node.name, None, of_node(before.as_deref(), node));
                        for (vm, happening) in before.iter().flat_map(|before| anomalies(before, node)) {
                            match vm.map(|id| state.vm(id)) {
                                None => add(Subject::Node, &node.name, None, vec![happening]),
                                Some(Some(vm)) => add(Subject::Vm, &vm.name, Some(vm), vec![happening]),
                                Some(None) => {}
                            }
                        }
                    }
                    None => {
                        if let Some(node) = self.nodes.remove(id) {
                            add(Subject::Node, &node.name, None, vec![("removed", String::new())]);
                        }
                    }
                },
                RecordKey::Service((project, name)) => {
                    // Changes of its backends are events of those VMs.
                    let Command::Service(command) = proposal.command.unconditional() else { continue };
                    let action = match command.change {
                        ServiceChange::Create(_) => "created",
                        ServiceChange::Update(_) => "changed",
                        ServiceChange::Delete => "removed",
                    };
                    add(Subject::Service, &format!("{project}/{name}"), None, vec![(action, String::new())]);
                }
                RecordKey::Image(name) => match state.images.get(name) {
                    Some(image) => {
                        let before = self.images.insert(name.clone(), Arc::clone(image));
                        let old = before.map(|before| before.blob.digest);
                        let reason = old.map(|old| format!("it replaces {old}")).unwrap_or_default();
                        if old != Some(image.blob.digest) {
                            add(Subject::Image, name, None, vec![("created", reason)]);
                        }
                    }
                    None => {
                        if self.images.remove(name).is_some() {
                            add(Subject::Image, name, None, vec![("removed", String::new())]);
                        }
                    }
                },
                _ => {}
            }
        }
        for key in changed {
            let RecordKey::Move(id) = key else { continue };
            let before = self.moves.remove(id);
            if let Some(record) = state.move_record(*id) {
                events.extend(crate::moves::events::of(state, before, record, proposal.now_ms));
                self.moves.extend((!record.phase.has_ended()).then_some((*id, record.phase)));
            }
        }
        events
    }
}

fn name_of(state: &State, node: NodeId) -> String {
    state.node(node).map_or_else(|| format!("number {node}"), |node| node.name.clone())
}

/// Number of the placement, and the node; `None` while the VM waits for one.
fn place(vm: &VmRecord) -> Option<(u64, NodeId)> {
    vm.has_node().then_some((vm.epoch, vm.node))
}

fn of_vm(state: &State, before: Option<&VmRecord>, vm: &VmRecord, command: &Command) -> Vec<Happening> {
    let mut found = Vec::new();
    let Some(before) = before else {
        let parent = vm.fork.map(|fork| {
            let name = state.vm(fork.of).map_or_else(|| fork.of.to_string(), |parent| parent.name.clone());
            format!("a fork of {name}")
        });
        found.push(("created", parent.unwrap_or_default()));
        match place(vm) {
            Some(_) => found.push(("placed", String::new())),
            None => found.push(("leaving", departure(Departure::Waiting).into())),
        }
        return found;
    };
    if let Some(failover) = vm.failover().filter(|_| vm.epoch != before.epoch) {
        let (from, at) = (name_of(state, failover.from), blixard_api::moment::show(failover.copy_at_ms));
        return vec![("failed-over", format!("{from} is down; it has its disks as they were at {at}"))];
    }
    // The move has its own events. Its failure may follow from a command about another VM.
    if before.is_stopped_for_move() && vm.node == before.node && vm.start > before.start {
        return vec![("restarted", "on its node, because its move has failed".into())];
    }
    if matches!(command, Command::Move(_)) || is_about_another(command, vm.id) {
        return found;
    }
    let has_expired = matches!(command, Command::Vm { change: VmChange::Expire(_), .. });
    if has_expired {
        let result = if vm.desired == Desired::Gone { "removed" } else { "suspended" };
        found.push(("expired", format!("it is {result}")));
    }
    match vm.desired {
        desired if desired == before.desired => {}
        Desired::Gone if has_expired => found.push(("removing", "its time to live has ended".into())),
        Desired::Stopped => found.push(("stopping", "requested".into())),
        Desired::Gone if matches!(command, Command::Vm { .. }) => {
            found.push(("removing", "it has ended, and was created with --rm".into()));
        }
        Desired::Gone => found.push(("removing", "requested".into())),
        Desired::Running | Desired::Unknown(_) => {}
    }
    if let (None, Some(leaving)) = (before.upkeep.leaving, vm.upkeep.leaving) {
        let reason = before.observed.reason.as_ref().filter(|_| leaving.why == Departure::Refused);
        let why = departure(leaving.why);
        found.push(("leaving", reason.map_or_else(|| why.into(), |reason| format!("{why}: {reason}"))));
    }
    if let Some(why) = vm.why_not_resumed().filter(|_| before.resumes_on().is_some()) {
        found.push(("not-resumed", why.to_owned()));
    }
    let snapshot = match command {
        Command::RestoreVm { snapshot, .. } => Some(*snapshot),
        Command::Vm { change: VmChange::Resume(_), .. } => {
            before.upkeep.resumption.as_ref().and_then(|resumption| resumption.snapshot)
        }
        _ => None,
    };
    if let Some(snapshot) = snapshot.filter(|_| vm.epoch != before.epoch) {
        let name = state.vm(snapshot).map_or_else(|| snapshot.to_string(), |from| from.name.clone());
        found.push(("restored", format!("from {name}")));
        return found;
    }
    let is_move = matches!(command, Command::Volume(_) | Command::Storage(_));
    if is_move && (vm.stored != before.stored || vm.spec.storage != before.spec.storage) {
        found.push(("changed", "its data has moved to another storage".into()));
        return found;
    }
    if let Command::UpdateVm { .. } | Command::Service(_) = command {
        found.push(if vm.name == before.name {
            ("changed", String::new())
        } else {
            ("renamed", format!("from {}", before.name))
        });
    }
    if let Command::RecordReport { observed, .. } = command {
        let is_new = (before.observed.start, &before.observed.reason) != (observed.start, &observed.reason);
        if let (Some(ReasonKind::ProcessKilled | ReasonKind::WorkloadKilled), Some(reason)) =
            (observed.cause(), &observed.reason)
            && is_new
        {
            found.push(("oom", format!("{reason}; {}", before.config().spec.memory_advice(&vm.name))));
        }
        add_report(&before.observed, observed, &mut found);
    }
    if let Command::Vm { change: VmChange::Filling(filling), .. } = command {
        found.extend(state.growth_event(vm, filling.disk));
    }
    if let Some(now) = place(vm).filter(|_| vm.epoch != before.epoch) {
        let why = before.upkeep.leaving.map(|leaving| leaving.why);
        let from = name_of(state, before.node);
        found.push(if before.node == now.1 || why == Some(Departure::Waiting) {
            ("placed", String::new())
        } else {
            let why = why.map_or_else(|| format!("{from} is down"), |why| departure(why).into());
            ("moved", format!("from {from}: {why}"))
        });
    } else if vm.start > before.start {
        found.push(match command {
            Command::StartVm { .. } | Command::Vm { change: VmChange::Resume(_), .. } => {
                ("starting", "requested".into())
            }
            Command::RescueVm { .. } => ("starting", RESCUE_REASON.into()),
            Command::RestartVm { .. } | Command::UpdateVm { .. } => ("restarted", "requested".into()),
            Command::Vm { change: VmChange::Unhealthy { .. }, .. } => ("restarted", "it is unhealthy".into()),
            Command::Vm { change: VmChange::Place { .. }, .. } => {
                ("restarted", "on its node, with its disk".into())
            }
            Command::RecordReport { observed, .. } if observed.exit == Some(ExitReason::Reset) => {
                ("restarted", "its guest rebooted".into())
            }
            Command::RecordReport { observed, .. } if observed.cause == Some(ReasonKind::NotWoken) => {
                let why = observed.reason.as_deref().unwrap_or_default();
                ("restarted", format!("it could not wake from its sleep: {why}"))
            }
            Command::RecordReport { .. } => ("restarted", "its host went down while it ran".into()),
            _ => ("restarted", "by its restart policy".into()),
        });
    }
    found
}

/// Whether a command names another VM, and changes this one only through their move.
fn is_about_another(command: &Command, vm: VmId) -> bool {
    match command {
        Command::RecordReport { id, .. }
        | Command::UpdateVm { id, .. }
        | Command::RestoreVm { id, .. }
        | Command::Vm { id, change: VmChange::Filling(_), .. } => *id != vm,
        _ => false,
    }
}

/// Why a VM leaves its node, or has none.
pub(crate) fn departure(why: Departure) -> &'static str {
    match why {
        Departure::Drained => "its node is drained",
        Departure::Preempted => "a VM of higher priority needs its room",
        Departure::Refused => "its node cannot run it",
        Departure::Waiting => "it waits for a node with room",
        Departure::Unhealthy => "it did not become healthy there",
        Departure::Moved => "it moves to another node with its data",
    }
}

/// Whether a VMM has run in this start.
fn has_begun(observed: &Observed) -> bool {
    let runs = matches!(observed.phase, Phase::Starting | Phase::Running | Phase::Paused)
        || (observed.phase == Phase::Suspended && observed.start > 0);
    runs || observed.guest_ready || observed.exit.is_some() || observed.workload.is_some()
}

fn add_report(before: &Observed, now: &Observed, found: &mut Vec<Happening>) {
    let nothing = Observed::nothing(now.start);
    let before = if before.start == now.start { before } else { &nothing };
    // The end of a parked VM is reported again when a user stops it.
    if (before.phase, now.phase) == (Phase::Stopped, Phase::Stopped) {
        return;
    }
    let reason = || now.reason.clone().unwrap_or_default();
    if has_begun(now) && !has_begun(before) {
        found.push(("started", String::new()));
    }
    if now.guest_ready && !before.guest_ready {
        found.push(("ready", String::new()));
    }
    let health = now
        .health
        .as_ref()
        .filter(|health| before.health.as_ref().map(|old| old.state) != Some(health.state));
    match health.map(|health| (health.state, health.output.trim())) {
        Some((HealthState::Healthy, _)) => found.push(("healthy", String::new())),
        Some((HealthState::Unhealthy, output)) => found.push(("unhealthy", output.to_owned())),
        Some((HealthState::Starting, _)) | None => {}
    }
    if now.is_failed_suspension() && !before.is_failed_suspension() {
        found.push(("not-suspended", reason()));
    }
    if now.asleep != before.asleep && now.phase == Phase::Running {
        found.push((if now.asleep { "asleep" } else { "awake" }, String::new()));
    }
    if now.phase == before.phase {
        return;
    }
    match now.phase {
        Phase::Paused => found.push(("paused", reason())),
        Phase::Running if matches!(before.phase, Phase::Paused | Phase::Suspended) => {
            found.push(("resumed", String::new()))
        }
        Phase::Suspended => found.push(("suspended", String::new())),
        Phase::Stopped => found.push(("ended", how_it_ended(now))),
        Phase::Failed => found.push(("failed", now.reason.clone().unwrap_or_else(|| how_it_ended(now)))),
        _ => {}
    }
}

/// How a VM ended: the exit code of its workload, or why the VMM ended.
pub(crate) fn how_it_ended(observed: &Observed) -> String {
    if observed.interrupted {
        return "its host went down".into();
    }
    let workload = observed.workload.map(|exit| match exit {
        WorkloadExit::Code(code) => format!("exit code {code}"),
        WorkloadExit::Signal(signal) => format!("signal {signal}"),
        WorkloadExit::NotStarted(code) => format!("its command could not be started, exit code {code}"),
    });
    let exit = observed.exit.as_ref().filter(|exit| workload.is_none() || exit.is_abnormal());
    let memory = observed.reason.clone().filter(|_| observed.cause() == Some(ReasonKind::WorkloadKilled));
    let parts = workload.into_iter().chain(memory).chain(exit.map(ToString::to_string));
    let text = parts.collect::<Vec<_>>().join("; ");
    if text.is_empty() { observed.reason.clone().unwrap_or_default() } else { text }
}

/// The anomalies that have ended or begun, each with its VM.
fn anomalies(before: &NodeRecord, node: &NodeRecord) -> Vec<(Option<VmId>, Happening)> {
    let (old, new) = (&before.offer.anomalies, &node.offer.anomalies);
    let is_in = |all: &[AnomalyRecord], one: &AnomalyRecord| all.iter().any(|it| it.key() == one.key());
    let ended = old.iter().filter(|it| !is_in(new, it));
    let ended = ended.map(|it| (it.vm, ("anomaly-ended", it.kind.name().to_owned())));
    let begun = new.iter().filter(|it| !is_in(old, it));
    ended.chain(begun.map(|it| (it.vm, ("anomaly", format!("{}: {}", it.kind.name(), it.message))))).collect()
}

fn of_node(before: Option<&NodeRecord>, node: &NodeRecord) -> Vec<Happening> {
    let mut found = Vec::new();
    let Some(before) = before else { return vec![("joined", String::new())] };
    let (old, new) = (&before.offer, &node.offer);
    if old.status != new.status {
        found.push(match new.status {
            NodeStatus::Up => ("up", "it answers again".into()),
            NodeStatus::Suspected => ("suspected", "it does not answer".into()),
            NodeStatus::Down if new.vouched => ("down", "an operator declared it down".into()),
            NodeStatus::Down => ("down", "it does not answer, and its lease has ended".into()),
        });
    }
    if old.drain_grace_ms.is_none() && new.drain_grace_ms.is_some() {
        let is_slow = old.drained_slow_ms != new.drained_slow_ms;
        found.push(("draining", if is_slow { "its host is slow" } else { "requested" }.into()));
    } else if before.cordoned != node.cordoned {
        found.push((if node.cordoned { "cordoned" } else { "uncordoned" }, "requested".into()));
    }
    if new.expected_by_ms > old.expected_by_ms {
        found.push(("rebooting", "an operator announced it".into()));
    }
    for (name, access) in new.storages.iter().filter(|(name, access)| old.storages.get(*name) != Some(access))
    {
        found.push(match &access.problem {
            Some(problem) => ("storage-trouble", format!("{name}: {problem}")),
            None => ("storage-ready", name.clone()),
        });
    }
    if old.agent != new.agent {
        found.push(match &new.agent {
            Some(trouble) => ("agent-trouble", trouble.reason.clone()),
            None => ("agent-back", String::new()),
        });
    }
    found
}

#[cfg(test)]
#[path = "events_test.rs"]
mod tests;
