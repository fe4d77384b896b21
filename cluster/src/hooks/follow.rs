//! Finds the events of this node's VMs in the changes of their records, and runs their hooks.
//!
//! A node applies the newest log entries again after a crash. So it stores the revision of an event before it
//! runs the hooks, and each event has its hooks at most once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::vm::{Desired, Phase};
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::health::HealthState;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Hooks;
use super::notice::Subject;
use super::settings::Event;
use crate::auth::identity;
use crate::clock;
use crate::errors::chain;
use crate::raft::Consensus;
use crate::raft::replica::{Changed, HISTORY_MAX};
use crate::state::moves::Passage;
use crate::state::{NodeId, State, VmRecord};

/// File in the state folder with the incarnation of the cluster and the revision of the newest event.
const FILE: &str = "hooks.json";
/// Number of queues. The events of one VM use the same queue, so that their hooks run in order.
const QUEUES: u64 = 8;
/// Events that may wait in one queue.
const QUEUE_MAX: usize = 2048;

/// An event of a VM.
type Found = (Event, Subject);

/// What has happened in the last known start of a VM.
#[derive(Debug)]
struct Start {
    vm: Arc<VmRecord>,
    /// Placement and start.
    number: (u64, u64),
    has_run: bool,
    was_ready: bool,
    has_failed: bool,
    has_ended: bool,
}

impl Start {
    fn subject(&self) -> Subject {
        let (observed, mut subject) = (&self.vm.observed, Subject::vm(&self.vm));
        subject.start = Some(self.number.1);
        subject.exit_code = observed.workload.map(WorkloadExit::shell_code);
        subject.failure = failure(&self.vm);
        subject
    }

    fn end(&mut self) -> Option<Found> {
        let is_news = self.has_run && !std::mem::replace(&mut self.has_ended, true);
        is_news.then(|| (Event::AfterStop, self.subject()))
    }
}

/// What is wrong with a VM. It is no text of the guest, which could contain a secret.
fn failure(vm: &VmRecord) -> Option<&'static str> {
    let observed = &vm.observed;
    let should_run = vm.desired == Desired::Running && vm.upkeep.leaving.is_none();
    if observed.phase == Phase::Failed {
        Some("failed")
    } else if observed.health.as_ref().is_some_and(|health| health.state == HealthState::Unhealthy) {
        Some("unhealthy")
    } else {
        let has_error = observed.workload.is_some_and(|exit| exit.shell_code() != 0);
        (should_run && has_error).then_some("exit-code")
    }
}

/// The starts of the VMs of one node. Pure.
#[derive(Debug)]
struct Starts {
    node: NodeId,
    vms: BTreeMap<VmId, Start>,
}

impl Starts {
    /// The events that lead to this record of a VM.
    fn see(&mut self, vm: &Arc<VmRecord>) -> Vec<Found> {
        let moved = vm.moved_in_this_start().filter(|moved| moved.passage != Passage::Restart);
        if vm.node != self.node {
            // A start that a move has taken to another node does not end.
            if moved.is_some() && self.vms.get(&vm.id).is_some_and(|start| start.number.1 == vm.start) {
                self.vms.remove(&vm.id);
            }
            return self.gone(vm.id);
        }
        let has_moved_here = moved.is_some() && !self.vms.contains_key(&vm.id);
        let observed = &vm.observed;
        // The VMM of the start before may still run.
        if matches!(observed.phase, Phase::Pending | Phase::Preparing) {
            return Vec::new();
        }
        let number = (vm.epoch, observed.start);
        let is_other = self.vms.get(&vm.id).is_some_and(|start| start.number != number);
        let mut found = if is_other { self.gone(vm.id) } else { Vec::new() };
        let start = self.vms.entry(vm.id).or_insert_with(|| Start {
            vm: Arc::clone(vm),
            number,
            has_run: false,
            was_ready: false,
            has_failed: false,
            has_ended: false,
        });
        start.vm = Arc::clone(vm);
        start.has_run |= !vm.has_ended() || observed.guest_ready || observed.exit.is_some();
        if observed.guest_ready && !std::mem::replace(&mut start.was_ready, true) {
            found.push((Event::AfterStart, start.subject()));
        }
        if failure(vm).is_some() && !std::mem::replace(&mut start.has_failed, true) {
            found.push((Event::OnFailure, start.subject()));
        }
        if vm.has_ended() {
            found.extend(start.end());
        }
        // The node that it comes from has run the hooks of these events.
        if has_moved_here { Vec::new() } else { found }
    }

