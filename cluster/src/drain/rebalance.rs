//! Proposes moves that even out the load: live ones for processors and memory, and idle ones for disks.
//!
//! A node gives something away only while it is fuller than the average, and only to a much emptier node.
//! Each move leaves both nodes emptier than the source was, so the planning ends. It ends only when no such
//! move is left, so a second run proposes nothing. The largest groups go first, which keeps the moves few.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use blixard_api::VmId;
use blixard_api::placement::Strategy;
use blixard_api::port_scope::PortScope;
use blixard_api::vm::Desired;

use super::linked;
use super::room::Load;
use crate::scheduler::{Size, View};
use crate::state::moves::{MoveFailure, MoveMethod, Subject};
use crate::state::{NodeId, State, VmRecord, scheduling};

/// The share of a node whose room is used up.
const FULL: u64 = 1_000_000;
/// Nodes whose shares differ by no more than this are even.
const GAP: u64 = FULL / 10;
/// How many of the emptiest nodes are tried for a group, before the scheduler searches all.
const TRIES_MAX: usize = 8;
/// For this long a target that has refused a group is not proposed for it again.
const REFUSAL_MS: u64 = 3_600_000;

/// A proposed move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposed {
    /// The VM or volume to name in it.
    pub subject: Subject,
    /// The source.
    pub from: NodeId,
    /// The target.
    pub to: NodeId,
    /// Live or idle.
    pub method: MoveMethod,
    /// The estimate of the bytes to copy.
    pub size_bytes: u64,
}

/// The moves that even out the load, in the order in which to make them. `now_ms` is Unix time.
pub fn plan(state: &State, now_ms: u64) -> Vec<Proposed> {
    let open = state.nodes().filter(|node| node.takes_vms() && node.offer.capacity.is_some());
    let nodes = open.filter(|node| node.offer.has_moves).map(|node| node.id).collect();
    let mut view = state.view().clone();
    for record in state.unfinished_moves().filter(|record| record.is_before_handover()) {
        Load::of(state, record.group.clone()).take(&mut view, record.from);
    }
    let mut planner = Planner { candidates: candidates(state, &nodes, now_ms), view, nodes, steps: 0 };
    // Each kind of move can make room for the other.
    while planner.pass(MoveMethod::Live) | planner.pass(MoveMethod::Idle) {}
    let mut moved: Vec<_> = planner.candidates.iter().filter(|it| it.node != it.load.group.node).collect();
    moved.sort_by_key(|it| it.step);
    let proposed = moved.into_iter().map(|Candidate { subject, load, node, .. }| Proposed {
        subject: *subject,
        from: load.group.node,
        to: *node,
        method: load.group.method,
        size_bytes: load.group.size_bytes,
    });
    proposed.collect()
}

/// A group that may move.
struct Candidate<'a> {
    subject: Subject,
    load: Load<'a>,
    /// Its node after the moves so far.
    node: NodeId,
    /// When it got there.
    step: usize,
    avoid: Vec<NodeId>,
}

/// Whether a move would change nothing that the VM's user has asked for or relies on.
fn is_indifferent(state: &State, vm: &VmRecord) -> bool {
    let has_host_port = vm.attachments.ports.iter().any(|port| port.scope != Some(PortScope::Cluster));
    // Without the mesh, it would no longer reach the other VMs of its network.
    let is_connected = vm.nic.is_none() || state.is_in_mesh(vm.node);
    vm.spec.placement.strategy != Strategy::Pack && !has_host_port && is_connected && !state.is_attempt(vm.id)
}

fn candidates<'a>(state: &'a State, nodes: &BTreeSet<NodeId>, now_ms: u64) -> Vec<Candidate<'a>> {
    let mut refusals: BTreeMap<VmId, Vec<NodeId>> = BTreeMap::new();
    for record in state.moves().filter(|it| now_ms.saturating_sub(it.created_at_ms) < REFUSAL_MS) {
        if matches!(record.failure, Some((MoveFailure::Incompatible | MoveFailure::NoRoom, _))) {
            refusals.entry(record.subject.id()).or_default().push(record.to);
        }
    }
    let all = nodes.iter().flat_map(|node| state.vms_on(*node)).map(AsRef::as_ref);
    let vms: Vec<&VmRecord> = all.filter(|vm| vm.desired != Desired::Gone).collect();
    let linked = linked::among(state, &vms);
    // A snapshot with memory moves only with its VM.
    let vms = vms.iter().filter(|vm| !vm.is_suspended_fork()).map(|vm| Subject::Vm(vm.id));
    let volumes = nodes.iter().flat_map(|node| state.volumes_on(*node)).filter(|volume| !volume.snapshot);
    let (mut seen, mut candidates) = (BTreeSet::new(), Vec::new());
    for subject in vms.chain(volumes.map(|volume| Subject::Volume(volume.id))) {
        let group = (!seen.contains(&subject.id())).then(|| state.group_of(subject, false));
        let Some(Ok(group)) = group else { continue };
        seen.extend(group.ids());
        let (node, load) = (group.node, Load::of(state, group));
        let is_free = load.vms().iter().all(|vm| is_indifferent(state, vm) && !linked.contains(&vm.id));
        if is_free && load.group.method != MoveMethod::Restart {
            let avoid = refusals.remove(&subject.id()).unwrap_or_default();
            candidates.push(Candidate { subject, load, node, step: 0, avoid });
        }
    }
    candidates
}

