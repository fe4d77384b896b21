//! The loops between this node and its agent. Each is level-triggered: it compares the desired with the
//! observed, acts, and waits for a signal. They sleep only to repeat a failed step or to delay a log entry.
//!
//! * `send_plans` sends the plan when it has another generation, the name servers of this host have changed,
//!   or the agent has restarted;
//! * `watch_reports` asks for the next report and keeps the newest;
//! * `record` compares the newest report with the replicated state and proposes what is worth replicating:
//!   phases, ends and confirmed removals. It also sends the content that the agent lacks, and deletes the
//!   disks of disposable VMs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{AgentError, BlobRef, ProblemKind, ReportChange, VmReport};
use blixard_api::VmId;
use blixard_state::planner::NextPlan;
use blixard_state::selection::{self, Selection};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Agent;
use super::agent_trouble;
use super::arrivals::Arrivals;
use super::copies::Copies;
use super::disposable::{self, Disposable};
use super::feed::{PlanFeed, ReplicaFeed};
use super::local::{Host, Link, Local, Trouble};
use super::names::{NameService, Names, Readers, RunningGuests};
use super::news::{is_ending, news, subject};
use super::order;
use super::preparations::Preparations;
use super::recovery;
use crate::errors::chain;
use crate::images::blobs::BlobStore;
use crate::raft::Consensus;
use crate::state::moves::MoveCommand;
use crate::state::{Command, Proposal};
use crate::transfer::Transfers;

/// How long one request for a newer report waits, and the time between two whole reports. Only these have the
/// memory that each VM uses now.
const OBSERVE_WAIT_MS: u64 = 30_000;
/// First and longest pause after the agent did not answer.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Pause after the agent refused a plan or content could not be sent.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);

/// The node's side of the communication with its agent.
#[derive(Clone)]
pub struct HostSync {
    /// The agent.
    pub agent: Arc<dyn Agent>,
    /// Source of the plan, and where changes are proposed.
    pub consensus: Consensus,
    /// Content that the agent may lack.
    pub blobs: BlobStore,
    /// Fetches that content from other members.
    pub transfers: Transfers,
    /// What this node knows and does not replicate.
    pub local: Arc<Local>,
    /// Name servers for guests.
    pub names: NameService,
}

/// Masks secrets in the output of health checks.
pub trait HealthMask: Send + Sync {
    /// Returns what the state may store of this output of a VM.
    fn mask_health(&self, vm: VmId, output: String) -> BoxFuture<'_, String>;
}

/// A pause that doubles up to a limit.
struct Backoff(Duration);

impl Backoff {
    fn new() -> Self {
        Self(RETRY.0)
    }

    async fn pause(&mut self) {
        tokio::time::sleep(self.0).await;
        self.0 = (self.0 * 2).min(RETRY.1);
    }
}

impl HostSync {
    /// Runs until `stop`.
    pub async fn run(self, mask: Arc<dyn HealthMask>, stop: CancellationToken) {
        let feed = ReplicaFeed::new(self.consensus.clone(), Arc::clone(&self.local));
        let tell = agent_trouble::report(&self.consensus, &self.local, self.agent.as_ref());
        let compare = recovery::run(&self.consensus, &self.local, self.agent.as_ref());
        let all = async {
            tokio::join!(self.send_plans(feed), self.watch_reports(), self.record(&mask), tell, compare)
        };
        stop.run_until_cancelled(all).await;
    }

