//! Derives the routing of one host from the state, and keeps it up to date.
//!
//! Each record contributes a part (`parts.rs`): entries for netd, and needs that make other records
//! contribute. For example, a VM on this host needs routes to the other VMs of its network. A part is derived
//! again only if its record has changed, or a need that it reads has come or gone. No part supports its own
//! needs, so the result does not depend on the order of changes.

mod parts;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::VmId;
use blixard_netd_api::routing::{Entry, Key, MeshIndex};

pub use self::parts::concerns;
use crate::mesh::edges::Edges;
use crate::{NodeId, NodeStatus, RecordKey, State};

/// What one part asks of others. Networks have their full names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// The host has a VM in this network, or one that moves here or has moved away.
    Home(String),
    /// Routes to the whole network.
    Linked(String),
    /// The entry of this network.
    Network(String),
    /// The entries of all linked networks, even on a host without peers. Only their VMs may call services.
    Callers,
    /// Routes to the nic of this VM in this network.
    Route(VmId, String),
    /// The part is derived again when the [`Standing`] of this node changes.
    Standing(NodeId),
}

/// What one record contributes.
#[derive(Debug, Default)]
struct Part {
    entries: Vec<Entry>,
    needs: Vec<Need>,
}

/// The records that have each need.
type Needs = BTreeMap<Need, BTreeSet<RecordKey>>;

/// What a part is derived from.
struct Host<'a> {
    state: &'a State,
    node: NodeId,
    needs: &'a Needs,
}

impl Host<'_> {
    fn has(&self, need: &Need) -> bool {
        self.needs.contains_key(need)
    }
}

/// What parts may read about the node of a VM. Unlike the node's record, it seldom changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Standing {
    /// It is in the zone of the host whose routing this is.
    is_near: bool,
    index: Option<MeshIndex>,
    is_in_mesh: bool,
    is_edge: bool,
    is_behind_nat: bool,
    is_unheard: bool,
    status: NodeStatus,
}

impl Standing {
    fn of(state: &State, node: NodeId, host: NodeId) -> Option<Self> {
        Some(Self {
            is_near: state.share_zone(node, host),
            status: state.node(node)?.offer.status,
            index: state.peer_spec(node).map(|peer| peer.index),
            is_in_mesh: state.is_in_mesh(node),
            is_edge: state.is_edge(node),
            is_behind_nat: state.node(node)?.is_behind_nat(),
            is_unheard: state.is_unheard(node),
        })
    }
}

/// How a routing has changed.
#[derive(Debug, Default)]
pub struct Difference {
    /// New and changed entries.
    pub put: Vec<Entry>,
    /// Entries that no longer exist.
    pub remove: Vec<Key>,
    /// How many parts were derived.
    pub derived: usize,
}

/// The routing of one host.
#[derive(Debug, Default)]
pub struct Routing {
    node: NodeId,
    /// The entries, each with the record that contributes it.
    entries: BTreeMap<Key, (RecordKey, Entry)>,
    /// The keys and needs of the parts that are not empty.
    parts: BTreeMap<RecordKey, (Vec<Key>, BTreeSet<Need>)>,
    needs: Needs,
    standings: BTreeMap<NodeId, Standing>,
    /// What every part may read: this node's standing and zone, and which nodes are edges.
    common: Option<(Option<Standing>, Option<String>, Edges)>,
}

impl Routing {
    /// An empty routing. The first [`Self::update`] reads the whole state.
    pub fn new(node: NodeId) -> Self {
        Self { node, ..Self::default() }
    }

    /// The routing of a node in this state. That of an unknown node is empty.
    pub fn of(state: &State, node: NodeId) -> Self {
        let mut routing = Self::new(node);
        routing.update(state, None);
        routing
    }

