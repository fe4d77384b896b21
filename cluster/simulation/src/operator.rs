//! An operator who adds, cordons, drains and removes nodes, moves VMs and changes a quota during faults, and
//! who does not always get a reply. A node that has lost its state is replaced by a new one on the same host.

use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use blixard_api::{MoveId, VmId};
use blixard_node::state::{NodeId, State};
use serde_json::json;
use tokio::time::Instant;

use crate::clients::{Client, vm_path};
use crate::dice::Dice;
use crate::member::Request;
use crate::world::{Place, World};

/// Most members of the cluster.
const NODES_MAX: usize = 6;
/// Fewest members, and fewest members that take VMs. Two usually have room for all VMs of the clients.
const NODES_MIN: usize = 2;
/// In how many of 1000 steps the operator tries to replace a node that has lost its state.
const REPLACES_PER_MILLE: u64 = 300;
/// Longest wait for a reply.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// What an operator does.
#[derive(Debug, Clone, Copy)]
enum Action {
    Add,
    Cordon(NodeId),
    Drain(NodeId),
    Uncordon(NodeId),
    Remove(NodeId),
}

/// The operator of one run.
pub struct Operator {
    dice: Dice,
    per_mille: u64,
    /// Random numbers for quotas.
    quotas: Dice,
    /// Random numbers for moves.
    moves: Dice,
    /// Random numbers for the replacement of a node that has lost its state.
    replacements: Dice,
    /// Removed nodes whose processes still have to be ended.
    leaving: Vec<(Instant, NodeId)>,
}

