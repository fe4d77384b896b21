//! One simulated host. The voters cannot tell it from a node: it has its own certificate and TLS
//! connections, confirms log entries, sends heartbeats, and reports `starting` and `running` for each VM.
//!
//! It stores no entry, and reads the observer's state instead. It acts on that only when its own connection
//! has brought the same revision.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blixard_api::placement::Arch;
use blixard_api::vm::{Desired, Phase};
use blixard_netd_api::routing::RoutingStatus;
use blixard_node::auth::tls::{Inbound, Tls};
use blixard_node::raft::codec::{self, Reader};
use blixard_node::raft::liveness::Settings;
use blixard_node::raft::peer::Peers;
use blixard_node::raft::peer::call::{Beaten, Proposed, Question};
use blixard_node::raft::peer::frame::{self, Frame, Kind};
use blixard_node::raft::peer::snapshot::Begin;
use blixard_node::raft::{Consensus, clock};
use blixard_node::state::{Capacity, Command, NodeChange, NodeId, Observed, Proposal, State, VmRecord};
use blixard_node::watch;
use futures::future::join_all;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// As much as the agent without a host has.
const CAPACITY: Capacity = Capacity { cpus: 64, memory_mib: 1 << 20, disk_mib: 1 << 20, arch: Arch::X86_64 };
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Pause after a report has failed.
const RETRY: Duration = Duration::from_millis(50);
/// The first byte of the answer to an append request whose previous entry is missing.
const CONFLICT: u8 = 1;

struct Host {
    node: NodeId,
    observer: Consensus,
    tls: Tls,
    peers: Peers,
    /// How many entries it has confirmed.
    entries: AtomicU64,
    /// The newest of them that it knows to be committed.
    committed: watch::Sender<u64>,
}

/// Runs until `stop`.
pub async fn run(observer: Consensus, tls: Tls, listener: TcpListener, stop: CancellationToken) {
    let node = tls.identity().node;
    let peers = Peers::new(node, Arc::clone(observer.replica()), Some(Arc::new(tls.clone())));
    let (entries, committed) = (AtomicU64::new(0), watch::Sender::new(0));
    let host = Arc::new(Host { node, observer, tls, peers, entries, committed });
    let mut connections = JoinSet::new();
    let accept = async {
        while let Ok((stream, _)) = listener.accept().await {
            while connections.try_join_next().is_some() {}
            connections.spawn(Arc::clone(&host).serve(stream));
        }
    };
    stop.run_until_cancelled(async { tokio::join!(accept, host.beat(), host.report()) }).await;
}

impl Host {
    async fn serve(self: Arc<Self>, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut stream: Inbound = self.tls.accept(stream).await?;
        let mut installed = Vec::new();
        while let Some(Frame { kind, number, content }) = frame::read(&mut stream).await? {
            let answer = match kind {
                Kind::Greeting | Kind::SnapshotPart => continue,
                Kind::Append => self.append(&content)?,
                // The leader asks a learner only whether it or another node is alive.
                Kind::Call => serde_json::to_vec(&self.is_alive(serde_json::from_slice(&content)?).await)?,
                Kind::SnapshotBegin => {
                    let Begin { vote, meta } = serde_json::from_slice(&content)?;
                    self.entries.fetch_max(meta.last_log_id.map_or(0, |id| id.index + 1), Ordering::Relaxed);
                    installed = serde_json::to_vec(&json!({"Done": {"vote": vote}}))?;
                    continue;
                }
                Kind::SnapshotEnd => std::mem::take(&mut installed),
                _ => break,
            };
            frame::write(&mut stream, kind, number, &answer).await?;
        }
        Ok(())
    }

    async fn is_alive(&self, question: Question) -> bool {
        let Question::Reach(other) = question else { return true };
        let caller = self.peers.caller(other, None);
        caller.ask(&Question::Connected, Duration::from_millis(400)).await.unwrap_or(false)
    }

