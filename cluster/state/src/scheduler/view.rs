//! The cluster as the scheduler sees it: nodes with the VMs placed on them, in order of fullness, and members
//! of groups by failure domain. The view is updated VM by VM. A clone shares all nodes and groups, and costs
//! as much as copying a few thousand pointers, so any number of planners can work on snapshots.

use core::hash::Hasher;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use blixard_api::placement::{AntiAffinity, Scope};
use blixard_api::{ProjectName, ProjectStr, VmId};

use super::model::{NodeId, NodeInfo, Placed, Request, Size};
use super::node::NodeState;

/// Number of parts into which groups are split, so that a change after a snapshot copies only few of them.
const SHARDS: usize = 64;

/// Members of a group in one failure domain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Members {
    all: u32,
    /// Members with a hard anti-affinity of exactly this scope.
    hard: u32,
}

/// Members of a group by scope and failure domain.
#[derive(Debug, Clone, Default)]
struct Group {
    by_scope: [HashMap<u32, Members>; 4],
    /// How many members have a hard anti-affinity of each scope.
    hard: [u32; 4],
}

type GroupKey = (ProjectName, String);
type Shard = Arc<BTreeMap<GroupKey, Arc<Group>>>;

/// The cluster as the scheduler sees it.
#[derive(Debug, Clone)]
pub struct View {
    /// All nodes, in no particular order.
    nodes: Vec<Arc<NodeState>>,
    index: BTreeMap<NodeId, usize>,
    /// Nodes that take VMs, by fullness, number of the node and index in `nodes`.
    order: BTreeSet<(u16, NodeId, usize)>,
    groups: Vec<Shard>,
    /// Numbers of the failure domains.
    domains: Arc<BTreeMap<(Scope, String), u32>>,
    /// Numbers of the classes, by what their nodes have in common.
    classes: Arc<BTreeMap<ClassKey, u32>>,
    /// How many nodes have each cost, amount of processors and amount of memory.
    costs: BTreeMap<u32, usize>,
    cpus: BTreeMap<u64, usize>,
    memories: BTreeMap<u64, usize>,
    /// How many nodes take VMs and have a working agent.
    working: usize,
    /// The nodes whose VMs reach each other.
    mesh: Arc<BTreeSet<NodeId>>,
    /// See [`Self::reserved`].
    reserved: Arc<BTreeMap<NodeId, u16>>,
}

type ClassKey = (String, u32);

impl Default for View {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            index: BTreeMap::new(),
            order: BTreeSet::new(),
            groups: vec![Arc::default(); SHARDS],
            domains: Arc::default(),
            classes: Arc::default(),
            costs: BTreeMap::new(),
            cpus: BTreeMap::new(),
            memories: BTreeMap::new(),
            working: 0,
            mesh: Arc::default(),
            reserved: Arc::default(),
        }
    }
}

/// Counts one more, or one less, of this value.
fn tally<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K, come: bool) {
    if come {
        *counts.entry(key).or_default() += 1;
    } else if let Some(count) = counts.get_mut(&key) {
        *count = count.saturating_sub(1);
        if *count == 0 {
            counts.remove(&key);
        }
    }
}

fn shard(project: &ProjectStr, group: &str) -> usize {
    let mut hasher = fnv::FnvHasher::default();
    for part in [project, "\0", group] {
        hasher.write(part.as_bytes());
    }
    usize::try_from(hasher.finish() % (SHARDS as u64)).unwrap_or(0)
}

impl View {
    /// All nodes, in no particular order.
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<NodeState>> {
        self.nodes.iter()
    }

    /// A node.
    pub fn node(&self, id: NodeId) -> Option<&Arc<NodeState>> {
        self.nodes.get(*self.index.get(&id)?)
    }

    /// Number of nodes.
    pub fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Whether some node that takes VMs has a working agent. If so, VMs stay away from nodes whose agent does
    /// not work. If not, they are placed anyway and wait for an agent.
    pub fn has_agents(&self) -> bool {
        self.working > 0
    }

    /// Whether the mesh connects any nodes.
    pub fn has_mesh(&self) -> bool {
        self.mesh.len() > 1
    }

    /// Whether there is a mesh, and this node is not in it.
    pub fn is_outside_mesh(&self, node: NodeId) -> bool {
        self.has_mesh() && !self.mesh.contains(&node)
    }

    /// Records whether a node is in the mesh.
    pub fn set_in_mesh(&mut self, node: NodeId, is_in: bool) {
        let mesh = Arc::make_mut(&mut self.mesh);
        if is_in {
            mesh.insert(node);
        } else {
            mesh.remove(&node);
        }
    }

    /// The lowest priority of the VMs that a node takes. It is above 0 while moves make room there for a VM.
    pub fn reserved(&self, node: NodeId) -> u16 {
        self.reserved.get(&node).copied().unwrap_or(0)
    }

