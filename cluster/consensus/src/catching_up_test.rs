//! Node 1 receives entries that make it the only voter. Node 2 sends them as the leader of a later term.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::Membership;
use openraft::vote::{RaftLeaderId, RaftVote};
use redb::{DatabaseError, StorageBackend};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::codec;
use crate::log_store::Writer;
use crate::peer::Stream;
use crate::peer::frame::{self, Kind};
use crate::peer::server::{PeerServer, ServeContent};
use crate::recover::force_new_cluster;
use crate::storage::{Folder, Storage};
use crate::tests::opening;
use crate::types::{Entry, LeaderId};
use crate::{ConsensusError, Opening};

/// The term in which node 2 leads.
const TERM: u64 = 5;

/// A folder whose log is written by a task. A paused clock would not wait for a thread.
struct InPlace(Folder);

impl Storage for InPlace {
    fn open(&self, name: &str, cache_bytes: usize) -> Result<Database, DatabaseError> {
        self.0.open(name, cache_bytes)
    }

    fn journal(&self) -> io::Result<(Box<dyn StorageBackend>, usize)> {
        self.0.journal()
    }

    fn run(&self, mut writer: Writer) -> io::Result<()> {
        tokio::spawn(async move {
            while writer.ready().await {
                writer.write();
            }
            writer.end();
        });
        Ok(())
    }
}

struct NoContent;

impl ServeContent for NoContent {
    fn serve<'a>(&'a self, _: &'a mut dyn Stream, _: &'a [u8]) -> BoxFuture<'a, io::Result<()>> {
        panic!("no member asks for content")
    }
}

/// Starts node 1. It reaches no other member.
async fn open(folder: &TempDir) -> Result<Consensus, ConsensusError> {
    let storage = InPlace(Folder::new(folder.path()));
    Consensus::open(Opening { founder: false, ..opening(&storage) }).await
}

fn log_id(term: u64, index: u64) -> LogId {
    let node_id = if term == TERM { 2 } else { 1 };
    LogId::new(LeaderId { term, node_id: NodeId(node_id) }.to_committed(), index)
}

fn blank(term: u64, index: u64) -> Entry {
    Entry { log_id: log_id(term, index), payload: EntryPayload::Blank }
}

fn members(term: u64, index: u64, voters: &[NodeId], learners: &[NodeId]) -> Entry {
    let voters = vec![voters.iter().copied().collect()];
    let members = Membership::new_with_defaults(voters, learners.iter().copied());
    Entry { log_id: log_id(term, index), payload: EntryPayload::Membership(members) }
}

/// Sends entries as node 2, which has committed its log up to the index `committed`.
async fn send(to: &Consensus, after: Option<LogId>, entries: Vec<Entry>, committed: u64) {
    let last = entries.last().unwrap().log_id.index;
    let request = AppendEntriesRequest::<Types> {
        vote: Vote::from_leader_id(LeaderId { term: TERM, node_id: NodeId(2) }, true),
        prev_log_id: after,
        entries,
        leader_commit: Some(log_id(TERM, committed)),
    };
    let folder = TempDir::new().unwrap();
    let server = PeerServer::new(
        to.clone(),
        "test".into(),
        folder.path().to_owned(),
        NoContent,
        tokio::sync::mpsc::channel(1).0,
        CancellationToken::new(),
    );
    let (mut ours, theirs) = tokio::io::duplex(1 << 16);
    let serving = tokio::spawn(server.serve_member(theirs, NodeId(2), SocketAddr::from(([127, 0, 0, 1], 1))));
    let mut bytes = Vec::new();
    codec::put_append(&mut bytes, &request).unwrap();
    frame::write(&mut ours, Kind::Append, 0, &bytes).await.unwrap();
    frame::read(&mut ours).await.unwrap().unwrap();
    drop(ours);
    serving.await.unwrap();
    let wait = to.raft.wait(Some(Duration::from_secs(1)));
    wait.log_index_at_least(Some(last), "it has the entries").await.unwrap();
}

/// Whether the member leads after the time of many elections.
async fn leads_later(consensus: &Consensus) -> bool {
    tokio::time::sleep(Duration::from_secs(5)).await;
    consensus.leads()
}

/// Node 1 with the first two entries of a log that reaches up to index 3.
async fn behind(folder: &TempDir) -> Consensus {
    let consensus = open(folder).await.unwrap();
    send(&consensus, None, vec![members(1, 0, &[NodeId(1)], &[]), blank(1, 1)], 3).await;
    consensus
}

#[tokio::test(start_paused = true)]
async fn a_new_learner_in_the_replayed_log_does_not_let_the_former_only_voter_lead() {
    let folder = TempDir::new().unwrap();
    let consensus = behind(&folder).await;
    assert!(!leads_later(&consensus).await);
    send(&consensus, Some(log_id(1, 1)), vec![members(1, 2, &[NodeId(1)], &[NodeId(2)])], 3).await;
    assert!(!leads_later(&consensus).await);
    // The leader repeats its first request, and has committed more by now.
    send(&consensus, None, vec![members(1, 0, &[NodeId(1)], &[]), blank(1, 1)], 4).await;
    assert!(!leads_later(&consensus).await);

    send(&consensus, Some(log_id(1, 2)), vec![blank(TERM, 3), blank(TERM, 4)], 4).await;
    assert!(leads_later(&consensus).await, "it has caught up, and is still the only voter");
    consensus.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_former_only_voter_that_restarts_before_it_has_caught_up_starts_alone_only_by_force() {
    let folder = TempDir::new().unwrap();
    behind(&folder).await.shutdown().await;
    for _ in 0..2 {
        let refused = open(&folder).await.map(drop).unwrap_err();
        assert!(refused.is_damage(), "the node must ask the others for their state: {refused}");
        assert!(refused.to_string().contains("--force-new-cluster"), "{refused}");
    }
    force_new_cluster(folder.path(), NodeId(1), false, None).await.unwrap();
    let consensus = open(&folder).await.unwrap();
    assert!(leads_later(&consensus).await);
    consensus.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn an_only_voter_that_has_caught_up_starts_alone() {
    let folder = TempDir::new().unwrap();
    let consensus = behind(&folder).await;
    send(&consensus, Some(log_id(1, 1)), vec![blank(TERM, 2), blank(TERM, 3)], 3).await;
    consensus.shutdown().await;
    let consensus = open(&folder).await.unwrap();
    assert!(leads_later(&consensus).await);
    consensus.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_behind_starts_as_usual_once_its_log_has_other_voters() {
    let folder = TempDir::new().unwrap();
    let consensus = behind(&folder).await;
    send(&consensus, Some(log_id(1, 1)), vec![members(1, 2, &[NodeId(1), NodeId(2), NodeId(3)], &[])], 3)
        .await;
    consensus.shutdown().await;
    let consensus = open(&folder).await.unwrap();
    assert!(!leads_later(&consensus).await);
    consensus.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_last_voter_of_a_cluster_that_has_shrunk_starts_alone() {
    let folder = TempDir::new().unwrap();
    let consensus = open(&folder).await.unwrap();
    let entries = vec![
        members(TERM, 0, &[NodeId(1), NodeId(2)], &[]),
        blank(TERM, 1),
        members(TERM, 2, &[NodeId(1)], &[]),
    ];
    send(&consensus, None, entries, 1).await;
    consensus.shutdown().await;
    let consensus = open(&folder).await.unwrap();
    assert!(leads_later(&consensus).await);
    consensus.shutdown().await;
}