    fn append(&self, content: &[u8]) -> io::Result<Vec<u8>> {
        let (request, mut answer) = (Reader(content).append()?, Vec::new());
        if request.prev_log_id.is_some_and(|id| id.index >= self.entries.load(Ordering::Relaxed)) {
            // After its first two bytes, a confirmation has the log id that a conflict names.
            codec::put_appended(&mut answer, &Ok(request.prev_log_id));
            answer.splice(..2, [CONFLICT]);
            return Ok(answer);
        }
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        self.entries.fetch_max(last.map_or(0, |id| id.index + 1), Ordering::Relaxed);
        let committed = request.leader_commit.min(last).map_or(0, |id| id.index);
        self.committed.send_if_modified(|known| std::mem::replace(known, committed.max(*known)) < committed);
        codec::put_appended(&mut answer, &Ok(last));
        Ok(answer)
    }

    async fn beat(&self) {
        let (period, mut replies) = (Duration::from_millis(Settings::default().heartbeat_ms), JoinSet::new());
        loop {
            while replies.try_join_next().is_some() {}
            for voter in self.observer.electorate().voters() {
                let (caller, beat) = (self.peers.caller(voter, None), Question::Beat { connected: true });
                replies.spawn(async move { caller.ask::<Beaten>(&beat, ANSWER_MAX).await });
            }
            tokio::time::sleep(period).await;
        }
    }

    async fn report(&self) -> Result<(), watch::Closed> {
        let (mut own, mut shared) = (self.committed.subscribe(), self.observer.replica().revisions());
        let (mut known, mut settled) = (0, None);
        loop {
            shared.wait_for(|revision| *revision >= known).await?;
            let (revision, news) = {
                let state = self.observer.replica().state();
                (state.revision(), self.news(&state, &mut settled))
            };
            // Without news, only a later revision can bring some.
            let needed = revision + u64::from(news.is_empty());
            own.wait_for(|committed| *committed >= needed).await?;
            let applied = join_all(news.into_iter().map(|command| self.propose(command))).await;
            if applied.contains(&None) {
                tokio::time::sleep(RETRY).await;
            }
            known = applied.into_iter().flatten().fold(*own.borrow(), u64::max);
        }
    }

    /// What the state does not know yet. `settled` is the last plan whose VMs all ran.
    fn news(&self, state: &State, settled: &mut Option<u64>) -> Vec<Command> {
        let Some(record) = state.node(self.node) else { return Vec::new() };
        let (node, offer) = (self.node, &record.offer);
        let change = |change| Command::Node { node, change };
        let mut news = Vec::new();
        news.extend(offer.capacity.is_none().then(|| change(NodeChange::Capacity(CAPACITY))));
        news.extend((!offer.leased).then(|| change(NodeChange::Leased(true))));
        let key = std::array::from_fn(|at| node.0.to_le_bytes().get(at).copied().unwrap_or(1));
        let status = RoutingStatus { key: Some(key), ..RoutingStatus::default() };
        let tunnels = state.mesh_spec(node).and_then(|spec| state.tunnel_news(node, &spec, &status));
        news.extend(tunnels.map(Command::Mesh));
        if *settled != Some(record.plan_generation) {
            news.extend(state.vms_on(node).filter_map(|vm| next_report(vm)));
            *settled = news.is_empty().then_some(record.plan_generation);
        }
        news
    }

    /// Returns the revision of the command.
    async fn propose(&self, command: Command) -> Option<u64> {
        let proposal = Proposal { now_ms: clock::now_ms(), key: None, by: None, command };
        let leader = self.peers.caller(self.observer.leader_id()?, None);
        match leader.ask(&Question::Propose(Box::new(proposal)), ANSWER_MAX).await {
            Ok(Proposed::Applied { revision, outcome: Ok(_) }) => Some(revision),
            _ => None,
        }
    }
}

fn next_report(vm: &VmRecord) -> Option<Command> {
    let phase = match vm.observed.phase {
        _ if vm.desired != Desired::Running => return None,
        Phase::Running if vm.observed.start == vm.start => return None,
        Phase::Starting if vm.observed.start == vm.start => Phase::Running,
        _ => Phase::Starting,
    };
    let (guest_ready, started_at_ms) = (phase == Phase::Running, Some(clock::now_ms()));
    let observed = Box::new(Observed { phase, guest_ready, started_at_ms, ..Observed::nothing(vm.start) });
    Some(Command::RecordReport { id: vm.id, node: vm.node, epoch: vm.epoch, observed })
}