    /// Sets that priority.
    pub fn set_reserved(&mut self, node: NodeId, priority: u16) {
        if priority != self.reserved(node) {
            let reserved = Arc::make_mut(&mut self.reserved);
            reserved.remove(&node);
            reserved.extend((priority > 0).then_some((node, priority)));
        }
    }

    /// Number of classes ever seen.
    pub fn class_count(&self) -> usize {
        self.classes.len()
    }

    /// Nodes that take VMs and are at most this full, emptiest first.
    pub fn by_fullness(&self, most: u16) -> impl DoubleEndedIterator<Item = (u16, &Arc<NodeState>)> {
        let range = self.order.range(..=(most, NodeId(u64::MAX), usize::MAX));
        range.filter_map(|(fullness, _, at)| Some((*fullness, self.nodes.get(*at)?)))
    }

    /// The most processors and memory that any node has for VMs. Disk is not counted and always 0.
    pub fn largest(&self) -> Size {
        let most = |sizes: &BTreeMap<u64, usize>| sizes.last_key_value().map_or(0, |(size, _)| *size);
        Size { cpu_milli: most(&self.cpus), memory_mib: most(&self.memories), ..Size::default() }
    }

    /// Least and greatest cost of a node.
    pub fn costs(&self) -> (u32, u32) {
        let end = |entry: Option<(&u32, &usize)>| entry.map_or(0, |(cost, _)| *cost);
        (end(self.costs.first_key_value()), end(self.costs.last_key_value()))
    }

    /// Adds a node, or replaces its properties.
    pub fn set_node(&mut self, info: NodeInfo) {
        let domains = Scope::ALL.map(|scope| self.domain(scope, &info));
        let class = self.class_of(&info);
        self.tally_node(&info, true);
        match self.index.get(&info.id).copied() {
            Some(at) => {
                let Some(before) = self.nodes.get(at).cloned() else { return };
                self.tally_node(&before.info, false);
                self.unorder(at);
                // The failure domains may have changed: group members move with their node.
                let moved = before.domains != domains;
                if moved {
                    before.vms.values().for_each(|vm| self.count(vm, before.domains, false));
                    before.vms.values().for_each(|vm| self.count(vm, domains, true));
                }
                if let Some(node) = self.nodes.get_mut(at) {
                    let node = Arc::make_mut(node);
                    node.info = info;
                    node.domains = domains;
                    node.class = class;
                }
                self.reorder(at);
            }
            None => {
                let at = self.nodes.len();
                self.index.insert(info.id, at);
                self.nodes.push(Arc::new(NodeState {
                    info,
                    used: Size::default(),
                    used_accelerators: BTreeMap::new(),
                    vms: BTreeMap::new(),
                    by_priority: BTreeMap::new(),
                    domains,
                    class,
                }));
                self.reorder(at);
            }
        }
    }

    /// Removes a node with all VMs placed on it.
    pub fn remove_node(&mut self, id: NodeId) {
        let Some(at) = self.index.get(&id).copied() else { return };
        let Some(node) = self.nodes.get(at).cloned() else { return };
        node.vms.values().for_each(|vm| self.count(vm, node.domains, false));
        self.tally_node(&node.info, false);
        self.unorder(at);
        let last = self.nodes.len().saturating_sub(1);
        if at != last {
            self.unorder(last);
        }
        self.index.remove(&id);
        self.set_in_mesh(id, false);
        self.nodes.swap_remove(at);
        if let Some(moved) = self.nodes.get(at).map(|node| node.info.id) {
            self.index.insert(moved, at);
            self.reorder(at);
        }
    }

    /// Puts a VM on a node, or replaces it if it is there already. Has no effect if there is no such node.
    pub fn put(&mut self, node: NodeId, vm: Placed) {
        let Some(at) = self.index.get(&node).copied() else { return };
        // Most changes of a VM leave its room as it is.
        if self.nodes.get(at).and_then(|node| node.vms.get(&vm.id)).is_some_and(|known| **known == vm) {
            return;
        }
        self.take(node, vm.id);
        self.unorder(at);
        let vm = Arc::new(vm);
        let mut domains = [0; 4];
        if let Some(node) = self.nodes.get_mut(at) {
            let node = Arc::make_mut(node);
            node.add(&vm);
            domains = node.domains;
        }
        self.count(&vm, domains, true);
        self.reorder(at);
    }

    /// Takes a VM off a node. Returns false if it was not there.
    pub fn take(&mut self, node: NodeId, vm: VmId) -> bool {
        let Some(at) = self.index.get(&node).copied() else { return false };
        if !self.nodes.get(at).is_some_and(|node| node.vms.contains_key(&vm)) {
            return false;
        }
        self.unorder(at);
        let taken = self.nodes.get_mut(at).and_then(|node| {
            let node = Arc::make_mut(node);
            Some((node.take(vm)?, node.domains))
        });
        if let Some((vm, domains)) = taken {
            self.count(&vm, domains, false);
        }
        self.reorder(at);
        true
    }

