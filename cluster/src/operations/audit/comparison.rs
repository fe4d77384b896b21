//! Compares this node's audit chain with those of other nodes, for `doctor`.
//!
//! The hash of a line covers all lines before it. So the newest line that two nodes share shows whether their
//! chains differ, and a binary search finds where.

use std::time::Duration;

use blixard_api::audit::{Entry, Head, NodeChain};
use blixard_api::server::Finding;
use blixard_doctor::{BAD, finding};
use futures::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::with_log;
use crate::operations::Api;
use crate::state::{NodeId, NodeStatus};

/// Time for all comparisons. A node that has not answered by then is left out.
const TIME_MAX: Duration = Duration::from_secs(2);
/// Most nodes that are asked. All nodes ask the oldest members, so each difference shows on some node.
const ASKED_MAX: usize = 7;

/// A finding, if another node is known to have another chain.
pub async fn differences(api: &Api) -> Option<Finding> {
    let others: Vec<NodeId> = {
        let state = api.consensus.replica().state();
        let up = state.nodes().filter(|node| node.offer.status == NodeStatus::Up);
        up.map(|node| node.id).filter(|id| *id != api.consensus.node()).take(ASKED_MAX).collect()
    };
    let deadline = Instant::now() + TIME_MAX;
    let compared = join_all(others.into_iter().map(|node| compare(api, node, deadline))).await;
    let found: Vec<String> = compared.into_iter().flatten().collect();
    let fix = "keep a copy of raft/audit from the state folder of these nodes, and run \
               blixard audit --verify on each";
    (!found.is_empty()).then(|| finding("audit chain", BAD, found.join("; "), Some(fix)))
}

/// Describes how the chain of a node differs, if it does.
async fn compare(api: &Api, node: NodeId, deadline: Instant) -> Option<String> {
    let (name, seq) = timeout_at(deadline, differing_line(api, node)).await.ok()??;
    Some(match timeout_at(deadline, first_differing_line(api, node, seq)).await {
        Ok(Some(first)) => format!("differs from that of node {name} from line {first} on"),
        _ => format!("differs from that of node {name} at line {seq} or before"),
    })
}

/// The name of a node and the newest line that both nodes have reached, if its hashes differ.
async fn differing_line(api: &Api, node: NodeId) -> Option<(String, u64)> {
    let own = api.consensus.replica().state().audit_head();
    if own.seq == 0 {
        return None;
    }
    let other = api.ask_others::<NodeChain>(Some(node), "/v1/audit/chain").await.0.pop()?;
    let seq = own.seq.min(other.head.seq);
    let (here, there) = hashes(api, node, seq).await;
    // The state has the newest hash even if the files lack the line.
    let of_state = |head: Head| (head.seq == seq).then_some(head.hash);
    (here.or(of_state(own))? != there.or(of_state(other.head))?).then_some((other.node, seq))
}

/// The first line that differs, given one that does. `None` if a node lacks the line before it.
async fn first_differing_line(api: &Api, node: NodeId, mut differs: u64) -> Option<u64> {
    let (mut before, mut is_equal) = (0, true);
    while differs - before > 1 {
        let seq = u64::midpoint(before, differs);
        match hashes(api, node, seq).await {
            (Some(here), Some(there)) if here != there => differs = seq,
            // Retention removes the oldest lines, so the search continues after a missing one.
            (here, there) => (before, is_equal) = (seq, here.is_some() && there.is_some()),
        }
    }
    is_equal.then_some(differs)
}

/// The hash of a line in the files of this node and of another one, if they have it intact.
async fn hashes(api: &Api, node: NodeId, seq: u64) -> (Option<String>, Option<String>) {
    let path = format!("/v1/audit/part?first={seq}&last={seq}");
    let (here, (mut there, _)) = tokio::join!(
        with_log(api, move |log| log.part(seq, seq)),
        api.ask_others::<Vec<String>>(Some(node), &path)
    );
    let hash = |lines: Vec<String>| {
        Entry::verified(lines.last()?).filter(|entry| entry.seq == seq).map(|entry| entry.hash)
    };
    (here.ok().and_then(hash), there.pop().and_then(hash))
}
