//! Rebuilds a member whose stored data is damaged, from what the others have.
//!
//! A member that has lost entries or its vote must not vote or confirm entries: with its help, the others
//! could undo what it had helped to agree on. So it takes no part in Raft until three things have happened.
//!
//! 1. The leader has removed it from the membership, and a majority has agreed ([`Consensus::forget`]).
//! 2. It has received from this leader a snapshot that contains the removal, and the leader's
//!    vote ([`fetch`]).
//! 3. It has stored both ([`install`]). From then on it is like a learner that has been away. The leader
//!    (the node's `background::membership`) adds it again, and lets it vote when it has caught up. It keeps
//!    its number, its keys and its VMs.
//!
//! Why it may vote again under its old number: each majority of the voters before the removal has a member
//! that agreed to the removal. That member does not elect a leader that does not know of the removal, and
//! confirms nothing to it. The rebuilt member itself refuses leaders and candidates from before the removal:
//! a leader of an older term because of the vote, and a log without the removal because of the snapshot. A
//! member that was only emptied would get the log from its beginning, and so pass through the times at which
//! it voted: as the only voter of the first entries it elected itself (the simulation found that, seed 113).
//! The same holds for leases: only answers of voters that know the present membership count.
//!
//! The addresses of the others are in a file beside the stored state (the [`MemberAddresses`]), since the
//! state cannot be read then. The file also shows that this node has been a member, so that an empty log is
//! damage. A rebuild fails if no other member is known or too few voters answer (nothing is changed then),
//! or if the member was the only voter: no other node is certain to have all of its data.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::type_config::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, RaftMetrics};
use serde::{Deserialize, Serialize};

use super::log_store::LogStore;
use super::peer::frame::{self, Kind};
use super::peer::snapshot::{self, Begin};
use super::peer::{Connect, Stream};
use super::snapshot_data::SnapshotData;
use super::state_store::StateStore;
use super::storage::Storage;
use super::types::Types;
use super::{Consensus, ConsensusError};
use crate::auth::AuthError;
use crate::auth::identity::{read, replace};
use crate::auth::tls::CONNECT_MAX;
use crate::clock::Clock;
use crate::state::{NodeId, State};

/// Longest wait of the leader until the others have agreed and a snapshot exists.
const AGREE_MAX: Duration = Duration::from_secs(10);
/// Longest wait for a member's answer.
const ANSWER_MAX: Duration = Duration::from_secs(12);
/// Name of the file with the [`MemberAddresses`].
const FILE: &str = "members.json";

/// Addresses of the other members, for a start without a readable state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddresses {
    /// The cluster.
    pub cluster: String,
    /// The addresses of its other nodes.
    pub others: BTreeMap<NodeId, SocketAddr>,
}

impl MemberAddresses {
    /// Returns what the state knows about the other members; `None` when it does not contain `node` yet.
    pub fn of(state: &State, node: NodeId) -> Option<Self> {
        state.node(node)?;
        let others = state.nodes().filter(|other| other.id != node);
        Some(Self {
            cluster: state.trust()?.cluster.clone(),
            others: others.filter_map(|other| Some((other.id, other.contact()?))).collect(),
        })
    }

    /// Reads the file in the state folder; `None` when there is none.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn load(folder: &Path) -> Result<Option<Self>, AuthError> {
        let path = folder.join(FILE);
        if !path.exists() {
            return Ok(None);
        }
        let known = serde_json::from_str(&read(&path)?);
        known.map(Some).map_err(|error| AuthError::Damaged { path, reason: error.to_string() })
    }

    /// Writes the file in the state folder.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn store(&self, folder: &Path) -> Result<(), AuthError> {
        let path = folder.join(FILE);
        let text = serde_json::to_string_pretty(self)
            .map_err(|error| AuthError::Damaged { path: path.clone(), reason: error.to_string() })?;
        replace(&path, &text)
    }

    /// Removes the file, because this node is no longer a member.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub fn forget(folder: &Path) -> io::Result<()> {
        super::storage::remove_file(&folder.join(FILE))
    }
}

