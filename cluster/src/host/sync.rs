//! The loops between this node and its agent. Each is level-triggered: it compares the desired with the
//! observed, acts, and waits for a signal. They sleep only to repeat a failed step or to delay a log entry.
//!
//! * `send_plans` sends the plan when it has another generation, the name servers of this host have changed,
//!   or the agent has restarted, in a form that this agent supports;
//! * `watch_reports` asks for the next report and keeps the newest;
//! * `record` compares the newest report with the replicated state and proposes what is worth replicating:
//!   phases, ends and confirmed removals. It also sends the content that the agent lacks, and deletes the
//!   disks of disposable VMs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{
    AgentError, BlobRef, Digest, HostReport, Phase as AgentPhase, ProblemKind, ReportChange, VmReport,
    VolumeReport,
};
use blixard_api::VmId;
use blixard_api::health::Health;
use blixard_api::moves::MovePhase;
use blixard_api::placement::Arch;
use blixard_api::vm::{Desired, Phase};
use blixard_state::planner::NextPlan;
use blixard_state::selection::{self, Selection};
use blixard_vmm_api::share::DATABASE_REASON;
use blixard_vmm_api::shortage::PROCESS_KILLED_REASON;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryFutureExt};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Agent;
use super::agent_trouble;
use super::arrivals::Arrivals;
use super::disposable::{self, Disposable};
use super::feed::{PlanFeed, ReplicaFeed};
use super::local::{Host, Link, Local, Trouble};
use super::names::{NameService, Names, Readers, RunningGuests};
use super::plan::Understood;
use super::preparations::Preparations;
use super::restore;
use super::seen::vm_in;
use crate::errors::chain;
use crate::images::blobs::BlobStore;
use crate::raft::Consensus;
use crate::state::level::{COPY_TIME_LEVEL, MOVE_LEVEL};
use crate::state::moves::MoveCommand;
use crate::state::vm::growth::Filling;
use crate::state::{
    Capacity, Command, LACKS_MAX, NodeChange, Observed, Proposal, State, VmChange, VmRecord, VolumeCommand,
    VolumeRecord,
};

/// How long one request for a newer report waits, and the time between two whole reports. Only these have the
/// memory that each VM uses now.
const OBSERVE_WAIT_MS: u64 = 30_000;
/// First and longest pause after the agent did not answer.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Pause after the agent refused a plan or content could not be sent.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// Most proposals in flight.
const PROPOSALS_AT_ONCE: usize = 64;
/// Most copies of content at a time: as many as an agent accepts.
const COPIES_AT_ONCE: usize = 4;
/// Longest reason that is replicated, in characters: it may come from inside a guest.
const REASON_MAX: usize = 512;

