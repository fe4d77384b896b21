//! What this node knows about its host and does not replicate: the newest report with its age, whether the
//! agent answers, and the moments of starts. It changes too often for the log, and only this node needs it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use blixard_util::locks::ignore_poison;

pub use super::seen::Seen;
use super::usage::Recent;
use crate::errors::chain;
use crate::usage::history::History;
use crate::watch;
use blixard_agent_api::{AgentError, HostPlan, ReportChange};
use blixard_api::{MoveId, VmId};
use blixard_netd_api::routing::{MeshSpec, RoutingStatus};

/// Whether the agent answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Link {
    /// No request was sent yet.
    Unknown,
    /// The agent answers.
    Up,
    /// The agent does not answer.
    Down {
        /// The reason.
        reason: String,
    },
}

/// The host as far as this node knows it.
#[derive(Debug, Clone)]
pub struct Host {
    /// Whether the agent answers.
    pub link: Link,
    /// The link is down because the agent has another protocol number. It still runs its VMs.
    pub has_other_protocol: bool,
    /// Its newest report.
    pub seen: Option<Seen>,
    /// Why the agent does not accept the newest plan.
    pub trouble: Option<Trouble>,
    /// Why the agent does not accept a lease that it should have.
    pub no_lease: Option<String>,
    /// The moves for which this node still works as their source.
    pub sending: BTreeSet<MoveId>,
}

/// Why an agent does not accept a plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trouble {
    /// The reason.
    pub reason: String,
    /// The agent cannot store anything or does not answer. Otherwise it refuses the content of the plan.
    pub is_stuck: bool,
}

/// Moments of one start in microseconds of CLOCK_MONOTONIC.
#[derive(Debug, Clone, Copy, Default)]
pub struct Moments {
    start: u64,
    /// When the API had read the request.
    pub request_us: Option<u64>,
    /// When the plan went to the agent.
    pub planned_us: Option<u64>,
}

/// All that this node knows and does not replicate. One per node.
#[derive(Debug)]
pub struct Local {
    host: watch::Sender<Host>,
    pub(super) routed: watch::Sender<Routed>,
    moments: Mutex<HashMap<VmId, Moments>>,
    usage: Recent,
    history: Mutex<History>,
    link: Mutex<Option<blixard_link_api::Report>>,
    /// Locked for writing while a plan is derived.
    pub(super) planning: tokio::sync::RwLock<()>,
}

impl Default for Local {
    fn default() -> Self {
        let host = Host {
            link: Link::Unknown,
            has_other_protocol: false,
            seen: None,
            trouble: None,
            no_lease: None,
            sending: BTreeSet::new(),
        };
        Self {
            host: watch::Sender::new(host),
            routed: watch::Sender::new(Routed::default()),
            planning: tokio::sync::RwLock::default(),
            moments: Mutex::default(),
            usage: Recent::default(),
            history: Mutex::default(),
            link: Mutex::default(),
        }
    }
}

impl Local {
    /// The newest report of `blixard-link`, while the cluster has hosts behind NAT.
    pub(crate) fn link_report(&self) -> Option<blixard_link_api::Report> {
        ignore_poison(self.link.lock()).clone()
    }

    /// Replaces that report, and returns the old one.
    pub(crate) fn note_link(
        &self,
        report: Option<blixard_link_api::Report>,
    ) -> Option<blixard_link_api::Report> {
        std::mem::replace(&mut *ignore_poison(self.link.lock()), report)
    }