    fn gone(&mut self, vm: VmId) -> Vec<Found> {
        self.vms.remove(&vm).and_then(|mut start| start.end()).into_iter().collect()
    }

    /// The events that lead to this state, as far as it shows them.
    fn see_all(&mut self, state: &State) -> Vec<Found> {
        let is_here = |id: &VmId| state.vm(*id).is_some_and(|vm| vm.node == self.node);
        let gone: Vec<VmId> = self.vms.keys().copied().filter(|id| !is_here(id)).collect();
        let left = |id| match state.vm(id) {
            Some(vm) => self.see(vm),
            None => self.gone(id),
        };
        let mut found: Vec<Found> = gone.into_iter().flat_map(left).collect();
        found.extend(state.vms_on(self.node).flat_map(|vm| self.see(vm)));
        found
    }
}

/// Runs the hooks of the events from now on, until `stop`. It must be called before the node passes on
/// reports of its agent, so that it sees what happened while the node was away.
pub fn run(
    hooks: Arc<Hooks>,
    consensus: Consensus,
    folder: &Path,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let events = [Event::AfterStart, Event::AfterStop, Event::OnFailure];
    let is_needed =
        hooks.hooks.iter().any(|hook| events.iter().any(|event| hook.settings.on.contains(event)));
    let follower = is_needed.then(|| {
        let mut starts = Starts { node: consensus.node(), vms: BTreeMap::new() };
        let state = consensus.replica().state();
        starts.see_all(&state);
        let revision = state.revision();
        drop(state);
        Follower { hooks, consensus, file: folder.join(FILE), starts, revision }
    });
    async move {
        if let Some(follower) = follower {
            stop.run_until_cancelled(follower.run()).await;
        }
    }
}

struct Follower {
    hooks: Arc<Hooks>,
    consensus: Consensus,
    file: PathBuf,
    starts: Starts,
    /// Revision of the newest change that `starts` has seen.
    revision: u64,
}

impl Follower {
    async fn run(mut self) {
        let mut workers = JoinSet::new();
        let mut queues = Vec::new();
        for _ in 0..QUEUES {
            let (send, mut receive) = mpsc::channel::<(Found, u64)>(QUEUE_MAX);
            let hooks = Arc::clone(&self.hooks);
            workers.spawn(async move {
                while let Some(((event, subject), at_ms)) = receive.recv().await {
                    hooks.after(event, &subject, at_ms).await;
                }
            });
            queues.push(send);
        }
        let stored = tokio::fs::read(&self.file).await.unwrap_or_default();
        let done: (u64, u64) = serde_json::from_slice(&stored).unwrap_or_default();
        let mut revisions = self.consensus.replica().revisions();
        loop {
            revisions.mark_unchanged();
            let incarnation = self.consensus.replica().state().incarnation();
            let mut found = self.next(if incarnation == done.0 { done.1 } else { 0 });
            found.retain(|(event, subject)| self.hooks.any(*event, &subject.project));
            if !found.is_empty() {
                self.store(incarnation).await;
            }
            let (at_ms, mut lost) = (clock::now_ms(), 0);
            for found in found {
                let number = found.1.vm_id.to_string().bytes().map(u64::from).sum::<u64>() % QUEUES;
                let queue = usize::try_from(number).ok().and_then(|number| queues.get(number));
                lost += u64::from(queue.is_none_or(|queue| queue.try_send((found, at_ms)).is_err()));
            }
            if lost > 0 {
                tracing::warn!(lost, "hooks do not run for some events, because too many others wait");
            }
            if revisions.changed().await.is_err() {
                return;
            }
        }
    }

    /// The events of the changes since the last call, without those up to the revision `done`.
    fn next(&mut self, done: u64) -> Vec<Found> {
        let replica = self.consensus.replica();
        let Ok(changes) = replica.changes_after(self.revision, HISTORY_MAX) else {
            let state = replica.state();
            let found = self.starts.see_all(&state);
            let is_repeated = self.revision < done;
            self.revision = state.revision();
            return if is_repeated { Vec::new() } else { found };
        };
        let mut found = Vec::new();
        for change in changes {
            self.revision = change.revision;
            let new = match &change.what {
                Changed::Vm(vm) => self.starts.see(vm),
                Changed::VmGone(vm) => self.starts.gone(vm.id),
                Changed::Item(_) | Changed::ItemGone(_) => continue,
            };
            found.extend(new.into_iter().filter(|_| change.revision > done));
        }
        found
    }

