//! `place(view, request)`: filters, scores, and the search for the best node in order of fullness.

use std::cmp::Reverse;

use blixard_api::VmId;

use super::model::{Decision, Explanation, NodeId, Reason, Request};
use super::node::NodeState;
use super::preempt;
use super::search::{Search, Weights};
use super::view::View;

/// Chooses the node for a request. The same view and request always give the same decision: among equal
/// scores the node with the lowest number wins.
pub fn place(view: &View, request: &Request<'_>) -> Decision {
    match find(view, request) {
        Some((node, victims)) => Decision::Place { node, victims },
        None => Decision::Refused(explain(view, request)),
    }
}

/// Finds the node, and the VMs that have to be stopped there first. Unlike [`place`] it does not explain a
/// refusal, because that requires a look at every node.
pub fn find(view: &View, request: &Request<'_>) -> Option<(NodeId, Vec<VmId>)> {
    let search = Search::new(view, request, Weights::DEFAULT);
    match search.best() {
        Some(node) => Some((node, Vec::new())),
        None => preempt::place(view, request, &search),
    }
}

/// Like [`find`], but without preemption.
pub fn find_free(view: &View, request: &Request<'_>) -> Option<NodeId> {
    Search::new(view, request, Weights::DEFAULT).best()
}

/// Checks every node, and returns how many are possible and how many each constraint refuses.
pub fn explain(view: &View, request: &Request<'_>) -> Explanation {
    let search = Search::new(view, request, Weights::DEFAULT);
    let mut explanation = Explanation { nodes: view.node_count(), ..Explanation::default() };
    for node in view.nodes() {
        match search.refuses(node) {
            Some(reason) => *explanation.refused.entry(reason).or_default() += 1,
            None => explanation.possible += 1,
        }
    }
    explanation
}

/// The score of each node, or why it is refused. The node that [`find_free`] chooses comes first.
pub fn rank(view: &View, request: &Request<'_>) -> Vec<(NodeId, Result<i64, Reason>)> {
    let search = Search::new(view, request, Weights::DEFAULT);
    let judge = |node: &NodeState| search.refuses(node).map_or_else(|| Ok(search.score(node)), Err);
    let mut all: Vec<_> = view.nodes().map(|node| (node.info.id, judge(node))).collect();
    all.sort_by_key(|(node, verdict)| (Reverse(verdict.ok()), *node));
    all
}

/// The reason why this node cannot take the VM, if there is one.
pub fn refuses(view: &View, request: &Request<'_>, node: NodeId) -> Option<Reason> {
    let search = Search::new(view, request, Weights::DEFAULT);
    view.node(node).map_or(Some(Reason::Down), |node| search.refuses(node))
}

/// How good a node is for a VM, if it can take it. Higher is better.
pub fn score(view: &View, request: &Request<'_>, node: NodeId) -> i64 {
    view.node(node).map_or(i64::MIN, |node| Search::new(view, request, Weights::DEFAULT).score(node))
}

#[cfg(test)]
#[path = "place_test.rs"]
mod tests;
