//! Asks all other nodes the same question at once, and lists those that did not answer in time.

use std::time::Duration;

use futures::StreamExt;
use http::{Method, StatusCode};
use serde::de::DeserializeOwned;

use super::Api;
use crate::member_client::Question;
use crate::state::{NodeId, NodeRecord};

/// Longest wait for the answer of another node.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// Maximum length of an answer: the numbers of 10,000 VMs take 5 MB.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// Maximum number of nodes that are asked at once.
const NODES_AT_ONCE: usize = 64;

impl Api {
    /// Sends `GET path` to all other nodes, or only to one, and returns their answers in the order of the
    /// nodes, and the names of those that did not answer.
    pub(crate) async fn ask_others<T: DeserializeOwned>(
        &self,
        only: Option<NodeId>,
        path: &str,
    ) -> (Vec<T>, Vec<String>) {
        self.ask_those(move |node| only.is_none_or(|only| only == node.id), path).await
    }

    /// The same for the other nodes that meet a condition.
    pub(crate) async fn ask_those<T: DeserializeOwned>(
        &self,
        is_asked: impl Fn(&NodeRecord) -> bool,
        path: &str,
    ) -> (Vec<T>, Vec<String>) {
        let nodes: Vec<(NodeId, String)> = {
            let state = self.consensus.replica().state();
            let others = state.nodes().filter(|node| node.id != self.consensus.node());
            let wanted = others.filter(|node| is_asked(node));
            wanted.map(|node| (node.id, node.name.clone())).collect()
        };
        let asked = nodes.into_iter().map(|(node, name)| async move {
            tokio::time::timeout(ANSWER_MAX, self.ask_node(node, path)).await.ok().flatten().ok_or(name)
        });
        let answers: Vec<_> = futures::stream::iter(asked).buffered(NODES_AT_ONCE).collect().await;
        let (mut values, mut unanswered) = (Vec::new(), Vec::new());
        for answer in answers {
            match answer {
                Ok(value) => values.push(value),
                Err(name) => unanswered.push(name),
            }
        }
        (values, unanswered)
    }

    /// Sends a request without a body to all other nodes, and ignores their answers and failures.
    pub(crate) async fn tell_others(&self, method: Method, path: &str) {
        let mut nodes: Vec<NodeId> = self.consensus.replica().state().nodes().map(|node| node.id).collect();
        nodes.retain(|node| *node != self.consensus.node());
        let method = &method;
        let tell = |node| async move {
            let told = self.exchange("this is for", node, Question::new(method.clone(), path));
            drop(tokio::time::timeout(ANSWER_MAX, told).await);
        };
        futures::stream::iter(nodes).for_each_concurrent(NODES_AT_ONCE, tell).await;
    }

    async fn ask_node<T: DeserializeOwned>(&self, node: NodeId, path: &str) -> Option<T> {
        let response =
            self.exchange("this is known to", node, Question::new(Method::GET, path)).await.ok()?;
        let answered = response.status() == StatusCode::OK;
        let bytes = response.bytes(ANSWER_BYTES_MAX).await.ok()?;
        serde_json::from_slice(&bytes).ok().filter(|_| answered)
    }
}
