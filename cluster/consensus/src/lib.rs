//! Replicates the state of a cluster, by openraft. The node uses no type of openraft.
//!
//! * `open`: checks the files and starts a member; `error`: why it cannot start
//! * [`settings`]: timeouts and retention, which a reload changes
//! * `db`: open databases, and how damage is found
//! * [`codec`]: encoding of entries
//! * [`journal`]: makes the log durable between two commits of its database
//! * [`log_store`]: log and vote, with one flush for many proposals
//! * `log_queue`: bounds what waits for that flush
//! * `log_size`, `log_limit`: takes snapshots and cuts the log by its size in bytes
//! * [`state_store`]: applies entries to the state, and stores it in redb
//! * `snapshot_data`: the records of a snapshot, as they are read and sent
//! * [`storage`]: where log and state are stored, and how disk work is run
//! * [`vault`]: encrypts environment values in these files
//! * [`writes`]: notices a disk that hangs
//! * [`runtime`]: the runtime for openraft, with the random numbers for elections
//! * [`clock`], [`watch`]: time and notifications that are the same in each run of a simulation
//! * [`replica`]: the state as the rest of the process sees it
//! * `history`, `event_file`: the newest events, in memory and on disk
//! * `change_file`, `change_delta`: the files of changes for watchers, and their stored form
//! * [`audit`]: the files of the audit log, which applying an entry appends to
//! * [`peer`]: connections to other members
//! * `heartbeat`: heartbeats between members, outside of the log
//! * [`liveness`]: which nodes are alive according to them, and leases
//! * `propose`: commands and linearizable reads, here or through the leader
//! * `batches`: gathers the leader's proposals while earlier ones are under way
//! * [`membership`]: who is a member, which members vote, and which one leads
//! * `observed`: metrics and spans of proposals and calls
//! * `outdated`, `catching_up`: keep a member with an old backup from leading
//! * [`rebuild`]: rebuilds a member whose files are damaged from what the others have
//! * [`recover`]: creates a new cluster from what one member has, when the others are lost
//! * [`archive`]: backups of the state with the entries since, in the node's folder
//! * [`upgrade`]: converts the state of an older release
//!
//! [`Consensus`] is the handle: it proposes commands and returns their results once they are applied.
#![forbid(unsafe_code)]

pub mod archive;
pub mod audit;
#[cfg(any(test, feature = "testing"))]
pub mod bad_disk;
mod batches;
mod catching_up;
mod change_delta;
mod change_file;
pub mod clock;
pub mod codec;
mod db;
mod error;
mod event_file;
pub mod file_names;
mod heartbeat;
mod history;
pub mod journal;
pub mod liveness;
mod log_limit;
mod log_queue;
mod log_size;
pub mod log_store;
pub mod membership;
mod observed;
mod open;
mod outdated;
pub mod peer;
mod propose;
pub mod rebuild;
pub mod recover;
pub mod replica;
mod reserved;
pub mod runtime;
pub mod settings;
mod silences;
mod snapshot_data;
pub mod state_store;
pub mod storage;
mod timing;
mod types;
pub mod unread;
pub mod upgrade;
pub mod vault;
pub mod watch;
pub mod writes;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_auth as auth;
use blixard_state as state;
use blixard_telemetry as telemetry;
use blixard_util::errors;
use blixard_util::locks::ignore_poison;
use openraft::{Raft, ServerState};

use self::archive::Archive;
use self::batches::Batches;
use self::catching_up::CatchingUp;
use self::clock::Clock;
use self::db::Closed;
pub use self::error::ConsensusError;
use self::liveness::Pulse;
pub use self::open::Opening;
use self::peer::Peers;
pub use self::propose::ProposeError;
use self::replica::Replica;
use self::settings::Waits;
use self::state::NodeId;
use self::state_store::StateStore;
use self::types::Types;
use self::vault::Vault;
use self::vault::upgrade::Migration;
use self::writes::Writes;

/// No other member is ahead of the remaining one by this many entries or terms.
const AHEAD_MAX: u64 = 1 << 32;
/// Number of the node that creates a cluster.
pub const FIRST_NODE: NodeId = NodeId(1);
/// Default time after which a voter stands for election when it does not hear the leader, in milliseconds.
pub const ELECTION_TIMEOUT_MS: u64 = 250;
/// Longest wait for leadership and recovery after a start.
const REPLAY_MAX: Duration = Duration::from_secs(60);

/// Longest wait for another leader when this member stops.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);
/// Longest wait for the files to be closed when this member stops.
const CLOSE_MAX: Duration = Duration::from_secs(2);

/// Term, log positions and counters of this member.
#[derive(Debug, Clone, Copy, Default)]
pub struct RaftNumbers {
    /// Term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log: u64,
    /// Index of the newest committed entry.
    pub committed: u64,
    /// Index of the newest applied entry.
    pub applied: u64,
    /// Index up to which the log was cut off.
    pub purged: u64,
    /// Index of the newest snapshot.
    pub snapshot: u64,
    /// Whether this node leads.
    pub leads: bool,
    /// Commands proposed here since the start of the process.
    pub proposals: u64,
}

