//! Starts a member: opens its log and state, checks them, and starts openraft.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{BasicNode, Raft};

use crate::archive::Archive;
use crate::batches::Batches;
use crate::catching_up::{CatchingUp, Target};
use crate::clock::Clock;
use crate::db::Closed;
use crate::liveness::Pulse;
use crate::log_store::LogStore;
use crate::peer::{Connect, Peers};
use crate::settings::Waits;
use crate::state::NodeId;
use crate::state_store::StateStore;
use crate::storage::Storage;
use crate::timing::settings;
use crate::vault::upgrade::Migration;
use crate::{Consensus, ConsensusError, close, heartbeat, log_limit, outdated, types, watch};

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
    /// [`ELECTION_TIMEOUT_MS`](crate::ELECTION_TIMEOUT_MS), or what the operator chose.
    pub election_timeout_ms: u64,
    /// Connects to other members; `None` when there cannot be any.
    pub connector: Option<Arc<dyn Connect>>,
    /// The clocks of this host.
    pub clock: Clock,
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
        peers.follow_roles(raft.server_metrics());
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
            batches: Batches::start(raft.clone()),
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
            waits: Waits::default(),
        })
    }
}