    /// The groups of a request, for checking one node after another.
    pub fn neighbours<'a>(&'a self, request: &'a Request<'_>) -> Neighbours<'a> {
        let known = |wanted: Cow<'a, AntiAffinity>| {
            let shard = self.groups.get(shard(request.project, &wanted.group))?;
            let group = shard.get(&(request.project.to_owned(), wanted.group.clone()))?;
            Some((wanted, group.as_ref()))
        };
        let stated = request.placement.anti_affinity.iter().map(Cow::Borrowed);
        Neighbours {
            groups: stated.chain(request.member.group().map(Cow::Owned)).filter_map(known).collect(),
        }
    }

    fn domain(&mut self, scope: Scope, info: &NodeInfo) -> u32 {
        // By number, because a node can be renamed.
        let name = match scope {
            Scope::Node => info.id.to_string(),
            _ => info.label(scope.name()).unwrap_or_default().to_owned(),
        };
        let key = (scope, name);
        if let Some(number) = self.domains.get(&key) {
            return *number;
        }
        let number = u32::try_from(self.domains.len()).unwrap_or(u32::MAX);
        Arc::make_mut(&mut self.domains).insert(key, number);
        number
    }

    fn class_of(&mut self, info: &NodeInfo) -> u32 {
        let key = (format!("{:?} {:?} {:?}", info.arch, info.labels, info.taints), info.cost);
        if let Some(number) = self.classes.get(&key) {
            return *number;
        }
        let number = u32::try_from(self.classes.len()).unwrap_or(u32::MAX);
        Arc::make_mut(&mut self.classes).insert(key, number);
        number
    }

    fn tally_node(&mut self, info: &NodeInfo, come: bool) {
        tally(&mut self.costs, info.cost, come);
        // A node that has not reported its capacity counts as one without room.
        let room = info.room.unwrap_or_default();
        tally(&mut self.cpus, room.cpu_milli, come);
        tally(&mut self.memories, room.memory_mib, come);
        if info.takes() && !info.agentless {
            self.working = if come { self.working.saturating_add(1) } else { self.working.saturating_sub(1) };
        }
    }

    fn unorder(&mut self, at: usize) {
        let Some(node) = self.nodes.get(at) else { return };
        self.order.remove(&(node.fullness(), node.info.id, at));
    }

    fn reorder(&mut self, at: usize) {
        let Some(node) = self.nodes.get(at) else { return };
        if node.info.takes() {
            self.order.insert((node.fullness(), node.info.id, at));
        }
    }

    fn count(&mut self, vm: &Placed, domains: [u32; 4], come: bool) {
        let add = |number: &mut u32| {
            *number = if come { number.saturating_add(1) } else { number.saturating_sub(1) };
        };
        for wanted in &vm.groups {
            let Some(shard) = self.groups.get_mut(shard(&vm.project, &wanted.group)) else { continue };
            let shard = Arc::make_mut(shard);
            let key = (vm.project.clone(), wanted.group.clone());
            let group = Arc::make_mut(shard.entry(key.clone()).or_default());
            let mut left = false;
            let of_scopes = Scope::ALL.iter().zip(&mut group.by_scope).zip(&mut group.hard).zip(domains);
            for (((scope, by_domain), hard), domain) in of_scopes {
                let members = by_domain.entry(domain).or_default();
                add(&mut members.all);
                if *scope == wanted.scope && !wanted.soft {
                    add(&mut members.hard);
                    add(hard);
                }
                if *members == Members::default() {
                    by_domain.remove(&domain);
                }
                left |= !by_domain.is_empty();
            }
            if !left {
                shard.remove(&key);
            }
        }
    }
}

/// The groups that a request is a member of.
pub struct Neighbours<'a> {
    groups: Vec<(Cow<'a, AntiAffinity>, &'a Group)>,
}

impl Neighbours<'_> {
    /// Whether a member is too near, by the hard anti-affinity of the request or of that member.
    pub fn forbid(&self, domains: [u32; 4]) -> bool {
        self.groups.iter().any(|(wanted, group)| {
            let of_scopes = Scope::ALL.iter().zip(&group.by_scope).zip(group.hard).zip(domains);
            of_scopes.into_iter().any(|(((scope, by_domain), hard), domain)| {
                let ours = *scope == wanted.scope && !wanted.soft;
                (ours || hard > 0)
                    && by_domain.get(&domain).is_some_and(|m| m.hard > 0 || (ours && m.all > 0))
            })
        })
    }

    /// How many members are nearer than the soft anti-affinities of the request prefer.
    pub fn crowd(&self, domains: [u32; 4]) -> u32 {
        let of = |(wanted, group): &(Cow<'_, AntiAffinity>, &Group)| {
            let of_scopes = Scope::ALL.iter().zip(&group.by_scope).zip(domains);
            let near = of_scopes.into_iter().find(|((scope, _), _)| **scope == wanted.scope);
            near.and_then(|((_, by_domain), domain)| by_domain.get(&domain)).map_or(0, |members| members.all)
        };
        self.groups.iter().filter(|(wanted, _)| wanted.soft).map(of).fold(0, u32::saturating_add)
    }
}