/// The handle of this member. Clones refer to the same member.
#[derive(Clone)]
pub struct Consensus {
    raft: Raft<Types, StateStore>,
    batches: Batches,
    replica: Arc<Replica>,
    peers: Peers,
    proposals: Arc<AtomicU64>,
    /// Held while this member, as the leader, changes the membership. A change may take two steps, and fails
    /// when another change comes between them.
    changing: Arc<tokio::sync::Mutex<()>>,
    node: NodeId,
    pulse: Arc<Pulse>,
    clock: Clock,
    closing: Arc<Mutex<Vec<Closed>>>,
    /// Counters of the writes to the log and to the state.
    writes: [Arc<Writes>; 2],
    /// A later incarnation of the cluster that another member has reported; 0 when there is none.
    later: watch::Sender<u64>,
    catching_up: CatchingUp,
    vault: Arc<Vault>,
    migration: Arc<Migration>,
    archive: Arc<Archive>,
    waits: Waits,
}

fn index(id: Option<types::LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

impl Consensus {
    /// Uses these timeouts. Earlier clones keep their own.
    #[must_use]
    pub fn with_waits(self, waits: Waits) -> Self {
        Self { waits, ..self }
    }

    /// True when this is the only member that votes.
    pub fn is_alone(&self) -> bool {
        let mut voters = self.raft.voter_ids();
        voters.next() == Some(self.node) && voters.next().is_none()
    }

    fn raft(&self) -> &Raft<Types, StateStore> {
        &self.raft
    }

    /// Waits until this member has applied everything that was acknowledged before it started. A single voter
    /// then leads, too.
    ///
    /// # Errors
    /// [`ConsensusError::Raft`] when that takes too long.
    pub async fn replayed(&self) -> Result<(), ConsensusError> {
        let failed = |what| move |error: String| ConsensusError::Raft { what, reason: error };
        if self.is_alone() {
            let wait = self.raft.wait(Some(REPLAY_MAX)).state(ServerState::Leader, "lead").await;
            wait.map_err(|e| failed("lead")(e.to_string()))?;
        }
        let wait = self.raft.wait_for_recovery(Some(REPLAY_MAX)).await;
        wait.map_err(|e| failed("recover")(e.to_string()))?;
        Ok(())
    }

    /// The state as it was last applied here.
    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    /// The clocks that this member uses.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The name of the leader, when known.
    pub fn leader(&self) -> Option<String> {
        self.leader_id().map(|leader| self.name_of(leader))
    }

    /// The leader, when known.
    pub fn leader_id(&self) -> Option<NodeId> {
        use openraft::type_config::async_runtime::watch::WatchReceiver;
        self.raft.metrics().borrow_watched().current_leader
    }

    /// True when this member leads, as far as it knows.
    pub fn leads(&self) -> bool {
        self.leader_id() == Some(self.node)
    }

    /// Name of a node.
    pub fn name_of(&self, node: NodeId) -> String {
        let known = self.replica.state().node(node).map(|record| record.name.clone());
        known.unwrap_or_else(|| format!("number {node}"))
    }

    /// Term, log positions and counters of this member.
    pub fn numbers(&self) -> RaftNumbers {
        use openraft::type_config::async_runtime::watch::WatchReceiver;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        RaftNumbers {
            term: metrics.current_term,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(metrics.local_committed),
            applied: index(metrics.last_applied),
            purged: index(metrics.purged),
            snapshot: index(metrics.snapshot),
            leads: metrics.state == ServerState::Leader,
            proposals: self.proposals.load(Ordering::Relaxed),
        }
    }

    /// Waits until consensus has stopped by itself (because a disk failed), and returns the reason.
    pub async fn stopped(&self) -> String {
        use openraft::type_config::async_runtime::watch::WatchReceiver;
        let mut metrics = self.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return fatal.to_string();
            }
            if metrics.changed().await.is_err() {
                return "Raft has ended".into();
            }
        }
    }

    /// Waits until a write to the log or the state hangs.
    pub async fn disk_hangs(&self) {
        let [log, state] = &self.writes;
        tokio::select! {
            biased;
            () = log.hang() => {}
            () = state.hang() => {}
        }
    }

    fn found_later_incarnation(&self, incarnation: u64) {
        self.later.send_replace(incarnation);
    }

    /// Waits until another member turns out to belong to a later incarnation of the cluster, and returns that
    /// incarnation. What this member has stored is then obsolete.
    pub async fn outdated(&self) -> u64 {
        let mut later = self.later.subscribe();
        if later.wait_for(|incarnation| *incarnation > 0).await.is_err() {
            std::future::pending::<()>().await;
        }
        *later.borrow()
    }

    /// Lets another voter lead before this member stops, so that no request has to wait for an election.
    pub async fn hand_over(&self) {
        let (voters, heard) = self.standing();
        let others = heard.into_iter().filter(|(node, _)| voters.contains(node) && *node != self.node);
        let other = others.min_by_key(|(_, ms)| *ms).map(|(node, _)| node);
        let (true, Some(other)) = (self.leads(), other) else { return };
        if let Err(reason) = self.hand_over_to(other, HAND_OVER_MAX).await {
            tracing::warn!("leadership was not handed over: {reason}");
        }
    }

    /// Stops this member, and waits for a short time until its files are closed.
    pub async fn shutdown(self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        let closing = std::mem::take(&mut *ignore_poison(self.closing.lock()));
        drop(self);
        close(closing).await;
    }
}

/// Waits for a short time until these files are closed.
async fn close(files: Vec<Closed>) {
    let closed = async {
        for file in files {
            file.wait().await;
        }
    };
    if tokio::time::timeout(CLOSE_MAX, closed).await.is_err() {
        tracing::warn!("log and state were not closed in time");
    }
}

#[cfg(test)]
#[path = "raft_test.rs"]
mod tests;

/// Unit tests use the node's allocator, because musl's makes the model tests slow.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
