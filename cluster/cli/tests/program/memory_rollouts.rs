//! The rollouts of the node that keeps its VMs in memory. It advances them with the code of a real leader.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::Client;
use blixard_api::client::Host;
use blixard_api::rollout::progress::{HistoryChange, Order, Progress};
use blixard_api::rollout::{RolloutView, StartRollout};
use blixard_workflow::run::Runner;
use serde_json::{Value, json};

use super::memory_node::Node;

pub struct Rollout {
    order: Order,
    progress: Progress,
    has_ended: bool,
    is_reported: bool,
}

impl Rollout {
    /// The view without the first `seen` steps.
    pub fn view(&self, seen: usize) -> RolloutView {
        let Self { order, progress, has_ended, is_reported } = self;
        RolloutView {
            id: 1,
            version: 1,
            goal: order.goal,
            digest: order.application.digest(),
            started_at_ms: 1,
            ended_at_ms: has_ended.then_some(2),
            error: progress.error.clone(),
            step_count: progress.steps.as_ref().map_or(0, Vec::len),
            finished: progress.finished().skip(seen).map(|(step, result)| step.view(Some(result))).collect(),
            current: vec![],
            awaits_client: false,
            reported: *is_reported,
            repair_error: None,
        }
    }
}

/// The reply to a request about a rollout. `None` for other requests.
pub fn answer(node: &Arc<Mutex<Node>>, socket: &Path, request: &str) -> Option<Value> {
    let path = request
        .split_whitespace()
        .nth(1)
        .filter(|path| path.contains("/applications/") && path.contains(':'))?;
    let (body, mut state) = (request.split_once("\r\n\r\n").unwrap().1, node.lock().unwrap());
    if let Ok(StartRollout { goal, application: Some(application), options }) = serde_json::from_str(body) {
        let trials = state.rollout.take().map(|last| last.progress.trials).unwrap_or_default();
        let (order, progress) =
            (Order { goal, application, options }, Progress { trials, ..Progress::default() });
        state.rollout = Some(Rollout { order, progress, has_ended: false, is_reported: false });
        let (node, host) = (Arc::clone(node), Host::Unix(socket.to_owned()));
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(carry_out(&node, &Client::new(host)));
        });
    }
    let rollout = state.rollout.as_mut().unwrap();
    rollout.is_reported |= rollout.has_ended && !body.is_empty();
    let seen = path.split(['?', '&']).find_map(|part| part.strip_prefix("from=")?.parse().ok());
    let view = rollout.view(seen.unwrap_or(0));
    drop(state);
    // The client expects that a read waits for a change, and asks again at once.
    std::thread::sleep(Duration::from_millis(1));
    Some(json!(view))
}

async fn carry_out(node: &Mutex<Node>, client: &Client) {
    let stored = || node.lock().unwrap().rollout.as_ref().map(|it| (it.order.clone(), it.progress.clone()));
    while let Some((order, progress)) = stored() {
        let advance = Runner::new(client, "default".into(), &order).advance(&progress).await;
        let mut state = node.lock().unwrap();
        match &advance.history {
            Some(HistoryChange::Keep(new)) => {
                state.revisions.retain(|known| known["complete"] == true && known["content"] != new.content);
                state
                    .revisions
                    .insert(0, json!({ "at_ms": 1, "complete": new.complete, "content": new.content }));
            }
            Some(HistoryChange::Forget) => state.revisions.clear(),
            None => {}
        }
        let rollout = state.rollout.as_mut().unwrap();
        rollout.progress.apply(&advance);
        rollout.has_ended = advance.has_ended;
        if advance.has_ended {
            return;
        }
    }
}