/// The leader's answer to a member that asks to be rebuilt. After [`RebuildReply::Done`] a snapshot follows.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RebuildReply {
    /// It is agreed that the asking node is not a member.
    Done,
    /// The asked member does not lead. Nothing was done.
    NotLeader {
        /// The leader, as far as the asked member knows.
        leader: Option<NodeId>,
    },
    /// It is not agreed on, but may still be.
    Failed(String),
}

/// The data from which a member is rebuilt.
pub struct Fetched {
    begin: Begin,
    data: SnapshotData,
}

/// Asks the other members one after the other, until the leader has removed `node` from the membership, and
/// returns what the leader then sent. `incarnation` is that of the cluster if this node's data belongs to an
/// earlier one, and otherwise 0. `folder` is for temporary files.
///
/// # Errors
/// The reason, when no member did this.
pub async fn fetch(
    node: NodeId,
    others: &BTreeMap<NodeId, SocketAddr>,
    incarnation: u64,
    connector: &dyn Connect,
    folder: &Path,
) -> Result<Fetched, String> {
    let mut turn: Vec<NodeId> = others.keys().rev().copied().filter(|other| *other != node).collect();
    let mut asked = Vec::new();
    let mut reason = "no other member is known".to_owned();
    // The leader's reason counts, not that other members do not lead.
    let mut refused = None;
    while let Some(other) = turn.pop() {
        let Some(address) = others.get(&other).filter(|_| !asked.contains(&other)) else { continue };
        asked.push(other);
        match fetch_from(other, *address, incarnation, connector, folder).await {
            Ok(Ok(fetched)) => return Ok(fetched),
            // Next, ask the member that this one takes for the leader.
            Ok(Err(RebuildReply::NotLeader { leader })) => {
                turn.extend(leader);
                "no leader is known".clone_into(&mut reason);
            }
            Ok(Err(RebuildReply::Failed(why))) => refused = Some(format!("node {other}: {why}")),
            Ok(Err(RebuildReply::Done)) => reason = format!("node {other} sends no snapshot"),
            Err(error) => {
                tracing::debug!(node = other.0, "another member does not answer: {error}");
                "no leader answers".clone_into(&mut reason);
            }
        }
    }
    Err(refused.unwrap_or(reason))
}

async fn fetch_from(
    node: NodeId,
    address: SocketAddr,
    incarnation: u64,
    connector: &dyn Connect,
    folder: &Path,
) -> io::Result<Result<Fetched, RebuildReply>> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    let connected =
        tokio::time::timeout(CONNECT_MAX, connector.connect(node, address)).await.map_err(late)??;
    let mut stream = connected.greet(incarnation).await?;
    let ask = async {
        frame::write(&mut stream, Kind::Rebuild, 0, &[]).await?;
        next(&mut stream, Kind::Rebuild).await
    };
    let answer = tokio::time::timeout(ANSWER_MAX, ask).await.map_err(late)??;
    match serde_json::from_slice(&answer)? {
        RebuildReply::Done => {}
        not => return Ok(Err(not)),
    }
    let begin = tokio::time::timeout(ANSWER_MAX, next(&mut stream, Kind::SnapshotBegin));
    let begin = serde_json::from_slice(&begin.await.map_err(late)??)?;
    let data = snapshot::receive(&mut stream, folder).await?;
    Ok(Ok(Fetched { begin, data }))
}

async fn next(stream: &mut Box<dyn Stream>, kind: Kind) -> io::Result<Vec<u8>> {
    let frame = frame::read(stream).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    if frame.kind == kind {
        return Ok(frame.content);
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, format!("{:?} instead of {kind:?}", frame.kind)))
}

