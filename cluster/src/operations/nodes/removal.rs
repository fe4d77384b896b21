//! Removes a node, once it does not have the last copy of an image or a kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::cluster::{LAST_COPY, NodeView};
use blixard_api::endpoint;
use tokio::time::Instant;

use crate::operations::error::detail;
use crate::operations::options::Forced;
use crate::operations::{Api, Call, Failure, Operation, Replied, conditions};
use crate::state::{
    Answer, Command, Expected, MemberCommand, NodeId, NodeRecord, NodeStatus, Refusal, Resource,
};

/// Longest wait until a removed node no longer votes.
const VOTES_MAX: Duration = Duration::from_secs(5);
/// Longest wait of one request for copies. A client may not repeat a removal that is refused.
const COPIES_MAX: Duration = Duration::from_secs(10);
/// Time between two searches for copies.
const LOOK_PAUSE: Duration = Duration::from_millis(500);
/// Longest wait for the answer of one node.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// Most nested conditions of a command. The JSON of a log entry may have 128 levels, and each takes two.
const CONDITIONS_MAX: usize = 32;

/// Content, and another node that has it.
type Copies = BTreeMap<BlobRef, NodeId>;
/// Content, and what users call it.
type Named = (BlobRef, String);

impl Operation for endpoint::DeleteNode {
    type Options = Forced;

    async fn run(cx: &Call<Self>, Forced(force): Forced, (): ()) -> Replied<NodeView> {
        let api = &cx.api;
        let expected = cx.expected()?;
        let mut lost_content = Vec::new();
        let (revision, done) = cx
            .once(async |key, _| {
                let node = api.node_id(&cx.name).await?;
                loop {
                    let mut copies = Copies::new();
                    lost_content = await_copies(api, node, force, &mut copies).await?;
                    let holders: BTreeSet<NodeId> = copies.into_values().collect();
                    let command =
                        conditions::only_if(expected, Resource::Node(node), removal(node, &holders));
                    let (revision, outcome) = api.propose_raw(key.clone(), command).await?;
                    let state = api.consensus.replica().state();
                    let is_silent = state.node(node).is_some_and(|it| it.offer.status != NodeStatus::Up);
                    if is_silent && let Err(refusal @ (Refusal::InUse { .. } | Refusal::Volume(_))) = &outcome
                    {
                        let next =
                            format!("if its host is gone for good: blixard node rm --lost {}", cx.name);
                        return Err(Failure::from(refusal.clone()).suggest(next));
                    }
                    if outcome.is_ok() || holders.iter().all(|holder| state.node(*holder).is_some()) {
                        return Ok((revision, outcome?));
                    }
                }
            })
            .await?;
        if let Answer::Node(node) = &done {
            if !lost_content.is_empty() {
                tracing::warn!(node = node.name, ?lost_content, "removed a node with last copies of content");
            }
            // Wait, because the answer shows the node's role: as long as it votes, its host is needed.
            api.consensus.votes_no_more(node.id, VOTES_MAX).await;
        }
        Ok(api.node_answer(revision, &done)?.map(|view| NodeView { lost_content, ..view }))
    }
}

/// The command requires that the nodes with the copies are still members. Otherwise two nodes that are
/// removed at the same time could rely on each other.
fn removal(node: NodeId, holders: &BTreeSet<NodeId>) -> Command {
    let remove = Command::Member(Box::new(MemberCommand::Remove { node }));
    let holders = holders.iter().take(CONDITIONS_MAX);
    holders.fold(remove, |command, holder| {
        conditions::only_if(Some(Expected::Exists), Resource::Node(*holder), command)
    })
}

