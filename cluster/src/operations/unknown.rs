//! Decides what this node does not know. The state repeats the last report of a host for ever, and a node
//! without a majority keeps its last state, so views, waits, watches and metrics ask here first.

use blixard_api::server::NO_MAJORITY;
use blixard_api::vm::UnknownState;

use super::Api;
use crate::host::local::{Host, Link};
use crate::host::news;
use crate::liveness::Outreach;
use crate::state::{NodeRecord, NodeStatus, Silence, State, VmRecord};

/// Why the state may be wrong about a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Doubt {
    /// This node reaches no majority.
    CutOff,
    /// The host of the VM sends no reports.
    Silent(Silence),
}

/// The limits of this node that the state does not record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sight {
    pub(super) is_cut_off: bool,
    pub(super) lacks_agent: bool,
}

impl Api {
    fn outreach(&self, state: &State) -> Outreach {
        if !state.has_leases() {
            return Outreach::Answered;
        }
        self.consensus.pulse().holder().outreach(self.consensus.clock().boottime_ms())
    }

    /// Whether the heartbeats of this node find no majority. Unlike [`Self::reaches_majority`], this gives
    /// the first heartbeats of a process or of a new cluster their time.
    pub(super) fn is_cut_off(&self, state: &State) -> bool {
        self.outreach(state) != Outreach::Answered
    }

    pub(super) fn sight(&self, state: &State, host: &Host) -> Sight {
        Sight { is_cut_off: self.is_cut_off(state), lacks_agent: matches!(host.link, Link::Down { .. }) }
    }

    /// Why the state may be wrong about a VM, if it may. `host` is the host of this node.
    pub(super) fn doubt(&self, state: &State, host: &Host, vm: &VmRecord) -> Option<Doubt> {
        if !vm.depends_on_reports() {
            return None;
        }
        let (sight, is_here) = (self.sight(state, host), vm.node == self.consensus.node());
        if sight.is_cut_off && !(is_here && is_confirmed(host, vm)) {
            return Some(Doubt::CutOff);
        }
        let recorded = state.node(vm.node).and_then(|node| node.silence());
        recorded.or((is_here && sight.lacks_agent).then_some(Silence::Agent)).map(Doubt::Silent)
    }

    /// The value of [`VmView::unknown`](blixard_api::vm::VmView::unknown).
    pub(super) fn unknown(&self, state: &State, host: &Host, vm: &VmRecord) -> Option<UnknownState> {
        let Doubt::Silent(silence) = self.doubt(state, host, vm)? else {
            let since_ms = match self.outreach(state) {
                Outreach::Unanswered { for_ms } => for_ms,
                Outreach::Answered => None,
            };
            return Some(UnknownState {
                since_ms: since_ms.map(|ms| self.consensus.clock().now_ms().saturating_sub(ms)),
                reason: NO_MAJORITY.into(),
                waits_for: "a majority of the voters".into(),
            });
        };
        let node = state.node(vm.node)?;
        let name = &node.name;
        let (reason, awaited) = match silence {
            Silence::Suspected => (format!("node {name} does not answer"), format!("node {name}")),
            Silence::Down => (format!("node {name} is down"), format!("node {name}")),
            Silence::Agent => {
                (format!("the agent of node {name} does not answer"), format!("the agent of node {name}"))
            }
        };
        let may_leave = state.has_leases() && vm.can_be_moved();
        let waits_for = if may_leave { format!("{awaited}, or a start on another node") } else { awaited };
        Some(UnknownState { since_ms: self.silent_since_ms(node), reason, waits_for })
    }

    fn silent_since_ms(&self, node: &NodeRecord) -> Option<u64> {
        let declared = (node.offer.status == NodeStatus::Down).then_some(node.offer.down_at_ms);
        self.consensus.replica().events().silent_since_ms(&node.name).or(declared)
    }
}

/// Whether the agent says what the state says, about a VM that no other node may start.
fn is_confirmed(host: &Host, vm: &VmRecord) -> bool {
    let report = host.seen.as_ref().filter(|_| host.link == Link::Up).and_then(|seen| seen.vm(vm.id));
    let observed = &vm.observed;
    !vm.can_be_moved()
        && report.is_some_and(|report| {
            (report.epoch.0, report.start.0) == (vm.epoch, observed.start)
                && news::phase(report.phase) == observed.phase
                && report.health.as_ref().map(|it| it.state) == observed.health.as_ref().map(|it| it.state)
        })
}
