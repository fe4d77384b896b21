//! The table of standby copies, its indexes, and the room that copies take. Only this file changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::{ProjectName, ProjectStr, StandbyId, VmId, VolumeId};

use super::StandbyRecord;
use crate::scheduler::{Placed, Size, View};
use crate::table::{Table, private_table};
use crate::{NodeId, State};

/// The id under which the scheduler's view has the memory that a node reserves for failovers.
const RESERVE_ID: VmId = VmId::from_u128(u128::MAX);
/// Most bytes that a group, and each of its disks, add to a plan.
const PLAN_BYTES: u64 = 300;

/// All standby copies.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Standbys {
    table: Table<StandbyRecord>,
    /// By the ids of their VMs, volumes and copies.
    parts: BTreeMap<VmId, StandbyId>,
    /// By their sources, and by their own nodes.
    by_node: BTreeSet<(NodeId, StandbyId)>,
    /// The memory in MiB that a node would need for the VMs of a source.
    memory: BTreeMap<(NodeId, NodeId), u64>,
    /// What those of each project count for its quota, in MiB.
    mib: BTreeMap<ProjectName, u64>,
}

private_table!(Standbys, StandbyRecord);

fn count<K: Ord>(sums: &mut BTreeMap<K, u64>, key: K, amount: u64, change: fn(u64, u64) -> u64) {
    match change(sums.get(&key).copied().unwrap_or(0), amount) {
        0 => sums.remove(&key),
        sum => sums.insert(key, sum),
    };
}

fn room(id: VmId, size: Size) -> Placed {
    let project = ProjectName::default();
    Placed { id, project, size, accelerators: BTreeMap::new(), groups: Vec::new(), priority: 0, stays: true }
}

impl StandbyRecord {
    fn parts(&self) -> impl Iterator<Item = VmId> {
        self.ids().chain(self.disks.iter().map(|disk| disk.copy))
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        std::iter::once(self.source).chain(self.node)
    }

    pub(super) fn plan_bytes(&self) -> u64 {
        let items = self.disks.len().saturating_add(self.content.len()).saturating_add(1);
        u64::try_from(items).unwrap_or(u64::MAX).saturating_mul(PLAN_BYTES)
    }

    fn placed(&self) -> Option<(NodeId, Placed)> {
        Some((self.node?, room(self.id.untyped(), Size { disk_mib: self.size_mib(), ..Size::default() })))
    }
}

impl State {
    /// All standby copies in order of id.
    pub fn standbys(&self) -> impl Iterator<Item = &Arc<StandbyRecord>> {
        self.standbys.values()
    }

    /// A standby copy.
    pub fn standby(&self, id: StandbyId) -> Option<&Arc<StandbyRecord>> {
        self.standbys.get(&id)
    }

    /// The copies that a node has, and those of its own disks.
    pub fn standbys_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<StandbyRecord>> {
        let all = (node, StandbyId::from_u128(0))..=(node, StandbyId::from_u128(u128::MAX));
        self.standbys.by_node.range(all).filter_map(|(_, id)| self.standby(*id))
    }

    /// The copy of a VM or named volume.
    pub fn standby_of(&self, id: VmId) -> Option<&Arc<StandbyRecord>> {
        self.standby(*self.standbys.parts.get(&id)?)
    }

    /// Its first VM or volume, in words.
    pub fn name_of_standby(&self, record: &StandbyRecord) -> String {
        let vms = record.vm.into_iter().chain(record.members.iter().map(|vm| vm.id));
        let vms = vms.filter_map(|id| self.vm(id)).map(|vm| format!("the VM {:?}", vm.name));
        let volumes = record.disks.iter().filter_map(|it| self.volume(VolumeId::from_untyped(it.disk)));
        vms.chain(volumes.map(|volume| format!("the volume {:?}", volume.name))).next().unwrap_or_default()
    }

    /// Size in MiB of the copies that count for the quota of a project.
    pub fn standby_mib(&self, project: &ProjectStr) -> u64 {
        self.standbys.mib.get(project).copied().unwrap_or(0)
    }

    /// Whether standby copies use this id, so that a client must not choose it.
    pub(crate) fn is_standby_id(&self, id: VmId) -> bool {
        id == RESERVE_ID
            || self.standby_of(id).is_some()
            || self.standby(StandbyId::from_untyped(id)).is_some()
    }

