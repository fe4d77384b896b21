//! Consensus by openraft. No type of openraft leaves this module.
//!
//! * `db`: open databases, and how damage is found
//! * [`codec`]: encoding of entries
//! * [`journal`]: makes the log durable between two commits of its database
//! * [`log_store`]: log and vote, with one flush for many proposals
//! * `log_queue`: bounds what waits for that flush
//! * `log_size`, `log_limit`: takes snapshots and cuts the log by its size in bytes
//! * `state_store`: applies entries to the state, and stores it in redb
//! * `snapshot_data`: the records of a snapshot, as they are read and sent
//! * [`storage`]: where log and state are stored, and how disk work is run
//! * [`vault`]: encrypts environment values in these files
//! * `writes`: notices a disk that hangs
//! * [`runtime`]: the runtime for openraft, with the random numbers for elections
//! * `replica`: the state as the rest of the process sees it
//! * `history`, `event_file`: the newest events, in memory and on disk
//! * `change_file`, `change_delta`: the files of changes for watchers, and their stored form
//! * [`peer`]: connections to other members
//! * `heartbeat`: heartbeats between members, outside of the log
//! * `propose`: commands and linearizable reads, here or through the leader
//! * `membership`: who is a member, which members vote, and which one leads
//! * `observed`: metrics and spans of proposals and calls
//! * `outdated`, `catching_up`: keep a member with an old backup from leading
//! * [`rebuild`]: rebuilds a member whose files are damaged from what the others have
//! * `recover`: creates a new cluster from what one member has, when the others are lost
//! * `archive`: backups of the state with the entries since, in the node's folder
//! * [`upgrade`]: converts the state of an older release
//!
//! [`Consensus`] is the handle: it proposes commands and returns their results once they are applied.

pub(crate) mod archive;
#[cfg(test)]
pub(crate) mod bad_disk;
mod catching_up;
mod change_delta;
mod change_file;
pub mod codec;
mod db;
mod event_file;
pub(crate) mod file_names;
mod heartbeat;
pub(crate) mod history;
pub mod journal;
mod log_limit;
mod log_queue;
mod log_size;
pub mod log_store;
pub(crate) mod membership;
mod observed;
mod outdated;
pub mod peer;
mod propose;
pub mod rebuild;
pub(crate) mod recover;
pub(crate) mod replica;
mod reserved;
pub mod runtime;
mod silences;
mod snapshot_data;
pub(crate) mod state_store;
pub mod storage;
mod timing;
mod types;
pub(crate) mod unread;
pub mod upgrade;
pub mod vault;
pub(crate) mod writes;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use futures::future::BoxFuture;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{BasicNode, Raft, ServerState};

use self::archive::Archive;
use self::catching_up::{CatchingUp, Target};
use self::db::Closed;
use self::log_store::{LogError, LogStore};
use self::peer::{Connect, Peers};
pub use self::propose::ProposeError;
use self::replica::Replica;
use self::state_store::{StateError, StateStore};
use self::storage::Storage;
use self::timing::settings;
use self::types::Types;
use self::vault::upgrade::Migration;
use self::vault::{Vault, VaultError};
use self::writes::Writes;
use crate::clock::Clock;
use crate::liveness::Pulse;
use crate::resilience::Breakers;
use crate::state::NodeId;
use crate::tuning::Live;
use crate::watch;

/// No other member is ahead of the remaining one by this many entries or terms.
const AHEAD_MAX: u64 = 1 << 32;
/// Number of the node that creates a cluster.
pub(crate) const FIRST_NODE: NodeId = 1;
/// Default time after which a voter stands for election when it does not hear the leader, in milliseconds.
pub const ELECTION_TIMEOUT_MS: u64 = 250;
/// Longest wait for leadership and recovery after a start.
const RECOVERY_MAX: Duration = Duration::from_secs(60);

/// Longest wait for another leader when this member stops.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);
/// Longest wait for the files to be closed when this member stops.
const CLOSE_MAX: Duration = Duration::from_secs(2);