    /// All entries, in the order of their keys.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().map(|(_, entry)| entry)
    }

    /// Follows the records that have changed since the last call. `None`: any record may have changed.
    pub fn update(&mut self, state: &State, changed: Option<BTreeSet<RecordKey>>) -> Difference {
        let mut due = self.due(state, changed);
        let (mut before, mut difference) = (BTreeMap::new(), Difference::default());
        while let Some(record) = due.pop_first() {
            difference.derived += 1;
            let part = self.host(state).part(&record).unwrap_or_default();
            for need in self.replace(record, part, &mut before) {
                due.extend(self.host(state).readers_of(&need));
            }
        }
        for (key, old) in before {
            match self.entries.get(&key).map(|(_, entry)| entry) {
                now if now == old.as_ref() => {}
                Some(entry) => difference.put.push(entry.clone()),
                None => difference.remove.push(key),
            }
        }
        difference
    }

    fn host<'a>(&'a self, state: &'a State) -> Host<'a> {
        Host { state, node: self.node, needs: &self.needs }
    }

    /// The records whose parts these changes affect directly.
    fn due(&mut self, state: &State, changed: Option<BTreeSet<RecordKey>>) -> BTreeSet<RecordKey> {
        let (host, zone) = (self.node, state.node(self.node).map(|node| node.zone().to_string()));
        let common = (Standing::of(state, host, host), zone, state.edges);
        let is_same = self.common.replace(common) == self.common;
        let own = RecordKey::Mesh(());
        let Some(changed) = changed.filter(|changed| is_same && !changed.contains(&own)) else {
            let standings =
                state.nodes().filter_map(|node| Some((node.id, Standing::of(state, node.id, host)?)));
            self.standings = standings.collect();
            let all = state.keys().into_iter().filter(concerns);
            return all.chain(self.parts.keys().cloned()).chain([own]).collect();
        };
        let mut due = BTreeSet::from([own]);
        for record in changed {
            if let RecordKey::Node(node) | RecordKey::Peer(node) = record {
                due.insert(RecordKey::Peer(node));
                if self.note_standing(state, node) {
                    due.extend(state.vms_on(node).map(|vm| RecordKey::Vm(vm.id)));
                    due.extend(self.needs.get(&Need::Standing(node)).into_iter().flatten().cloned());
                }
            }
            if let RecordKey::Move(id) = record {
                due.extend(state.move_record(id).and_then(|it| it.group.live).map(RecordKey::Vm));
            }
            due.insert(record);
        }
        due
    }

    /// Returns whether the standing of a node has changed.
    fn note_standing(&mut self, state: &State, node: NodeId) -> bool {
        match Standing::of(state, node, self.node) {
            Some(now) => self.standings.insert(node, now) != Some(now),
            None => self.standings.remove(&node).is_some(),
        }
    }

    /// Replaces the part of a record, and returns the needs that have come or gone. `before` keeps the first
    /// value of each entry that is touched.
    fn replace(
        &mut self,
        record: RecordKey,
        part: Part,
        before: &mut BTreeMap<Key, Option<Entry>>,
    ) -> Vec<Need> {
        let (old_keys, old_needs) = self.parts.remove(&record).unwrap_or_default();
        for key in old_keys {
            // Another record may have taken over the address or the port in the same update.
            if self.entries.get(&key).is_some_and(|(owner, _)| *owner == record) {
                let old = self.entries.remove(&key);
                before.entry(key).or_insert(old.map(|(_, entry)| entry));
            }
        }
        let keys: Vec<Key> = part.entries.iter().map(Entry::key).collect();
        for (key, entry) in keys.iter().zip(part.entries) {
            let old = self.entries.insert(key.clone(), (record.clone(), entry));
            before.entry(key.clone()).or_insert(old.map(|(_, entry)| entry));
        }
        let (needs, mut flipped) = (BTreeSet::from_iter(part.needs), Vec::new());
        for need in needs.difference(&old_needs) {
            let users = self.needs.entry(need.clone()).or_default();
            if users.insert(record.clone()) && users.len() == 1 {
                flipped.push(need.clone());
            }
        }
        for need in old_needs.difference(&needs) {
            if self.needs.get_mut(need).is_some_and(|users| users.remove(&record) && users.is_empty()) {
                self.needs.remove(need);
                flipped.push(need.clone());
            }
        }
        if !keys.is_empty() || !needs.is_empty() {
            self.parts.insert(record, (keys, needs));
        }
        flipped
    }
}