/// Waits until other nodes have the content of a node. Returns what is lost with `force`. The keepers
/// fetch their content without a request.
async fn await_copies(
    api: &Api,
    node: NodeId,
    force: bool,
    copies: &mut Copies,
) -> Result<Vec<String>, Failure> {
    let end = Instant::now() + COPIES_MAX;
    api.catch_up().await?;
    loop {
        // The command is refused for the same reason, and that gives the request its audit line.
        let Ok(record) = api.consensus.replica().state().removable_node(node) else { return Ok(Vec::new()) };
        let mut search = Search { api, silent: BTreeSet::new() };
        let last = search.last_copies(&record, copies).await;
        let disks = kept_disks(api, &record).await;
        if force || (last.is_empty() && disks.as_ref().is_some_and(Vec::is_empty)) {
            return Ok([names(&last), disks.unwrap_or_default()].concat());
        }
        // The disk of a disposable VM that has just left is deleted within that time.
        if Instant::now() >= end || record.offer.status == NodeStatus::Down {
            let name = &record.name;
            let Some(disks) = disks else { return Err(unknown_disks(name, &last)) };
            let Some(first) = disks.first() else { return Err(refusal(name, &last)) };
            let text =
                format!("the node has {first}, which may be the only copy, and {} more", disks.len() - 1);
            return Err(Failure::conflict(text).suggest(format!(
                "save or delete them: blixard volume ls --kept -A --node {name}; or: blixard node rm --force {name}"
            )));
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// Whether a node answers now, whatever its status is.
pub(super) async fn answers(api: &Api, node: NodeId) -> bool {
    Search { api, silent: BTreeSet::new() }.has(node, Digest::from_bytes([0; 32])).await.is_some()
}

/// The names of the images and kernels that no other node has than this silent one.
pub(super) async fn only_there(api: &Api, node: NodeId) -> Vec<String> {
    let Some(record) = api.consensus.replica().state().node(node).cloned() else { return Vec::new() };
    names(&Search { api, silent: BTreeSet::from([node]) }.last_copies(&record, &mut Copies::new()).await)
}

/// The kept disks of a node. Returns `None` if it does not answer.
async fn kept_disks(api: &Api, node: &NodeRecord) -> Option<Vec<String>> {
    if node.offer.status == NodeStatus::Down {
        return None;
    }
    let list = api.kept(None, Some(node.id)).await;
    let names = list.items.iter().map(|disk| format!("the kept disk {}", disk.id));
    list.unanswered.is_empty().then(|| names.collect())
}

/// A host that does not answer may only be switched off.
fn unknown_disks(node: &str, last: &[Named]) -> Failure {
    let mut text =
        format!("the node {node} does not answer, and may have kept disks that are the only copies");
    if !last.is_empty() {
        text = format!("{text}; no other node has {}", names(last).join(", "));
    }
    Failure::conflict(text)
        .suggest(format!("start its host; or, if that is lost for good: blixard node rm --lost {node}"))
}

fn names(content: &[Named]) -> Vec<String> {
    let names: BTreeSet<&String> = content.iter().map(|(_, name)| name).collect();
    names.into_iter().cloned().collect()
}

fn refusal(node: &str, last: &[Named]) -> Failure {
    let mib = last.iter().map(|(blob, _)| blob.size_bytes).fold(0, u64::saturating_add).div_ceil(1 << 20);
    let mut failure =
        Failure::conflict(format!("{mib} MiB of images and kernels are only on the node {node} so far")).suggest(format!(
            "keep it running and try again; blixard doctor checks the other hosts. To give them up: blixard node rm --force {node}"
        ));
    failure.body.details = names(last).into_iter().map(|name| detail("content", LAST_COPY, name)).collect();
    failure
}

/// Asks nodes what they have. The state knows only what they should have.
struct Search<'a> {
    api: &'a Api,
    /// Nodes that have not answered. They are not asked again.
    silent: BTreeSet<NodeId>,
}

impl Search<'_> {
    /// The content that may be on this node and is on no other. Adds all other content to `copies`.
    async fn last_copies(&mut self, leaving: &NodeRecord, copies: &mut Copies) -> Vec<Named> {
        let (all, kept) = {
            let state = self.api.consensus.replica().state();
            (state.content_names(), state.kept_on(leaving.id))
        };
        let mut last = Vec::new();
        for (blob, name) in all {
            if copies.contains_key(&blob) {
                continue;
            }
            if let Some(holder) = self.other_holder(leaving.id, blob.digest).await {
                copies.insert(blob, holder);
                continue;
            }
            // While its agent is away, a node does not find the content that it has left to the agent.
            let should_have = kept.contains(&blob) && !leaving.offer.lacks.contains(&blob.digest);
            if self.has(leaving.id, blob.digest).await != Some(false) || should_have {
                last.push((blob, name));
            }
        }
        last
    }

    async fn other_holder(&mut self, leaving: NodeId, digest: Digest) -> Option<NodeId> {
        let others = {
            let state = self.api.consensus.replica().state();
            let (keepers, own) = (state.keepers(digest), self.api.consensus.node());
            let others =
                state.nodes().filter(|node| node.id != leaving && node.offer.status == NodeStatus::Up);
            let mut others: Vec<NodeId> = others.map(|node| node.id).collect();
            others.sort_by_key(|node| (*node != own, !keepers.contains(node)));
            others
        };
        for node in others {
            if self.has(node, digest).await == Some(true) {
                return Some(node);
            }
        }
        None
    }

    /// Returns `None` if the node does not answer.
    async fn has(&mut self, node: NodeId, digest: Digest) -> Option<bool> {
        if node == self.api.consensus.node() {
            return Some(self.api.importer.blobs().has(digest));
        }
        if self.silent.contains(&node) {
            return None;
        }
        let answer = tokio::time::timeout(ANSWER_MAX, self.api.transfers.ask_for_content(node, digest)).await;
        let answer = answer.ok().and_then(Result::ok);
        if answer.is_none() {
            self.silent.insert(node);
        }
        answer
    }
}