/// The node's side of the communication with its agent.
#[derive(Clone)]
pub struct HostSync {
    /// The agent.
    pub agent: Arc<dyn Agent>,
    /// Source of the plan, and where changes are proposed.
    pub consensus: Consensus,
    /// Content that the agent may lack.
    pub blobs: BlobStore,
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
        let compare = restore::run(&self.consensus, &self.local, self.agent.as_ref());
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
        let mut sent: Option<(u64, (u64, Understood), Names)> = None;
        let mut changes = self.names.names.subscribe();
        let mut guests = RunningGuests::new(self.names.clone());
        let mut known = Readers::default();
        loop {
            hosts.mark_unchanged();
            let names = changes.borrow_and_update().clone();
            // Before its first report we do not know which fields of a plan the agent supports.
            let report = || self.local.host().seen.map(|seen| seen.report);
            let agent = report().map(|report| (report.agent_instance, Understood::by(&report)));
            let current = sent.as_ref().filter(|(_, to, with)| Some(*to) == agent && *with == names);
            let have = current.map(|(generation, ..)| *generation);
            let may_change = have.is_some() && agent.is_some_and(|(_, understood)| understood.has_changes());
            // The senders live as long as the node. If one is gone, the node is stopping.
            let next = tokio::select! {
                // The plan comes last, so that it is not sent with an outdated `agent` or `names`.
                biased;
                changed = hosts.changed() => if changed.is_ok() { continue } else { return },
                changed = changes.changed() => if changed.is_ok() { continue } else { return },
                plan = feed.next(have, may_change), if agent.is_some() => plan,
            };
            let (Some(next), Some((instance, understood))) = (next, agent) else { return };
            // After a failure the agent gets a whole plan.
            sent = None;
            let (now_us, is_change) =
                (self.consensus.clock().monotonic_us(), matches!(next, NextPlan::Change(_)));
            let (generation, readers, asked) = match next {
                NextPlan::Whole(mut plan) => {
                    understood.hold_removals(&self.consensus.replica().state(), &mut plan);
                    let readers = Readers::of(&plan, report().as_deref());
                    names.add_to(&mut plan);
                    let plan = understood.part_of(plan);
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
                    sent = Some((generation.0, (instance, understood), names));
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
                    let reason = chain(&error);
                    // The agent may still answer other requests and look healthy.
                    let trouble = format!("cannot send the plan to the agent: {reason}");
                    self.local.trouble(Some(Trouble { reason: trouble, is_stuck: true }));
                    self.local.lost(reason);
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
            let newest = seen.filter(|_| up).map(|seen| (seen.report.version(), seen.report.has_changes));
            let left = whole_due.saturating_duration_since(Instant::now());
            let answer = match newest {
                Some((seen, true)) if !left.is_zero() => {
                    let wait_ms = u64::try_from(left.as_millis()).unwrap_or(0) + 1;
                    self.agent.observe_changes(seen, wait_ms).await
                }
                Some((seen, false)) => self
                    .agent
                    .observe(seen.agent_instance, seen.revision, OBSERVE_WAIT_MS)
                    .await
                    .map(Into::into),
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
                    self.local.lost(reason);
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
                } else if again || !copies.tried.is_empty() {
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
            let results = futures::stream::iter(news).map(|command| self.propose(command, Arc::clone(mask)));
            let all_done = results.buffer_unordered(PROPOSALS_AT_ONCE).fold(true, async |a, b| a && b).await;
            again |= !all_done;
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

/// Decides which content is sent to the agent next. Pure.
#[derive(Debug, Default)]
struct Copies {
    under_way: BTreeSet<BlobRef>,
    /// When each copy ended, successfully or not. Copied content still counts as missing until the
    /// agent's next report.
    tried: BTreeMap<BlobRef, Instant>,
}

impl Copies {
    fn ended(&mut self, blob: BlobRef, now: Instant) {
        self.under_way.remove(&blob);
        self.tried.insert(blob, now);
    }

    /// Returns the content whose copies begin now.
    fn next(&mut self, missing: &[BlobRef], now: Instant) -> Vec<BlobRef> {
        self.tried.retain(|blob, _| missing.contains(blob));
        let free = COPIES_AT_ONCE.saturating_sub(self.under_way.len());
        let rests = |blob| self.tried.get(blob).is_some_and(|at| now.duration_since(*at) < REFUSED_PAUSE);
        let mut due: Vec<&BlobRef> =
            missing.iter().filter(|blob| !self.under_way.contains(blob) && !rests(*blob)).collect();
        // What was never tried comes first, then what was tried longest ago.
        due.sort_by_key(|blob| self.tried.get(blob));
        let begin: Vec<BlobRef> = due.into_iter().take(free).copied().collect();
        self.under_way.extend(&begin);
        begin
    }
}

/// The VM about whose report a command is.
fn subject(command: &Command) -> Option<VmId> {
    match command {
        Command::RecordReport { id, .. } | Command::Vm { id, .. } => Some(*id),
        _ => None,
    }
}

/// Whether the state waits for the agent to confirm that a VM is gone or halted.
fn is_ending(vm: &VmRecord) -> bool {
    vm.desired == Desired::Gone || (vm.halted_since() > 0 && !vm.is_released())
}

/// Returns commands for what a report says and the state does not have yet. Of the reports about VMs it
/// examines only `vms`. `ending` has the node's VMs for which [`is_ending`] holds. Pure.
fn news(
    state: &State,
    node: u64,
    report: &HostReport,
    mut vms: Vec<&VmReport>,
    ending: &[&Arc<VmRecord>],
) -> Vec<Command> {
    let mut commands = Vec::new();
    commands.extend(node_news(state, node, report));
    commands.extend(lack_news(state, node, report));
    commands.extend(state.sharing_news(node, report));
    commands.extend(state.device_news(node, report));
    commands.extend(state.copies_news(node, report));
    commands.extend(state.storage_news(node, report));
    commands.extend(state.mobility_news(node, report));
    commands.extend(state.move_news(node, report));
    commands.extend(volume_news(state, node, report));
    // After a boot of the host, VMs are started again in the order of their last starts.
    vms.sort_by_key(|reported| reported.started_at_ms);
    for reported in vms {
        let Some(vm) = state.vm(reported.vm) else { continue };
        if is_incoming(state, report, vm.id) || is_paused_by_move(state, vm, reported) {
            continue;
        }
        let mut observed = observed(reported, state.starts_interrupted());
        if state.feature_level() >= MOVE_LEVEL {
            (observed.asleep, observed.can_migrate) = (reported.asleep, reported.can_migrate);
        }
        // An older agent has stopped it because of its volumes or limits. With a newer one it continues, as
        // after a boot.
        let is_plain = vm.attachments.mounts.is_empty() && vm.config().attachments.limits.is_empty();
        let lacks_attachments = !report.has_attachments && !is_plain;
        let is_news = !vm.has_ended() || vm.observed.interrupted;
        observed.interrupted |= lacks_attachments && observed.phase == Phase::Stopped && is_news;
        let current = vm.node == node && vm.epoch == reported.epoch.0 && vm.unlisted_since == 0;
        for &(disk, capacity_mib) in reported.filling.iter().filter(|_| current) {
            let stored_mib = reported.stored_mib.iter().find(|(id, _)| *id == disk).map(|(_, mib)| *mib);
            let filling =
                Filling { disk, capacity_mib, stored_mib, free_mib: report.capacity.disk_free_bytes >> 20 };
            let command = Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Filling(filling) };
            commands.extend(state.growth(vm, filling).map(|_| command));
        }
        let refused = reported.refused && current && reported.phase == AgentPhase::Failed;
        if refused && state.goes_elsewhere(vm, reported.start.0) {
            let change = VmChange::Refused { start: reported.start.0 };
            commands.push(Command::Vm { id: vm.id, epoch: vm.epoch, change });
            continue;
        }
        if vm.node == node && vm.epoch == reported.epoch.0 && vm.is_news(&observed) && differs(vm, &observed)
        {
            let epoch = reported.epoch.0;
            commands.push(Command::RecordReport { id: vm.id, node, epoch, observed: Box::new(observed) });
        }
    }
    for vm in ending.iter().filter(|vm| vm.desired == Desired::Gone) {
        let confirmed = report.generation.0 >= vm.unlisted_since;
        if confirmed && vm_in(report, vm.id).is_none() {
            commands.push(Command::ForgetVm { id: vm.id, epoch: vm.epoch });
        }
    }
    for vm in ending.iter().filter(|vm| vm.desired != Desired::Gone) {
        let rests =
            |phase: &AgentPhase| vm.is_parked() && matches!(phase, AgentPhase::Stopped | AgentPhase::Failed);
        if report.generation.0 >= vm.halted_since() && vm_in(report, vm.id).is_none_or(|it| rests(&it.phase))
        {
            commands.push(Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Released });
        }
    }
    commands
}

/// Whether a report is from before the handover of a VM or volume, and so shows only how it was received. The
/// plan with the handover brings another report.
fn is_incoming(state: &State, report: &HostReport, id: VmId) -> bool {
    let handed_over = state.moving(id).filter(|record| record.phase == MovePhase::HandedOver);
    handed_over.is_some_and(|record| report.generation.0 < record.to_generation)
}

/// The state would ignore this pause, and its entry would delay the handover.
fn is_paused_by_move(state: &State, vm: &VmRecord, reported: &VmReport) -> bool {
    reported.phase == AgentPhase::Paused && vm.inactive.is_none() && state.moving(vm.id).is_some()
}

/// Returns commands for volumes that exist now, have a new problem, or are deleted.
fn volume_news(state: &State, node: u64, report: &HostReport) -> Vec<Command> {
    // An older agent reports no volumes, whether it has some or not.
    if !report.has_attachments {
        return Vec::new();
    }
    let reported: BTreeMap<VmId, &VolumeReport> =
        report.volumes.iter().map(|volume| (volume.id, volume)).collect();
    let news = |volume: &Arc<VolumeRecord>| {
        let reported = reported.get(&volume.id.untyped());
        if volume.removed_since > 0 {
            let is_gone = reported.is_none() && report.generation.0 >= volume.removed_since;
            return is_gone.then_some(VolumeCommand::Forget { id: volume.id });
        }
        let reported = reported?;
        let exists = volume.exists || reported.size_bytes > 0;
        if let Some(at_ms) = reported.copied_at_ms.filter(|_| exists != volume.exists)
            && state.feature_level() >= COPY_TIME_LEVEL
        {
            return Some(VolumeCommand::Copied { id: volume.id, node, at_ms });
        }
        let problem: Option<String> =
            reported.problem.as_ref().map(|text| text.chars().take(REASON_MAX).collect());
        let differs = exists != volume.exists || problem != volume.problem;
        differs.then_some(VolumeCommand::Report { id: volume.id, node, exists, problem })
    };
    // The plan for an older agent lacks stored volumes, so its silence does not confirm their deletion.
    let planned = state.volumes_on(node).filter(|volume| volume.storage.is_none() || report.has_keep);
    let planned = planned.filter(|volume| !is_incoming(state, report, volume.id.untyped()));
    planned.filter_map(news).map(Command::Volume).collect()
}

/// Returns a command with the images that the host lacks, if the state has recorded others.
fn lack_news(state: &State, node: u64, report: &HostReport) -> Option<Command> {
    let known = &state.node(node)?.offer.lacks;
    let missing: BTreeSet<_> = report.missing.iter().map(|blob| blob.digest).collect();
    let is_image =
        |digest: &Digest| state.images().any(|image| image.blobs().any(|blob| blob.digest == *digest));
    let lacks: Vec<_> = missing.into_iter().filter(is_image).take(LACKS_MAX).collect();
    (*known != lacks).then_some(Command::Node { node, change: NodeChange::Lacks(lacks) })
}

/// Returns a command with the capacity of the host, if the state has recorded another one. Free memory is not
/// part of it, because it changes all the time.
fn node_news(state: &State, node: u64, report: &HostReport) -> Option<Command> {
    let has = report.capacity;
    let known = state.node(node)?.offer.capacity;
    let capacity = Capacity {
        cpus: has.cpus,
        memory_mib: has.memory_mib,
        disk_mib: has.disk_bytes >> 20,
        arch: if cfg!(target_arch = "aarch64") { Arch::Aarch64 } else { Arch::X86_64 },
    };
    (has.memory_mib > 0 && known != Some(capacity))
        .then_some(Command::Node { node, change: NodeChange::Capacity(capacity) })
}

/// Whether an observation is worth replicating. A new reason alone is not: it may change often (the progress
/// of a copy), and this node reads it from the report. It is replicated with other changes, and with a
/// failure, which it explains.
fn differs(vm: &VmRecord, observed: &Observed) -> bool {
    // Users need these reasons on all nodes, and each appears once in a start.
    let is_lasting = |reason: &str| reason == PROCESS_KILLED_REASON || reason.starts_with(DATABASE_REASON);
    // A VM waits for a volume without limit. The agent adds the cause after a colon once it knows it.
    let names_cause = |reason: &str| {
        observed.phase == Phase::Preparing
            && reason.starts_with("it waits for the volume ")
            && reason.contains(": ")
    };
    let counts = observed.phase == Phase::Failed
        || (vm.inactive.is_some() && observed.is_failed_suspension())
        // The reason says why it cannot continue.
        || observed.phase == Phase::Suspended
        || observed.reason.as_deref().is_some_and(|it| is_lasting(it) || names_cause(it));
    let reason = if counts { &observed.reason } else { &vm.observed.reason };
    // Only a change of the health state counts. The recorded output is the one with which that state began,
    // and its secrets are masked.
    let state = |observed: &Observed| observed.health.as_ref().map(|health| health.state);
    let same = state(&vm.observed) == state(observed);
    let health = if same { &vm.observed.health } else { &observed.health };
    vm.observed != Observed { reason: reason.clone(), health: health.clone(), ..observed.clone() }
}

/// What is replicated of a report. Below feature level 11 this leaves out whether the VM was interrupted. The
/// caller adds what needs feature level 18.
pub(super) fn observed(reported: &VmReport, with_interruption: bool) -> Observed {
    Observed {
        start: reported.start.0,
        phase: phase(reported.phase),
        reason: reported.reason.as_ref().map(|text| text.chars().take(REASON_MAX).collect()),
        guest_ready: reported.guest_ready,
        started_at_ms: reported.started_at_ms,
        ended_at_ms: reported.ended_at_ms,
        exit: reported.exit.clone(),
        workload: reported.workload,
        health: reported
            .health
            .clone()
            .map(|health| Health { output: health.output.chars().take(REASON_MAX).collect(), ..health }),
        interrupted: reported.interrupted && with_interruption,
        asleep: false,
        can_migrate: false,
    }
}

pub(crate) fn phase(phase: AgentPhase) -> Phase {
    match phase {
        AgentPhase::Pending => Phase::Pending,
        AgentPhase::Preparing => Phase::Preparing,
        AgentPhase::Starting => Phase::Starting,
        AgentPhase::Running => Phase::Running,
        AgentPhase::Paused => Phase::Paused,
        AgentPhase::Suspended => Phase::Suspended,
        AgentPhase::Stopping => Phase::Stopping,
        AgentPhase::Stopped => Phase::Stopped,
        AgentPhase::Failed => Phase::Failed,
    }
}

#[cfg(test)]
#[path = "sync_test.rs"]
mod tests;