/// Stores the data from which a member is rebuilt, in empty storage. After a crash in between, the stored
/// data is found to be damaged again.
///
/// # Errors
/// See [`ConsensusError`].
pub async fn install(storage: &dyn Storage, fetched: Fetched) -> Result<(), ConsensusError> {
    let (mut log, log_closed) = LogStore::open(storage)?;
    let (mut state, state_closed) = StateStore::open(storage, Clock::default())?;
    let Fetched { begin: Begin { vote, meta }, data } = fetched;
    let store = async {
        let last = meta.last_log_id.ok_or(io::ErrorKind::InvalidData)?;
        state.install_snapshot(&meta, data).await?;
        log.save_vote(&vote).await?;
        log.purge(last).await
    };
    let stored = store.await;
    drop((log, state));
    log_closed.wait().await;
    state_closed.wait().await;
    stored.map_err(|error| ConsensusError::Raft {
        what: "store the data from the other members",
        reason: error.to_string(),
    })
}

impl Consensus {
    /// As the leader, removes a member that has lost its stored data. When that is agreed, returns a snapshot
    /// that contains the removal. The next check of the membership adds the member again.
    ///
    /// # Errors
    /// The reason why not; never [`RebuildReply::Done`].
    pub async fn forget(&self, node: NodeId) -> Result<(Begin, SnapshotData), RebuildReply> {
        let (vote, members) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.vote, metrics.membership_config.clone())
        };
        let leader = self.leader_id();
        if leader != Some(self.node) || vote.leader_id.node_id != self.node {
            return Err(RebuildReply::NotLeader { leader: leader.filter(|leader| *leader != self.node) });
        }
        let (since, members) = (members.log_id().as_ref().map(|id| id.index), members.membership());
        let wrong = |error: &dyn std::fmt::Display| error.to_string();
        let wait = self.raft.wait(Some(AGREE_MAX));
        let agree = async {
            let change = if members.voter_ids().any(|voter| voter == node) {
                if members.voter_ids().count() == 1 {
                    return Err("it is the only voter, so no other member has all of its data".to_owned());
                }
                Some(ChangeMembers::RemoveVoters([node].into()))
            } else {
                let known = members.get_node(&node).is_some();
                known.then(|| ChangeMembers::RemoveNodes([node].into()))
            };
            let agreed = match change {
                Some(change) => {
                    tracing::warn!(
                        node = self.name_of(node),
                        "a member has lost its stored data: rebuilding it from what the others have"
                    );
                    let _alone = self.changing.lock().await;
                    let changed = self.raft.change_membership(change, false).await;
                    changed.map_err(|error| wrong(&error))?.log_id.index
                }
                // The member may have asked before. But it may also have become a member again under a later
                // leader. Only a leader that a majority confirms can be sure that it has not.
                None => {
                    let confirmed = self.read_index_here().await.map_err(|error| wrong(&error))?;
                    let agreed = confirmed.max(since.unwrap_or(0));
                    let applied = wait.applied_index_at_least(Some(agreed), "it is agreed").await;
                    applied.map_err(|error| wrong(&error))?;
                    agreed
                }
            };
            self.raft.trigger().snapshot().await.map_err(|error| wrong(&error))?;
            let new = |metrics: &RaftMetrics<Types>| metrics.snapshot.is_some_and(|id| id.index >= agreed);
            wait.metrics(new, "there is a snapshot").await.map_err(|error| wrong(&error))?;
            let snapshot = self.raft.get_snapshot().await.map_err(|error| wrong(&error))?;
            snapshot.ok_or_else(|| "there is no snapshot".to_owned())
        };
        match tokio::time::timeout(AGREE_MAX, agree).await {
            Ok(Ok(snapshot)) => Ok((Begin { vote, meta: snapshot.meta }, snapshot.snapshot)),
            Ok(Err(reason)) => Err(RebuildReply::Failed(reason)),
            Err(_) => Err(RebuildReply::Failed("too few voters answer".into())),
        }
    }
}