/// Why consensus cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusError {
    /// The folder cannot be created.
    #[error("cannot create the folder {path}")]
    Folder {
        /// The folder.
        path: std::path::PathBuf,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// The files of an older release cannot be copied.
    #[error("cannot copy the state of the older version to {path}, so it is left unchanged")]
    Copy {
        /// The copy.
        path: std::path::PathBuf,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// See [`VaultError`].
    #[error(transparent)]
    Keys(#[from] VaultError),
    /// See [`LogError`].
    #[error("cannot open the Raft log")]
    Log(#[from] LogError),
    /// See `StateError`.
    #[error("cannot open the replicated state")]
    State(#[from] StateError),
    /// The log is empty, although this node has been a member.
    #[error("the Raft log is empty, although this node has been a member of its cluster")]
    Empty,
    /// The other members belong to a later incarnation of the cluster.
    #[error("it is older than the new cluster that was created from the data of one member")]
    Outdated {
        /// The incarnation of the other members.
        incarnation: u64,
    },
    /// The stored data is from before other members voted.
    #[error(
        "the other nodes have agreed on a newer membership, so it may be from a backup (to keep the state of the \
         backup, stop the node and run it once with --force-new-cluster)"
    )]
    Backup,
    /// The log ends in a time when this member was the only voter, and a leader has had later entries.
    #[error(
        "it was stopped before it had received the newer entries of the other nodes (start those nodes; if \
         they are lost for good, stop this node and run it once with --force-new-cluster)"
    )]
    Behind,
    /// An entry is missing that later ones follow.
    #[error("entry {0} is missing in the Raft log, but later ones are there")]
    Hole(u64),
    /// Entries are missing between state and log.
    #[error(
        "the replicated state has only the first {applied} entries, and the Raft log lacks the first {purged}"
    )]
    Gap {
        /// Number of entries that the state has.
        applied: u64,
        /// Number of entries that the log no longer has.
        purged: u64,
    },
    /// An operation of openraft or of its stores failed.
    #[error("Raft cannot {what}: {reason}")]
    Raft {
        /// The operation.
        what: &'static str,
        /// The reason.
        reason: String,
    },
}

impl ConsensusError {
    /// The names of the keys of which the files need one, if that is the reason.
    pub fn missing_keys(&self) -> Option<&[String]> {
        if let Self::Keys(VaultError::Locked(names)) = self { Some(names) } else { None }
    }

    /// Whether the files do not hold what was written to them. This member may then have forgotten votes and
    /// entries that it confirmed to others. A disk that fails or is full is no damage, nor are files of a
    /// newer version.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Keys(error) => matches!(error, VaultError::Damaged),
            Self::Log(error) => error.is_damage(),
            Self::State(error) => error.is_damage(),
            Self::Empty
            | Self::Outdated { .. }
            | Self::Backup
            | Self::Behind
            | Self::Hole(_)
            | Self::Gap { .. } => true,
            Self::Folder { .. } | Self::Copy { .. } | Self::Raft { .. } => false,
        }
    }
}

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

/// Everything that is needed to open a member.
pub struct Opening<'a> {
    /// Storage of the log and the state.
    pub storage: &'a dyn Storage,
    /// Number of this node.
    pub node: NodeId,
    /// Create a cluster with this node as its only voter if there is none. Otherwise the leader contacts the
    /// new node first.
    pub founder: bool,
    /// The other members that are known without the stored data; `None` when this node has not been a member.
    /// If it has been one, an empty log is damage.
    pub others: Option<BTreeMap<NodeId, SocketAddr>>,
    /// Number of entries after which a snapshot is taken and the log is cut.
    pub snapshot_after: u64,
    /// Time after which a voter stands for election when it does not hear the leader, in milliseconds:
    /// [`ELECTION_TIMEOUT_MS`], or what the operator chose.
    pub election_timeout_ms: u64,
    /// Connects to other members; `None` when there cannot be any.
    pub connector: Option<Arc<dyn Connect>>,
    /// The clocks of this host.
    pub clock: Clock,
}

/// The handle of this member. Clones refer to the same member.
#[derive(Clone)]
pub struct Consensus {
    raft: Raft<Types, StateStore>,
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
    tuning: Live,
    /// Only copies of content use the breakers.
    breakers: Breakers,
}

fn index(id: Option<types::LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}

/// Opens log and state, and checks whether they belong together.
async fn open_both(
    storage: &dyn Storage,
    node: NodeId,
    has_been: bool,
    clock: &Clock,
) -> Result<(LogStore, Closed, StateStore, Closed), ConsensusError> {
    let (mut log, log_closed) = LogStore::open(storage)?;
    let opened = StateStore::open(storage, clock.clone()).map_err(ConsensusError::from);
    let belongs = match opened {
        Ok((mut state, closed)) => match belong_together(&mut log, &mut state, node, has_been).await {
            Ok(()) => Ok((state, closed)),
            Err(error) => {
                drop(state);
                closed.wait().await;
                Err(error)
            }
        },
        Err(error) => Err(error),
    };
    match belongs {
        Ok((state, state_closed)) => Ok((log, log_closed, state, state_closed)),
        Err(error) => {
            drop(log);
            log_closed.wait().await;
            Err(error)
        }
    }
}

