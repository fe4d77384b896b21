//! Decides which nodes take published ports for others.

use crate::{NodeId, NodeRecord, State};

/// Most edge nodes that the cluster chooses by itself. Each costs every host a policy rule, and the kernel
/// searches these rules one by one.
const CHOSEN_MAX: usize = 64;
/// The label with which an operator chooses them in a larger cluster.
const LABEL: &str = "edge";

/// Which nodes are edges.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Edges {
    #[default]
    All,
    /// Those that joined before this one. So a new node closes no port.
    Before(NodeId),
    Labelled,
}

fn is_labelled(node: &NodeRecord) -> bool {
    let label = node.offer.policy.labels.get(LABEL).or_else(|| node.labels.get(LABEL));
    label.is_some_and(|value| value != "false")
}

impl State {
    /// Whether a node takes published ports for others.
    pub fn is_edge(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|record| match self.edges {
            Edges::All => true,
            Edges::Before(other) => node < other,
            Edges::Labelled => is_labelled(record),
        })
    }

    /// Follows a change of the nodes or their labels.
    pub(crate) fn choose_edges(&mut self) {
        let first_extra = self.nodes.keys().nth(CHOSEN_MAX).copied();
        self.edges = match first_extra {
            None => Edges::All,
            Some(_) if self.nodes().any(|node| is_labelled(node)) => Edges::Labelled,
            Some(node) => Edges::Before(node),
        };
    }
}