    pub(super) fn index_standby(&mut self, record: &StandbyRecord) {
        self.standbys.parts.extend(record.parts().map(|id| (id, record.id)));
        for node in record.nodes() {
            self.standbys.by_node.insert((node, record.id));
            self.plan_bytes.add(node, record.plan_bytes());
        }
        self.count_standby(record, u64::saturating_add);
    }

    fn count_standby(&mut self, record: &StandbyRecord, change: fn(u64, u64) -> u64) {
        count(&mut self.standbys.mib, record.project.clone(), record.size_mib(), change);
        if let Some(node) = record.node {
            count(&mut self.standbys.memory, (node, record.source), record.memory_mib, change);
        }
    }

    /// Stores a copy, and changes the plans of its nodes.
    pub(super) fn put_standby(&mut self, record: StandbyRecord) {
        if self.standby(record.id).is_some_and(|known| **known == record) {
            return;
        }
        self.remove_standby(record.id);
        self.index_standby(&record);
        if let Some((node, placed)) = record.placed() {
            self.view.put(node, placed);
        }
        self.follow_record(&record);
        self.standbys.table.put(record);
    }

    pub(super) fn remove_standby(&mut self, id: StandbyId) {
        let Some(record) = self.standbys.table.remove(&id) else { return };
        for part in record.parts() {
            // The same command may have given it to another group.
            if self.standbys.parts.get(&part) == Some(&id) {
                self.standbys.parts.remove(&part);
            }
        }
        for node in record.nodes() {
            self.standbys.by_node.remove(&(node, id));
            self.plan_bytes.subtract(node, record.plan_bytes());
        }
        self.count_standby(&record, u64::saturating_sub);
        if let Some(node) = record.node {
            self.view.take(node, id.untyped());
        }
        self.follow_record(&record);
    }

    /// Updates what is derived from a record that comes or goes.
    fn follow_record(&mut self, record: &StandbyRecord) {
        for node in record.nodes() {
            self.touch_plan(node);
        }
        if let Some(node) = record.node {
            let mib = self.reserve_mib(node, record.source, |mib| mib);
            put_reserve(&mut self.view, node, mib);
        }
        // The views of VMs show their copies.
        for member in &record.members {
            if self.vms.contains_key(&member.id) {
                self.vms.mark(member.id);
            }
        }
    }

    /// The memory for the most that one lost host would send a node, if the share of `source` changed so.
    pub(super) fn reserve_mib(&self, node: NodeId, source: NodeId, change: impl Fn(u64) -> u64) -> u64 {
        let all = self.standbys.memory.range((node, NodeId(0))..=(node, NodeId(u64::MAX)));
        let others = all.filter(|((_, from), _)| *from != source).map(|(_, mib)| *mib);
        others.fold(change(self.standbys.memory.get(&(node, source)).copied().unwrap_or(0)), u64::max)
    }

    /// Frees the room of a copy in a view, because its group is to take it.
    pub fn lend_standby_room(&self, view: &mut View, record: &StandbyRecord) {
        let Some(node) = record.node else { return };
        view.take(node, record.id.untyped());
        put_reserve(
            view,
            node,
            self.reserve_mib(node, record.source, |it| it.saturating_sub(record.memory_mib)),
        );
    }

    /// The room that all copies take.
    pub(crate) fn standby_reservations(&self) -> Vec<(NodeId, Placed)> {
        let nodes: BTreeSet<NodeId> = self.standbys.memory.keys().map(|(node, _)| *node).collect();
        let reserves = nodes.into_iter().map(|node| (node, reserve(self.reserve_mib(node, node, |mib| mib))));
        self.standbys().filter_map(|record| record.placed()).chain(reserves).collect()
    }
}

fn reserve(memory_mib: u64) -> Placed {
    room(RESERVE_ID, Size { memory_mib, ..Size::default() })
}

fn put_reserve(view: &mut View, node: NodeId, memory_mib: u64) {
    if memory_mib == 0 {
        view.take(node, RESERVE_ID);
    } else {
        view.put(node, reserve(memory_mib));
    }
}
