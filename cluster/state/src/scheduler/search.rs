//! Filters and scores the nodes for one request.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use blixard_api::placement::{Scope, Strategy, TaintEffect};

use super::model::{Data, NodeId, Reason, Request, counted_for};
use super::node::{FULL, NodeState};
use super::view::{Neighbours, View};

/// The weights of the scores. Each score is 0 to 1000 before weighting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Weights {
    /// Fullness (pack) or emptiness (spread); at least 1.
    pub fill: i64,
    /// The node has the image.
    pub image: i64,
    /// Low cost: the most expensive node gets 0.
    pub cost: i64,
    /// Nearness to the data.
    pub data: i64,
    /// Subtracted for each member of a group that is nearer than preferred, up to 10 members.
    pub crowd: i64,
    /// Subtracted for each `prefer-no-schedule` taint that is not tolerated, up to 10 taints.
    pub taint: i64,
}

impl Weights {
    /// The weights that nodes use.
    pub const DEFAULT: Self = Self { fill: 4, image: 2, cost: 2, data: 4, crowd: 8, taint: 8 };
}

/// The highest score before weighting.
const ONE: i64 = 1000;
/// Subtracted for a node outside the mesh. It outweighs all other scores.
const OUTSIDE_MESH: i64 = 1000 * ONE;

/// The search for one request in one view.
pub(super) struct Search<'a> {
    view: &'a View,
    pub(super) request: &'a Request<'a>,
    weights: Weights,
    neighbours: Neighbours<'a>,
    /// Its accelerators and devices.
    counted: Cow<'a, BTreeMap<String, u32>>,
    /// Failure domains of the nodes near which the VM should be, because of its data.
    near: Vec<[u32; 4]>,
    least_cost: u32,
    most_cost: u32,
}

/// What is the same for all nodes of a class.
#[derive(Clone, Copy)]
struct ClassVerdict {
    pub(super) refused: Option<Reason>,
    /// Score of cost and taints.
    score: i64,
}

impl<'a> Search<'a> {
    pub(super) fn new(view: &'a View, request: &'a Request<'a>, weights: Weights) -> Self {
        let near = match request.data {
            Data::Near(nodes) => {
                nodes.iter().filter_map(|node| view.node(*node)).map(|node| node.domains).collect()
            }
            _ => Vec::new(),
        };
        let (least_cost, most_cost) = view.costs();
        let neighbours = view.neighbours(request);
        let counted = counted_for(request.placement);
        Self { view, request, weights, neighbours, counted, near, least_cost, most_cost }
    }

    /// The first constraint that refuses this node.
    pub(super) fn refuses(&self, node: &NodeState) -> Option<Reason> {
        if !node.info.up {
            return Some(Reason::Down);
        }
        if node.info.cordoned {
            return Some(Reason::Cordoned);
        }
        if self.request.avoid.contains(&node.info.id) {
            return Some(Reason::Avoided);
        }
        self.class_refuses(node).or_else(|| self.own_refuses(node)).or_else(|| self.full(node))
    }

    /// Constraints that are the same for all nodes of a class, except those on the name.
    fn class_refuses(&self, node: &NodeState) -> Option<Reason> {
        let placement = self.request.placement;
        if placement.arch != node.info.arch {
            return Some(Reason::Arch);
        }
        let broken = placement.constraints.iter().position(|c| !c.holds(node.info.label(&c.key)));
        if let Some(number) = broken {
            return Some(Reason::Constraint(number));
        }
        let bad = |taint: &&blixard_api::placement::Taint| {
            taint.effect == TaintEffect::NoSchedule
                && !placement.tolerations.iter().any(|toleration| toleration.covers(taint))
        };
        node.info.taints.iter().find(bad).map(|_| Reason::Taint)
    }

    /// Constraints that differ from node to node, except room.
    fn own_refuses(&self, node: &NodeState) -> Option<Reason> {
        if matches!(self.request.data, Data::Only(nodes) if !nodes.contains(&node.info.id)) {
            return Some(Reason::Data);
        }
        if matches!(self.request.data, Data::Storages(all) if !all.iter().all(|it| node.info.storages.contains(it)))
        {
            return Some(Reason::Storage);
        }
        // A VM can follow its data or its constraints to such a node, where its application may be.
        let is_bound =
            matches!(self.request.data, Data::Only([_])) || !self.request.placement.constraints.is_empty();
        if !is_bound && self.lacks_mesh(node) {
            return Some(Reason::Mesh);
        }
        self.neighbours.forbid(node.domains).then_some(Reason::AntiAffinity)
    }

    fn lacks_mesh(&self, node: &NodeState) -> bool {
        self.request.member.needs_mesh && self.view.is_outside_mesh(node.info.id)
    }

    fn full(&self, node: &NodeState) -> Option<Reason> {
        if self.request.placement.priority < self.view.reserved(node.info.id) {
            return Some(Reason::Reserved);
        }
        if node.info.agentless && self.view.has_agents() {
            return Some(Reason::Agent);
        }
        if node.info.has_full_disk {
            return Some(Reason::FullDisk);
        }
        if !node.has_accelerators(&self.counted) {
            return Some(Reason::Accelerators);
        }
        if node.info.room.is_none() {
            return Some(Reason::UnknownCapacity);
        }
        node.short_of(self.request.size, super::model::Size::default()).map(Reason::Room)
    }

