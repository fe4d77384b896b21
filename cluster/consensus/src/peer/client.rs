//! The network for openraft: sends its requests to one member.

use std::future::Future;
use std::io;
use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::alias::SnapshotOf;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, OptionalSend};
use serde::de::DeserializeOwned;

use super::Peers;
use super::call::Question;
use super::lane::{Lane, RETRY};
use super::pace::{self, Pace};
use super::snapshot::{self, Begin, Installed};
use crate::snapshot_data::SnapshotData;
use crate::state::NodeId;
use crate::types::{Types, Vote};

/// Longest wait for the answer to a request of openraft. A later answer would be too late for an election.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The network to one member.
pub struct Peer {
    peers: Peers,
    node: NodeId,
    known: String,
    lane: Lane,
    confirmed: Confirmed,
    /// Only the network for heartbeats has one. Each of its sessions is one request.
    sessions: Option<Pace>,
}

/// What a member has confirmed to this leader.
#[derive(Debug, Default)]
struct Confirmed {
    /// The newest entry.
    last: Option<u64>,
    /// This is the network for heartbeats, which name only entries that were confirmed.
    heartbeats: bool,
}

impl Confirmed {
    /// Whether the member no longer has an entry that it had confirmed.
    fn is_lost(&mut self, answer: &StreamAppendResult<Types>) -> bool {
        match answer {
            Ok(last) => {
                self.last = self.last.max(last.as_ref().map(|id| id.index));
                false
            }
            Err(StreamAppendError::Conflict(id)) => {
                let lost = self.heartbeats || self.last >= Some(id.index);
                self.last = None;
                lost
            }
            Err(StreamAppendError::HigherVote(_)) => false,
        }
    }
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        let lane = Lane::new(self.dialer.clone(), target, node.addr.clone());
        let confirmed = Confirmed::default();
        Peer { peers: self.clone(), node: target, known: node.addr.clone(), lane, confirmed, sessions: None }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &BasicNode) -> Peer {
        let peer = self.new_client(target, node).await;
        let sessions = Some(Pace::new(self.roles.clone(), target, pace::HEARTBEATS));
        Peer { confirmed: Confirmed { heartbeats: true, last: None }, sessions, ..peer }
    }
}

fn rpc(error: &io::Error) -> RPCError<Types> {
    match error.kind() {
        // There was a connection: try again at once.
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
            RPCError::Network(NetworkError::new(error))
        }
        _ => RPCError::Unreachable(Unreachable::new(error)),
    }
}

fn warn_of_loss(peers: &Peers, node: NodeId) {
    let state = peers.dialer.replica.state();
    let name = state.node(node).map_or("", |record| record.name.as_str());
    tracing::warn!(
        node = node.0,
        name,
        "a node has lost log entries that it had confirmed, and gets them again: its disk may not keep what was flushed, or its folder was \
         restored from a backup"
    );
}

impl Peer {
    async fn ask<T: DeserializeOwned>(&self, question: Question) -> Result<T, RPCError<Types>> {
        let caller = self.peers.caller(self.node, Some(&self.known));
        caller.ask(&question, ANSWER_MAX).await.map_err(|error| rpc(&error))
    }
}

impl NetStreamAppend<Types> for Peer {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        async move {
            let Self { peers, node, lane, confirmed, sessions, .. } = self;
            if let Some(pace) = sessions {
                pace.turn().await;
            }
            // openraft reads the log when a request is asked for, so a pause makes that request larger.
            let pace = Pace::new(peers.roles.clone(), *node, pace::ENTRIES);
            let input = stream::unfold((input, pace), |(mut input, mut pace)| async move {
                pace.turn().await;
                Some((input.next().await?, (input, pace)))
            });
            let session = lane.session(Box::pin(input)).await.map_err(|error| rpc(&error))?;
            let answers = session.map(move |answer| {
                if answer.as_ref().is_ok_and(|answer| confirmed.is_lost(answer)) {
                    warn_of_loss(peers, *node);
                }
                if let Ok(Err(StreamAppendError::HigherVote(vote))) = &answer
                    && vote.leader_id.node_id == peers.node
                {
                    // This node led in a later term, and its folder was then restored from a backup. openraft
                    // would continue that term with other entries.
                    return Err(rpc(&io::Error::other("it knows a later vote of this node")));
                }
                answer.map(|answer| answer.map_err(Into::into)).map_err(|error| rpc(&error))
            });
            let answers: BoxStream<'s, _> = answers.boxed();
            Ok(answers)
        }
        .boxed()
    }
}

impl NetVote<Types> for Peer {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask(Question::Vote(request)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask(Question::PreVote(request)).await
    }
}

impl NetTransferLeader<Types> for Peer {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.ask(Question::TransferLeader(request)).await
    }
}

impl NetSnapshot<Types> for Peer {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<Types, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let unreachable = |error: &io::Error| StreamingError::Unreachable(Unreachable::new(error));
        let connected = self.peers.dialer.connect(self.node, Some(&self.known)).await;
        let mut stream = connected.map_err(|error| unreachable(&error))?;
        let begin = Begin { vote, meta: snapshot.meta };
        match snapshot::send(&mut stream, &begin, snapshot.snapshot, cancel).await {
            Err(error) => Err(unreachable(&error)),
            Ok(Err(closed)) => Err(StreamingError::Closed(closed)),
            Ok(Ok(Installed::Done(response))) => Ok(response),
            Ok(Ok(Installed::Failed(reason))) => Err(unreachable(&io::Error::other(reason))),
        }
    }
}

impl NetBackoff<Types> for Peer {
    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY)))
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId;

    use super::*;
    use crate::types::{LeaderId, LogId};

    #[test]
    fn a_member_without_entries_that_it_confirmed_has_lost_data() {
        let id = |index| LogId::new(LeaderId { term: 1, node_id: NodeId(1) }.to_committed(), index);
        let has = |index| -> StreamAppendResult<Types> { Ok(Some(id(index))) };
        let lacks = |index| -> StreamAppendResult<Types> { Err(StreamAppendError::Conflict(id(index))) };
        let mut replication = Confirmed::default();
        // The leader looks for the last entry that both have.
        let answers =
            [(lacks(9), false), (lacks(4), false), (Ok(None), false), (has(2), false), (has(9), false)];
        let then =
            [(lacks(12), false), (has(12), false), (lacks(12), true), (lacks(6), false), (has(3), false)];
        for (answer, lost) in answers.into_iter().chain(then) {
            assert_eq!(replication.is_lost(&answer), lost, "{answer:?}");
        }
        let mut heartbeats = Confirmed { heartbeats: true, last: None };
        assert!(!heartbeats.is_lost(&has(5)) && heartbeats.is_lost(&lacks(8)));
    }
}