    async fn store(&self, incarnation: u64) {
        let (file, text) = (self.file.clone(), format!("[{incarnation},{}]\n", self.revision));
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || identity::replace(&file, &text)).await {
            tracing::warn!("hooks may run again after a crash: {}", chain(&error));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::moves::{Arrival, Moved};
    use crate::state::testing::vm;
    use crate::state::{Departure, Leaving, Observed};

    fn record(start: u64, phase: Phase, code: Option<u8>) -> VmRecord {
        let guest_ready = phase == Phase::Running || code.is_some();
        let observed = Observed {
            phase,
            guest_ready,
            workload: code.map(WorkloadExit::Code),
            ..Observed::nothing(start)
        };
        VmRecord { start, observed, ..vm() }
    }

    fn events(records: Vec<VmRecord>) -> Vec<String> {
        let mut starts = Starts { node: NodeId(1), vms: BTreeMap::new() };
        let found = records.into_iter().flat_map(|vm| starts.see(&Arc::new(vm)));
        found.map(|(event, subject)| format!("{event} {}", subject.start.unwrap())).collect()
    }

    #[test]
    fn a_restart_ends_the_old_start_only_when_the_next_one_is_reported() {
        let waiting = || vec![record(1, Phase::Running, None), record(1, Phase::Pending, None)];
        assert_eq!(events(waiting()), ["after-start 1"]);
        let restarted = [waiting(), vec![record(2, Phase::Running, None), record(2, Phase::Running, None)]];
        assert_eq!(events(restarted.concat()), ["after-start 1", "after-stop 1", "after-start 2"]);
    }

    #[test]
    fn an_exit_code_is_a_failure_unless_the_vm_was_asked_to_stop() {
        let ended = record(1, Phase::Stopped, Some(143));
        let asked = VmRecord { desired: Desired::Stopped, ..ended.clone() };
        assert_eq!(events(vec![ended.clone(), ended]), ["after-start 1", "on-failure 1", "after-stop 1"]);
        assert_eq!(events(vec![asked]), ["after-start 1", "after-stop 1"]);
    }

    #[test]
    fn a_start_that_moves_has_each_event_on_one_node() {
        let moved = |node, epoch, passage, vm: VmRecord| {
            let mut vm = VmRecord { node, epoch, ..vm };
            vm.upkeep.moved = Some(Moved { epoch, start: vm.start, passage, arrival: Arrival::Awaited });
            vm
        };
        let (running, ended) = (|| record(1, Phase::Running, None), || record(1, Phase::Stopped, Some(0)));
        let (away, back) =
            (moved(NodeId(2), 2, Passage::Live, running()), moved(NodeId(1), 3, Passage::Live, running()));
        assert_eq!(events(vec![running(), away.clone()]), ["after-start 1"]);
        let all = vec![running(), away, back.clone(), back, moved(NodeId(1), 3, Passage::Live, ended())];
        assert_eq!(events(all), ["after-start 1", "after-stop 1"]);
        assert_eq!(events(vec![moved(NodeId(1), 2, Passage::Ended, ended()); 2]), [""; 0]);
        assert_eq!(events(vec![moved(NodeId(1), 2, Passage::Restart, running())]), ["after-start 1"]);
    }

    #[test]
    fn a_move_that_restarts_a_vm_ends_its_start_once() {
        let ended = record(1, Phase::Stopped, Some(143));
        let mut parked = ended.clone();
        parked.upkeep.leaving = Some(Leaving { why: Departure::Moved, grace_ms: 1, released: false });
        let then = |next| events(vec![record(1, Phase::Running, None), parked.clone(), next]);
        let stopped = ["after-start 1", "after-stop 1"];
        assert_eq!(then(VmRecord { node: NodeId(2), ..record(2, Phase::Pending, None) }), stopped);
        assert_eq!(then(record(2, Phase::Running, None)), ["after-start 1", "after-stop 1", "after-start 2"]);
        assert_eq!(then(VmRecord { desired: Desired::Stopped, ..ended }), stopped);
    }

    #[test]
    fn a_vm_that_never_ran_does_not_stop_and_one_of_another_node_has_no_events() {
        assert_eq!(events(vec![record(1, Phase::Failed, None)]), ["on-failure 1"]);
        let moved = VmRecord { node: NodeId(2), ..record(2, Phase::Running, None) };
        assert_eq!(events(vec![record(1, Phase::Running, None), moved]), ["after-start 1", "after-stop 1"]);
    }
}