    async fn send_plans(&self, mut feed: impl PlanFeed) {
        let mut hosts = self.local.changes();
        let mut backoff = Backoff::new();
        // The plan itself is not kept, because that of thousands of VMs has megabytes. The feed derives it
        // again if it must be repeated.
        let mut sent: Option<(u64, u64, Names)> = None;
        let mut changes = self.names.names.subscribe();
        let mut guests = RunningGuests::new(self.names.clone());
        let mut known = Readers::default();
        loop {
            hosts.mark_unchanged();
            let names = changes.borrow_and_update().clone();
            // The plan waits for a report, which says whether the agent has restarted.
            let report = || self.local.host().seen.map(|seen| seen.report);
            let agent = report().map(|report| report.agent_instance);
            let current = sent.as_ref().filter(|(_, to, with)| Some(*to) == agent && *with == names);
            let have = current.map(|(generation, ..)| *generation);
            // The senders live as long as the node. If one is gone, the node is stopping.
            let next = tokio::select! {
                // The plan comes last, so that it is not sent with an outdated `agent` or `names`.
                biased;
                changed = hosts.changed() => if changed.is_ok() { continue } else { return },
                changed = changes.changed() => if changed.is_ok() { continue } else { return },
                plan = feed.next(have), if agent.is_some() => plan,
            };
            let (Some(next), Some(instance)) = (next, agent) else { return };
            // After a failure the agent gets a whole plan.
            sent = None;
            let (now_us, is_change) =
                (self.consensus.clock().monotonic_us(), matches!(next, NextPlan::Change(_)));
            let (generation, readers, asked) = match next {
                NextPlan::Whole(mut plan) => {
                    let readers = Readers::of(&plan, report().as_deref());
                    names.add_to(&mut plan);
                    self.local.planned(&plan, now_us);
                    (plan.generation, readers, self.agent.apply(plan).map_ok(ReportChange::from).boxed())
                }
                NextPlan::Change(mut change) => {
                    let readers = Readers::of(&change.plan, report().as_deref());
                    let readers = readers.and_unchanged(std::mem::take(&mut known), &change);
                    names.add_to(&mut change.plan);
                    self.local.planned(&change.plan, now_us);
                    let seen = report().map(|report| report.version()).unwrap_or_default();
                    (change.plan.generation, readers, self.agent.change(change, seen))
                }
            };
            match asked.await {
                Ok(answer) => {
                    backoff = Backoff::new();
                    self.local.trouble(None);
                    let instance = answer.report.agent_instance;
                    self.local.see(answer);
                    known = readers.clone();
                    guests.update(&names, readers, &self.agent, &self.local);
                    sent = Some((generation.0, instance, names));
                }
                Err(error) if is_change => {
                    tracing::debug!(%generation, instance, "the agent gets the whole plan: {}", chain(&error));
                }
                Err(AgentError::Refused(problem)) => {
                    let hint = match problem.kind {
                        ProblemKind::Stale => {
                            " (is the node's state from a backup? Stop the node, run it once with --force-new-cluster, and start it again)"
                        }
                        _ => "",
                    };
                    tracing::error!(%generation, "the agent refuses the plan: {problem}{hint}");
                    let reason = format!("the agent refuses the plan: {problem}{hint}");
                    let is_stuck = problem.kind == ProblemKind::Host;
                    self.local.trouble(Some(Trouble { reason, is_stuck }));
                    tokio::time::sleep(REFUSED_PAUSE).await;
                }
                Err(error) => {
                    // The agent may still answer other requests and look healthy.
                    let reason = format!("cannot send the plan to the agent: {}", chain(&error));
                    self.local.trouble(Some(Trouble { reason, is_stuck: true }));
                    self.local.lost(&error);
                    backoff.pause().await;
                }
            }
        }
    }

    async fn watch_reports(&self) {
        let mut backoff = Backoff::new();
        let mut whole_due = Instant::now();
        loop {
            let Host { link, seen, .. } = self.local.host();
            let up = link == Link::Up;
            let newest = seen.filter(|_| up).map(|seen| seen.report.version());
            let left = whole_due.saturating_duration_since(Instant::now());
            let answer = match newest {
                Some(seen) if !left.is_zero() => {
                    let wait_ms = u64::try_from(left.as_millis()).unwrap_or(0) + 1;
                    self.agent.observe_changes(seen, wait_ms).await
                }
                _ => self.agent.observe(0, 0, 0).await.map(Into::into),
            };
            match answer {
                Ok(answer) => {
                    if !up {
                        tracing::info!(instance = answer.report.agent_instance, "the agent answers");
                    }
                    if answer.since.is_none() {
                        whole_due = Instant::now() + Duration::from_millis(OBSERVE_WAIT_MS);
                    }
                    backoff = Backoff::new();
                    self.local.see(answer);
                }
                Err(error) => {
                    let reason = chain(&error);
                    if link != (Link::Down { reason: reason.clone() }) {
                        tracing::warn!("the agent does not answer: {reason}");
                    }
                    self.local.lost(&error);
                    backoff.pause().await;
                }
            }
        }
    }