/// The share of the room that is used, of the resource that this method evens out.
fn share(method: MoveMethod, used: Size, room: Size) -> u64 {
    let of = |used: u64, room: u64| {
        let share = (u128::from(used) * u128::from(FULL)).checked_div(room.into());
        share.and_then(|share| u64::try_from(share).ok()).unwrap_or(FULL)
    };
    match method {
        MoveMethod::Live => of(used.memory_mib, room.memory_mib).max(of(used.cpu_milli, room.cpu_milli)),
        _ => of(used.disk_mib, room.disk_mib),
    }
}

/// What a node uses, and its room.
fn sizes(view: &View, node: NodeId) -> (Size, Size) {
    view.node(node).map(|it| (it.used, it.info.room.unwrap_or_default())).unwrap_or_default()
}

struct Planner<'a> {
    view: View,
    nodes: BTreeSet<NodeId>,
    candidates: Vec<Candidate<'a>>,
    steps: usize,
}

/// The nodes by their shares.
type Order = BTreeSet<(u64, NodeId)>;

impl Planner<'_> {
    /// Offers each group with this method once, those of the fullest node first. Returns whether one moved.
    fn pass(&mut self, method: MoveMethod) -> bool {
        let Self { view, nodes, candidates, steps } = self;
        let share_of = |view: &View, node: NodeId| {
            let (used, room) = sizes(view, node);
            share(method, used, room)
        };
        let sum = |(used, room): (Size, Size), it: (Size, Size)| (used.plus(it.0), room.plus(it.1));
        let (used, room) = nodes.iter().map(|node| sizes(view, *node)).fold(Default::default(), sum);
        let (average, before) = (share(method, used, room), *steps);
        let mut order: Order = nodes.iter().map(|node| (share_of(view, *node), *node)).collect();
        let mut offered: Vec<_> = candidates.iter_mut().filter(|it| it.load.group.method == method).collect();
        offered.sort_by_cached_key(|it| {
            let own = share(method, it.load.size, sizes(view, it.node).1);
            (
                Reverse(share_of(view, it.node)),
                it.node,
                Reverse(own),
                it.load.group.size_bytes,
                it.subject.id(),
            )
        });
        for candidate in offered {
            let (from, full) = (candidate.node, share_of(view, candidate.node));
            if full <= average || order.first().is_none_or(|(least, _)| full.saturating_sub(*least) <= GAP) {
                continue;
            }
            candidate.load.take(view, from);
            let Some(to) = target(view, &order, candidate, full) else {
                candidate.load.put(view, from);
                continue;
            };
            order.remove(&(full, from));
            order.remove(&(share_of(view, to), to));
            candidate.load.put(view, to);
            order.extend([(share_of(view, from), from), (share_of(view, to), to)]);
            *steps += 1;
            (candidate.node, candidate.step) = (to, *steps);
        }
        *steps > before
    }
}

/// The node to which a group should go. It is on no node of the view. `full` is its node's share with it.
fn target(view: &View, order: &Order, candidate: &Candidate<'_>, full: u64) -> Option<NodeId> {
    let Candidate { load, node: from, avoid, .. } = candidate;
    let share_with = |node: NodeId, more: Size| {
        let (used, room) = sizes(view, node);
        share(load.group.method, used.plus(more), room)
    };
    let left = share_with(*from, Size::default());
    let helps = |node: &NodeId| {
        let (now, after) = (share_with(*node, Size::default()), share_with(*node, load.size));
        let is_open = order.contains(&(now, *node)) && !avoid.contains(node);
        is_open
            && left < full
            && full.saturating_sub(now) > GAP
            && (after <= left || full.saturating_sub(after) >= GAP)
    };
    let is_welcome = |node: &NodeId| match load.group.live {
        // The scheduler also weighs costs, taints and the distance between replicas.
        Some(_) => load.merit(view, *node) >= load.merit(view, *from),
        None => load.vms().iter().all(|vm| {
            let started = Size { disk_mib: 0, ..scheduling::size(&vm.spec) };
            view.node(*node).is_some_and(|it| it.short_of(started, Size::default()).is_none())
        }),
    };
    let mut emptiest = order.iter().take(TRIES_MAX).map(|(_, node)| *node).filter(helps).peekable();
    emptiest.peek()?;
    let first = emptiest.find(|node| load.fits(view, *node) && is_welcome(node));
    first.or_else(|| load.best(view, avoid).filter(|node| helps(node) && is_welcome(node)))
}

#[cfg(test)]
#[path = "rebalance_test.rs"]
mod tests;