    /// Whether the node is refused only because other VMs use its room or devices.
    pub(super) fn refused_by_others(&self, node: &NodeState) -> bool {
        matches!(self.refuses(node), Some(Reason::Accelerators | Reason::Room(_)))
    }

    fn class_score(&self, node: &NodeState) -> i64 {
        let tolerations = &self.request.placement.tolerations;
        let mild = |taint: &&blixard_api::placement::Taint| {
            taint.effect == TaintEffect::PreferNoSchedule && !tolerations.iter().any(|t| t.covers(taint))
        };
        let taints = i64::try_from(node.info.taints.iter().filter(mild).count()).unwrap_or(i64::MAX).min(10);
        self.cost_score(node.info.cost) - taints * ONE * self.weights.taint
    }

    fn cost_score(&self, cost: u32) -> i64 {
        let dearer = i64::from(self.most_cost.saturating_sub(cost));
        (dearer * ONE).checked_div(i64::from(self.most_cost)).unwrap_or(ONE) * self.weights.cost
    }

    fn fill_score(&self, fullness: u16) -> i64 {
        let fill = match self.request.placement.strategy {
            Strategy::Pack => i64::from(fullness),
            Strategy::Spread | Strategy::Unknown(_) => i64::from(FULL.saturating_sub(fullness)),
        };
        fill * self.weights.fill
    }

    fn own_score(&self, node: &NodeState) -> i64 {
        let image = self.request.image.is_some_and(|image| !node.info.lacks.contains(&image));
        let crowd = i64::from(self.neighbours.crowd(node.domains).min(10));
        i64::from(image) * ONE * self.weights.image + self.data_score(node) * self.weights.data
            - crowd * ONE * self.weights.crowd
            - i64::from(self.lacks_mesh(node)) * OUTSIDE_MESH
    }

    fn data_score(&self, node: &NodeState) -> i64 {
        let nearness = |scope: Scope| match scope {
            Scope::Node => ONE,
            Scope::Rack => 600,
            Scope::Zone => 300,
            Scope::Datacenter | Scope::Unknown(_) => 100,
        };
        let same = |near: &[u32; 4]| {
            let pairs = Scope::ALL.into_iter().zip(near).zip(&node.domains);
            pairs.filter(|((_, a), b)| a == b).map(|((scope, _), _)| nearness(scope)).max().unwrap_or(0)
        };
        self.near.iter().map(same).max().unwrap_or(0)
    }

    /// The score of a node that is possible.
    pub(super) fn score(&self, node: &NodeState) -> i64 {
        self.fill_score(node.fullness()) + self.class_score(node) + self.own_score(node)
    }

    /// Upper bound of the sum of all scores other than fullness.
    fn other_scores_max(&self) -> i64 {
        let image = if self.request.image.is_some() { ONE * self.weights.image } else { 0 };
        let data = if self.near.is_empty() { 0 } else { ONE * self.weights.data };
        self.cost_score(self.least_cost) + image + data
    }

    /// A node that is fuller than this has no room for the request.
    fn fullest_possible(&self) -> u16 {
        // Exact for the largest node, an upper bound for all others.
        let size = self.request.size;
        let largest = self.view.largest();
        let left = |size: u64, all: u64| {
            let share = u128::from(all.saturating_sub(size)) * u128::from(FULL);
            share.checked_div(u128::from(all)).and_then(|share| u16::try_from(share).ok()).unwrap_or(FULL)
        };
        left(size.memory_mib, largest.memory_mib).max(left(size.cpu_milli, largest.cpu_milli))
    }

    /// The best node that is possible. Nodes are visited in order of their score for fullness, and the search
    /// ends when no later one can be better.
    pub(super) fn best(&self) -> Option<NodeId> {
        let range = self.view.by_fullness(self.fullest_possible());
        match self.request.placement.strategy {
            Strategy::Spread | Strategy::Unknown(_) => self.best_of(range),
            Strategy::Pack => self.best_of(range.rev()),
        }
    }

    fn best_of<'v>(
        &self,
        nodes: impl Iterator<Item = (u16, &'v std::sync::Arc<NodeState>)>,
    ) -> Option<NodeId> {
        let most = self.other_scores_max();
        let by_name = self.request.placement.constraints.iter().any(|c| c.key == Scope::Node.name());
        let mut verdicts: Vec<Option<ClassVerdict>> = vec![None; self.view.class_count()];
        let mut best: Option<(i64, Reverse<NodeId>)> = None;
        for (fullness, node) in nodes {
            let fill = self.fill_score(fullness);
            // No later node can reach the best score. One that equals it may still win by its lower number.
            if best.is_some_and(|(score, _)| fill + most < score) {
                break;
            }
            if best.is_some_and(|best| best > (fill + most, Reverse(node.info.id))) {
                continue;
            }
            if self.full(node).is_some() || self.request.avoid.contains(&node.info.id) {
                continue;
            }
            let judge = || ClassVerdict { refused: self.class_refuses(node), score: self.class_score(node) };
            let slot = usize::try_from(node.class()).ok().and_then(|class| verdicts.get_mut(class));
            let verdict = match slot {
                Some(slot) if !by_name => *slot.get_or_insert_with(judge),
                _ => judge(),
            };
            if verdict.refused.is_some() || self.own_refuses(node).is_some() {
                continue;
            }
            let score = fill + verdict.score + self.own_score(node);
            best = best.max(Some((score, Reverse(node.info.id))));
        }
        best.map(|(_, Reverse(node))| node)
    }
}