    async fn record(&self, mask: &Arc<dyn HealthMask>) {
        let mut hosts = self.local.changes();
        let mut sending: JoinSet<(BlobRef, bool)> = JoinSet::new();
        let mut copies = Copies::default();
        let (mut preparations, mut arrivals) = (Preparations::default(), Arrivals::default());
        let mut disposable = Disposable::default();
        let mut again = false;
        // The newest report that was examined, and the VMs for which the state had to be changed.
        let (mut examined, mut unsettled) = (0, BTreeSet::new());
        let mut ending = Selection::new(self.consensus.node(), is_ending);
        let unread = self.consensus.replica().follow(selection::concerns);
        loop {
            let pause = async {
                if let Some(due) = preparations.due() {
                    tokio::time::sleep_until(due).await;
                } else if again || copies.has_tried() {
                    tokio::time::sleep(REFUSED_PAUSE).await;
                } else {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                biased;
                changed = hosts.changed() => if changed.is_err() { return },
                Some(sent) = sending.join_next(), if !sending.is_empty() => {
                    if let Ok((blob, done)) = sent {
                        copies.ended(blob, Instant::now());
                        again |= !done;
                    }
                    let seen = self.local.host().seen;
                    for blob in seen.iter().flat_map(|seen| copies.next(&seen.report.missing, Instant::now())) {
                        sending.spawn(self.clone().send(blob));
                    }
                    continue;
                }
                () = pause => {}
            }
            again = false;
            let Host { seen: Some(seen), sending: moves, .. } = hosts.borrow_and_update().clone() else {
                continue;
            };
            // The report is about a plan that the restored state does not know. The first new plan brings
            // another report.
            if self.consensus.replica().state().is_unheard(self.consensus.node()) {
                continue;
            }
            unsettled.extend(seen.changed_since(examined).map(|vm| vm.vm));
            let vms: Vec<&VmReport> = unsettled.iter().filter_map(|id| seen.vm(*id)).collect();
            // A higher quota lets a disk grow, and brings no new report.
            let filling: Vec<VmId> = vms.iter().filter(|vm| !vm.filling.is_empty()).map(|vm| vm.vm).collect();
            let mut news = {
                let state = self.consensus.replica().state();
                let ending = ending.update(&state, unread.take().as_ref());
                let (node, fetches) = (self.consensus.node(), self.blobs.fetches().progress());
                let news = news(&state, node, &seen.report, vms, &ending);
                // Progress repeats the rest of a record, which other news would change.
                if news.is_empty() {
                    arrivals.news(&state, node, &seen.report, &fetches, Instant::now())
                } else {
                    news
                }
            };
            // A client that sees a move end expects its pause and its final sizes to be recorded.
            news.retain(|it| !matches!(it, Command::Move(MoveCommand::Cleaned { id }) if moves.contains(id)));
            again |= !filling.is_empty();
            (examined, unsettled) = (seen.number, news.iter().filter_map(subject).chain(filling).collect());
            let missing = seen.report.missing.clone();
            // First, because the record of a removed VM holds its quota and image until its disk has one.
            let kept = self.consensus.replica().state().kept_news(self.consensus.node(), &seen.report);
            // A new placement changes the plan of the node that the VM has left, so a report follows it.
            let unneeded = disposable.update(
                &self.consensus.replica().state(),
                self.consensus.node(),
                &seen.report.kept,
            );
            drop(seen);
            if let Some(kept) = kept
                && !self.propose(Command::Volume(kept), Arc::clone(mask)).await
            {
                news.retain(|command| !matches!(command, Command::ForgetVm { .. }));
                again = true;
            }
            preparations.hold_back(&mut news, &self.consensus.replica().state(), Instant::now());
            again |= !order::propose_all(news, |command| self.propose(command, Arc::clone(mask))).await;
            for blob in copies.next(&missing, Instant::now()) {
                sending.spawn(self.clone().send(blob));
            }
            again |= !disposable::delete(&self.agent, unneeded).await;
        }
    }

    async fn propose(&self, mut command: Command, mask: Arc<dyn HealthMask>) -> bool {
        if let Command::RecordReport { id, observed, .. } = &mut command
            && let Some(health) = &mut observed.health
        {
            health.output = mask.mask_health(*id, std::mem::take(&mut health.output)).await;
        }
        let kind = command.kind();
        let proposal = Proposal { now_ms: self.consensus.clock().now_ms(), key: None, by: None, command };
        match self.consensus.propose(proposal).await {
            Ok(_) => true,
            Err(error) => {
                tracing::warn!("cannot propose {kind}: {error}");
                false
            }
        }
    }
}