impl Operator {
    /// The seed decides how busy the operator is. The random numbers are separate from those of other parts.
    pub fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed ^ 0x6f70_6572_6174_6f72);
        let per_mille = dice.pick(&[0, 60, 200]).unwrap_or(60);
        Self {
            dice,
            per_mille,
            quotas: Dice::new(seed ^ 0x0071_756f_7461_735f),
            moves: Dice::new(seed ^ 0x006d_6f76_6573_5f5f),
            replacements: Dice::new(seed ^ 0x7265_706c_6163_655f),
            leaving: Vec::new(),
        }
    }

    /// Does something, with some probability.
    pub async fn act(&mut self, world: &mut World) {
        let Some(state) = self.follow(world).await else { return };
        if let Some(action) = Self::replace(world).filter(|_| self.replacements.chance(REPLACES_PER_MILLE)) {
            self.take(world, &state, action).await;
        }
        if self.quotas.chance(self.per_mille / 2) {
            self.set_quota(world).await;
        }
        if self.moves.chance(self.per_mille * 3) {
            self.migrate(world, &state).await;
        }
        if !self.dice.chance(self.per_mille) {
            return;
        }
        let is_whole = |place: &Place| !place.rotten && (!place.lost || place.removed);
        let Some(action) = self.choose(&state, world.places.values().all(is_whole)) else {
            return;
        };
        world.trace.note(format_args!("operator: {action:?}"));
        self.take(world, &state, action).await;
    }

    /// Begins to move a VM, or cancels a move.
    async fn migrate(&mut self, world: &World, state: &State) {
        let dice = &mut self.moves;
        let unfinished: Vec<MoveId> = state.unfinished_moves().map(|record| record.id).collect();
        let vms: Vec<VmId> = state.vms().map(|vm| vm.id).collect();
        let request = match (dice.pick(&unfinished).filter(|_| dice.chance(200)), dice.pick(&vms)) {
            (Some(id), _) => Request::new(Method::POST, format!("/v1/projects/default/moves/{id}:cancel")),
            (None, Some(vm)) => {
                let id = VmId::from_parts(1_795_000_000_000, dice.next().into());
                let body =
                    json!({ "id": id, "restart": dice.pick(&["never", "if_needed", "if_needed", "always"]) });
                Request::new(Method::POST, format!("{}:migrate", vm_path(&vm.to_string()))).with(body)
            }
            (None, None) => return,
        };
        let Some(some) = world.some() else { return };
        let path = request.path.clone();
        let answer = tokio::time::timeout(ANSWER_MAX, some.ask(request, &world.trace)).await;
        let status = answer.map_or_else(|error| error.to_string(), |result| result.summary());
        world.trace.note(format_args!("operator: {path}: {status}"));
    }

    /// Sets a quota for the number of VMs. If there are more VMs already, it is refused.
    async fn set_quota(&mut self, world: &World) {
        let quota = match self.quotas.within(0..=9) {
            0..=2 => json!({}),
            vms => json!({ "vms": vms }),
        };
        let Some(some) = world.some() else { return };
        let request = Request::new(Method::PUT, "/v1/projects/default/quota".to_owned()).with(quota.clone());
        let answer = tokio::time::timeout(ANSWER_MAX, some.ask(request, &world.trace)).await;
        let status = match answer {
            Ok(result) => result.summary(),
            Err(error) => error.to_string(),
        };
        world.trace.note(format_args!("operator: quota {quota}: {status}"));
    }

    /// The next step to replace a node that has lost its state, if there is one.
    fn replace(world: &World) -> Option<Action> {
        let lost = world.places.iter().find(|(_, place)| place.lost && !place.removed);
        lost.map(|(node, _)| Action::Remove(*node)).or((!world.vacant.is_empty()).then_some(Action::Add))
    }

    /// Replaces a node that has lost its state; `client` deletes what prevents that. Uncordons a node that
    /// takes no VMs. Returns whether there is nothing left to do; call it until then.
    pub async fn tidy(&mut self, world: &mut World, client: &mut Client) -> bool {
        self.leaving.iter_mut().for_each(|(at, _)| *at = Instant::now());
        let Some(state) = self.follow(world).await else { return false };
        if let Some(action) = Self::replace(world) {
            if let Action::Remove(node) = action {
                client.clear(&state, node).await;
            }
            self.take(world, &state, action).await;
            return false;
        }
        let kept = state.nodes().find(|node| node.cordoned || node.offer.drain_grace_ms.is_some());
        if let Some(node) = kept {
            self.take(world, &state, Action::Uncordon(node.id)).await;
        }
        kept.is_none() && self.leaving.is_empty()
    }

    /// Follows the membership in the newest state of any node. A removed node is ended after a while. An
    /// added node is started, even if the request to add it got no reply.
    async fn follow(&mut self, world: &mut World) -> Option<State> {
        let nodes = world.running.all().into_iter().map(|member| member.consensus);
        let newest = nodes.max_by_key(|node| node.replica().state().revision())?;
        let state = newest.replica().state().clone();
        let sets = newest.electorate().sets;
        for (node, place) in &mut world.places {
            // `node rm` says to keep a node while it votes. This operator does so only if there is no
            // majority without it.
            let is_needed = sets.iter().any(|voters| voters.len() < 3 && voters.contains(node));
            let is_removed = place.since <= state.revision() && state.node(*node).is_none();
            if !place.removed && is_removed && !is_needed {
                place.removed = true;
                if place.lost {
                    world.vacant.push(Arc::clone(&place.machine.host));
                }
                world.trace.note(format_args!("{node} is removed"));
                self.leaving.push((Instant::now() + self.dice.millis(0..=5_000), *node));
            }
        }
        let due = |(at, _): &(Instant, NodeId)| *at <= Instant::now();
        for (_, node) in self.leaving.extract_if(.., |leaving| due(leaving)) {
            world.kill(node, false, Duration::ZERO);
        }
        let new: Vec<NodeId> =
            state.nodes().map(|node| node.id).filter(|node| !world.places.contains_key(node)).collect();
        for node in new {
            world.add_place(node, state.revision());
            world.start(node, false).await;
        }
        Some(state)
    }

    /// Chooses an action. `whole`: no node has damaged files.
    fn choose(&mut self, state: &State, whole: bool) -> Option<Action> {
        let all: Vec<NodeId> = state.nodes().map(|node| node.id).collect();
        let resting: Vec<NodeId> = state.nodes().filter(|node| node.cordoned).map(|node| node.id).collect();
        let draining: Vec<NodeId> =
            state.nodes().filter(|node| node.offer.drain_grace_ms.is_some()).map(|node| node.id).collect();
        let spare = all.len().saturating_sub(resting.len()) > NODES_MIN;
        match self.dice.within(0..=9) {
            0..=2 if all.len() < NODES_MAX => Some(Action::Add),
            3..=4 if spare => self.dice.pick(&all).map(Action::Drain),
            5 if spare => self.dice.pick(&all).map(Action::Cordon),
            6 => self.dice.pick(&resting).map(Action::Uncordon),
            // Do not remove a node while another one has lost its data.
            7..=9 if all.len() > NODES_MIN && whole => self.dice.pick(&draining).map(Action::Remove),
            _ => None,
        }
    }

    async fn take(&mut self, world: &mut World, state: &State, action: Action) {
        let (method, node, verb, body) = match action {
            Action::Add => {
                let added = tokio::time::timeout(ANSWER_MAX, world.admit()).await;
                if let Ok(Ok(node)) = added {
                    world.start(node, false).await;
                }
                return;
            }
            Action::Cordon(node) => (Method::POST, node, ":cordon", None),
            Action::Uncordon(node) => (Method::POST, node, ":uncordon", None),
            // Simulated images have no content, so a removal would wait for their copies for ever.
            Action::Remove(node) => (Method::DELETE, node, "?force=true", None),
            Action::Drain(node) => {
                let grace_ms = self.dice.pick(&[0, 300, 2_000]).unwrap_or(0);
                (Method::POST, node, ":drain", Some(json!({ "grace_ms": grace_ms })))
            }
        };
        let Some((record, some)) = state.node(node).zip(world.some()) else { return };
        let request = Request { body, ..Request::new(method, format!("/v1/nodes/{}{verb}", record.name)) };
        let answer = match tokio::time::timeout(ANSWER_MAX, some.ask(request, &world.trace)).await {
            Ok(result) => result.summary(),
            Err(error) => error.to_string(),
        };
        world.trace.note(format_args!("operator: {action:?}: {answer}"));
    }
}