    /// Delays the next plan of this host until the result is dropped. The changes in between then reach the
    /// agent together.
    pub(crate) async fn hold_plans(&self) -> tokio::sync::RwLockReadGuard<'_, ()> {
        self.planning.read().await
    }

    /// The present knowledge about the host.
    pub fn host(&self) -> Host {
        self.host.borrow().clone()
    }

    /// What netd has confirmed of the routing.
    pub fn routed(&self) -> Routed {
        self.routed.borrow().clone()
    }

    /// A receiver that is notified of each revision and each answer of netd.
    pub fn routed_changes(&self) -> watch::Receiver<Routed> {
        self.routed.subscribe()
    }

    /// What this host and its VMs use.
    pub fn usage(&self) -> &Recent {
        &self.usage
    }

    /// What this host and its VMs have used recently. Lock the state first if you need both.
    pub fn history(&self) -> std::sync::MutexGuard<'_, History> {
        ignore_poison(self.history.lock())
    }

    /// A receiver that is notified of each change.
    pub fn changes(&self) -> watch::Receiver<Host> {
        self.host.subscribe()
    }

    /// Waits until the agent reports this VM, or does not answer.
    pub async fn until_reported(&self, vm: VmId) {
        let has_vm = |host: &Host| host.seen.as_ref().is_some_and(|seen| seen.vm(vm).is_some());
        self.changes().wait_for(|host| has_vm(host) || matches!(host.link, Link::Down { .. })).await.ok();
    }

    /// Stores a report that has arrived. It does not replace a newer one from the same process of the agent.
    pub fn see(&self, report: impl Into<ReportChange>) {
        let at = Instant::now();
        self.host.send_modify(|host| {
            (host.link, host.has_other_protocol) = (Link::Up, false);
            // If there is a lease, the agent gets the next one soon, and its answer shows whether
            // it accepts it.
            host.no_lease = None;
            Seen::update(&mut host.seen, report.into(), at);
        });
    }

    /// Notes that the agent did not answer.
    pub fn lost(&self, error: &AgentError) {
        self.host.send_if_modified(|host| {
            let link = Link::Down { reason: chain(error) };
            let news = host.link != link;
            (host.link, host.has_other_protocol) = (link, matches!(error, AgentError::OtherProtocol));
            news
        });
    }

    /// Notes the result of sending a lease to the agent; `None` when it was accepted.
    pub fn lease_told(&self, problem: Option<String>) {
        self.host.send_if_modified(|host| {
            let news = host.no_lease != problem;
            host.no_lease = problem;
            news
        });
    }

    /// Notes why the agent does not accept the newest plan; `None` when it has accepted it.
    pub fn trouble(&self, trouble: Option<Trouble>) {
        self.host.send_if_modified(|host| {
            let news = host.trouble != trouble;
            host.trouble = trouble;
            news
        });
    }

    /// Notes the moves for which this node works as their source.
    pub fn sends(&self, moves: BTreeSet<MoveId>) {
        self.host.send_if_modified(|host| std::mem::replace(&mut host.sending, moves) != host.sending);
    }

    fn moments_mut(&self) -> MutexGuard<'_, HashMap<VmId, Moments>> {
        ignore_poison(self.moments.lock())
    }

    /// Notes that the API had read the request for this start at `us`. A repeated request changes nothing.
    pub fn requested(&self, vm: VmId, start: u64, us: u64) {
        let mut moments = self.moments_mut();
        let entry = moments.entry(vm).or_default();
        if entry.start < start {
            *entry = Moments { start, ..Moments::default() };
        }
        if entry.start == start {
            entry.request_us.get_or_insert(us);
        }
    }

    /// Notes that this plan goes to the agent at `us`. It may lack VMs that have not changed.
    pub fn planned(&self, plan: &HostPlan, us: u64) {
        let seen = self.host().seen;
        let mut moments = self.moments_mut();
        for vm in &plan.vms {
            let entry = moments.entry(vm.vm).or_default();
            if entry.start < vm.start.0 {
                *entry = Moments { start: vm.start.0, ..Moments::default() };
            }
            if entry.start == vm.start.0 {
                entry.planned_us.get_or_insert(us);
            }
        }
        let known = plan.vms.len() + seen.as_ref().map_or(0, |seen| seen.report.vms.len());
        if moments.len() > known.saturating_mul(2).saturating_add(1000) {
            let planned: HashSet<VmId> = plan.vms.iter().map(|vm| vm.vm).collect();
            moments
                .retain(|id, _| planned.contains(id) || seen.as_ref().is_some_and(|it| it.vm(*id).is_some()));
        }
    }

    /// The moments of this start.
    pub fn moments(&self, vm: VmId, start: u64) -> Moments {
        self.moments_mut().get(&vm).filter(|m| m.start == start).copied().unwrap_or_default()
    }
}

/// What netd has confirmed.
#[derive(Debug, Clone, Default)]
pub struct Routed {
    /// The newest revision of the state whose routing it has.
    pub revision: u64,
    /// Its newest answer. Absent while it or the agent does not answer.
    pub status: Option<Arc<RoutingStatus>>,
    /// The tunnels that this answer is about.
    pub(super) mesh: Option<MeshSpec>,
}