async fn belong_together(
    log: &mut LogStore,
    state: &mut StateStore,
    node: NodeId,
    has_been: bool,
) -> Result<(), ConsensusError> {
    let failed =
        |error: std::io::Error| ConsensusError::Raft { what: "read its state", reason: error.to_string() };
    let known = log.get_log_state().await.map_err(failed)?;
    let vote = log.read_vote().await.map_err(failed)?;
    let (applied, members) = state.applied_state().await.map_err(failed)?;
    // A member has voted or followed a leader before it gets a snapshot, so it has stored a vote.
    let empty = known.last_log_id.is_none() && vote.is_none();
    if empty && (has_been || applied.is_some()) {
        return Err(ConsensusError::Empty);
    }
    if let Some(missing) = log.missing() {
        if !members.membership().voter_ids().eq([node]) {
            return Err(ConsensusError::Hole(missing));
        }
        // The only voter has the only state there is, whatever was missing when it was applied. But its log
        // must not be sent to others, so a snapshot replaces it.
        if let Some(applied) = applied.filter(|applied| applied.index >= missing) {
            state.get_snapshot_builder().await.build_snapshot().await.map_err(failed)?;
            return log.purge(applied).await.map_err(failed);
        }
        // Entries behind the hole were never acknowledged, because their write was not reported as durable.
        let mut last = applied.max(known.last_purged_log_id);
        loop {
            let next = last.map_or(0, |id| id.index.saturating_add(1));
            let found = log.try_get_log_entries(next..next.saturating_add(1)).await.map_err(failed)?;
            let Some(entry) = found.into_iter().next() else { break };
            last = Some(entry.log_id);
        }
        log.truncate_after(last).await.map_err(failed)?;
    }
    // Includes the entry with index 0, which defines the first voters.
    let count = |id: Option<types::LogId>| id.map_or(0, |id| id.index.saturating_add(1));
    let (applied, purged) = (count(applied), count(known.last_purged_log_id));
    if applied < purged { Err(ConsensusError::Gap { applied, purged }) } else { Ok(()) }
}

impl Consensus {
    /// Opens log and state and starts this member.
    ///
    /// Boxed, so that openraft is compiled for our types in this crate. An `async fn` that is only awaited
    /// elsewhere would be compiled again in each program.
    ///
    /// # Errors
    /// See [`ConsensusError`].
    pub fn open(opening: Opening<'_>) -> BoxFuture<'_, Result<Self, ConsensusError>> {
        Box::pin(Self::open_parts(opening))
    }

    async fn open_parts(opening: Opening<'_>) -> Result<Self, ConsensusError> {
        let Opening { storage, node, founder, others, snapshot_after, election_timeout_ms, connector, clock } =
            opening;
        let (log, log_closed, state, state_closed) =
            open_both(storage, node, others.is_some(), &clock).await?;
        let (replica, writes) = (state.replica(), [log.writes(), state.writes()]);
        let (sizes, target, catching_up) = (log.sizes(), Target::read(&log)?, CatchingUp::new(&log));
        let (migration, archive) = (Migration::new(&log, &state), Archive::new(&log, &state));
        let peers = Peers::new(node, Arc::clone(&replica), connector);
        let failed = |what| move |error: String| ConsensusError::Raft { what, reason: error };
        let mut config = settings(snapshot_after, election_timeout_ms);
        // No election may begin before the check for a backup below.
        config.enable_elect = false;
        let config = config.validate();
        let config = config.map_err(|e| failed("use its settings")(e.to_string()))?;
        let raft = Raft::new(node, Arc::new(config), peers.clone(), log, state).await;
        let raft = raft.map_err(|e| failed("start")(e.to_string()))?;
        let known = raft.is_initialized().await.map_err(|e| failed("read its state")(e.to_string()))?;
        if founder && !known {
            let members = BTreeMap::from([(node, BasicNode::default())]);
            raft.initialize(members).await.map_err(|e| failed("make a cluster")(e.to_string()))?;
        } else if known && raft.voter_ids().all(|voter| voter == node) {
            let (state, since) = (replica.state().clone(), heartbeat::electorate(&raft).since);
            let is_behind = !target.is_reached(&raft);
            if is_behind || outdated::is_outdated(&peers, &state, others.unwrap_or_default(), since).await {
                raft.shutdown().await.map_err(|e| failed("stop")(e.to_string()))?;
                drop(raft);
                close(vec![log_closed, state_closed]).await;
                return Err(if is_behind { ConsensusError::Behind } else { ConsensusError::Backup });
            }
            // A single voter need not wait for the election timeout.
            let elect = raft.trigger().elect(false).await;
            elect.map_err(|e| failed("stand for election")(e.to_string()))?;
        }
        raft.runtime_config().elect(true);
        tokio::spawn(log_limit::limit(raft.clone(), sizes, storage.log_bytes_max(), replica.revisions()));
        let closing = Arc::new(Mutex::new(vec![log_closed, state_closed]));
        let pulse = Arc::new(Pulse::new(clock.boottime_ms()));
        let later = watch::Sender::new(0);
        let (proposals, changing) = Default::default();
        Ok(Self {
            raft,
            replica,
            peers,
            proposals,
            changing,
            node,
            pulse,
            clock,
            closing,
            writes,
            later,
            catching_up,
            vault: storage.vault(),
            migration,
            archive,
            tuning: Live::default(),
            breakers: Breakers::default(),
        })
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
    pub async fn recovered(&self) -> Result<(), ConsensusError> {
        let failed = |what| move |error: String| ConsensusError::Raft { what, reason: error };
        if self.is_alone() {
            let wait = self.raft.wait(Some(RECOVERY_MAX)).state(ServerState::Leader, "lead").await;
            wait.map_err(|e| failed("lead")(e.to_string()))?;
        }
        let wait = self.raft.wait_for_recovery(Some(RECOVERY_MAX)).await;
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
