//! Kept disks as their nodes report them, and their share of the quotas.
//!
//! A command that replaces a disk records it at once as *expected*, because further commands may come before
//! the report. The node then exchanges that record for the real one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::{BlobRef, HostReport, KeptDisk};
use blixard_api::watch::Kind;
use blixard_api::{ProjectName, ProjectStr, VmId};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, Table, is_zero, private_table};
use crate::{NewVolume, NodeId, Refusal, State, VmRecord, VolumeCommand, VolumeRecord, VolumeRefusal};

/// Maximum number of records in the cluster. Further disks are recorded when there is room.
pub(crate) const KEPT_MAX: usize = 200_000;

/// All kept disks.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct KeptDisks {
    table: Table<KeptRecord>,
    /// What those of each project count for its quota, in MiB.
    mib: BTreeMap<ProjectName, u64>,
}

private_table!(KeptDisks, KeptRecord);

impl KeptDisks {
    /// The projects with disks that count for their quotas.
    pub(crate) fn projects(&self) -> impl Iterator<Item = &ProjectName> {
        self.mib.keys()
    }
}

/// A disk that has lost its VM or volume, and is still on its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptRecord {
    /// Identity on its node. An expected disk has that of its VM or volume.
    pub id: VmId,
    /// Its node.
    pub node: NodeId,
    /// Its project; empty if its host does not know it.
    pub project: ProjectName,
    /// Name of its former VM or volume.
    pub name: String,
    /// Identity of that VM or volume.
    pub of: VmId,
    /// Placement of that VM; 0 for a volume.
    pub epoch: u64,
    /// Size in MiB.
    pub size_mib: u64,
    /// The image to which it holds the changes, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<BlobRef>,
    /// It counts for the quota. Only a disk that a rollout may go back to does not.
    pub may_have_data: bool,
    /// For an expected disk, the generation of the first plan that gives it up. Otherwise 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub expected_since: u64,
    /// A standby copy has taken its place, and lacks its last writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_diverged: bool,
}

impl Record for KeptRecord {
    type Key = (NodeId, VmId);

    fn key(&self) -> Self::Key {
        (self.node, self.id)
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Item::named(Kind::KeptDisk, &self.project, &self.id)
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.count_kept(self, u64::saturating_add);
    }
}

impl KeptRecord {
    /// The present disk of a VM, once it is kept.
    pub fn of_vm(vm: &VmRecord) -> Self {
        Self {
            id: vm.id,
            node: vm.node,
            project: vm.project.clone(),
            name: vm.name.clone(),
            of: vm.id,
            epoch: vm.epoch,
            size_mib: vm.spec.disk_mib,
            image: Some(vm.config().pins.image),
            may_have_data: true,
            expected_since: 0,
            has_diverged: false,
        }
    }

    /// A volume without a node, or on a storage, leaves no disk.
    pub(crate) fn of_volume(volume: &VolumeRecord) -> Option<Self> {
        Some(Self {
            id: volume.id.untyped(),
            node: volume.node.filter(|_| volume.storage.is_none())?,
            project: volume.project.clone(),
            name: volume.name.clone(),
            of: volume.id.untyped(),
            epoch: 0,
            size_mib: volume.size_mib,
            image: volume.base_image().map(|image| image.blob),
            may_have_data: true,
            expected_since: 0,
            has_diverged: false,
        })
    }

    fn reported(node: NodeId, kept: &KeptDisk, counts: bool) -> Self {
        Self {
            id: kept.id,
            node,
            project: kept.project.clone(),
            name: kept.name.clone(),
            of: kept.vm,
            epoch: kept.epoch.0,
            size_mib: kept.size_bytes.div_ceil(1 << 20),
            image: kept.image,
            may_have_data: counts,
            expected_since: 0,
            has_diverged: kept.diverged,
        }
    }

    /// Whether the plan of its node has yet to say that it has diverged.
    pub(crate) fn awaits_divergence(&self) -> bool {
        self.has_diverged && self.expected_since > 0
    }

    fn counted_mib(&self) -> u64 {
        if self.may_have_data && !self.project.is_empty() { self.size_mib } else { 0 }
    }

    /// Whether it is expected, and the agent has not taken it from its VM or volume yet.
    fn is_awaited(&self, report: &HostReport) -> bool {
        let has_owner = || {
            report.volumes.iter().any(|volume| volume.id.untyped() == self.of)
                || report.vms.iter().any(|vm| vm.vm == self.of && vm.epoch.0 <= self.epoch)
        };
        self.expected_since > 0 && (report.generation.0 < self.expected_since || has_owner())
    }
}

impl State {
    /// The kept disks of all nodes.
    pub fn kept_disks(&self) -> impl Iterator<Item = &KeptRecord> {
        self.kept.values().map(Arc::as_ref)
    }

    /// The kept disks of one node.
    pub fn kept_disks_on(&self, node: NodeId) -> impl Iterator<Item = &KeptRecord> {
        let all = (node, VmId::from_u128(0))..=(node, VmId::from_u128(u128::MAX));
        self.kept.range(all).map(|(_, kept)| kept.as_ref())
    }

    /// Whether this kept disk of a node is recorded.
    pub fn has_kept_disk(&self, node: NodeId, id: VmId) -> bool {
        self.kept.get(&(node, id)).is_some()
    }

    /// The projects and ids of the VMs to which a running rollout may go back.
    fn predecessors(&self) -> BTreeSet<(&ProjectStr, VmId)> {
        let mut all = BTreeSet::new();
        for rollout in self.rollouts().filter(|rollout| rollout.ended_at_ms.is_none()) {
            let earlier = rollout.progress.trials.values().filter_map(|trial| trial.predecessor.as_ref());
            all.extend(earlier.map(|old| (rollout.project.borrowed(), old.id)));
        }
        all
    }

    /// The image below the kept disk `id` of the VM or volume `of`. That of a volume may still be expected.
    pub fn image_below_kept(&self, node: NodeId, id: VmId, of: VmId) -> Option<BlobRef> {
        let expected = || self.kept.get(&(node, of)).filter(|kept| kept.epoch == 0);
        self.kept.get(&(node, id)).or_else(expected)?.image
    }

    /// Size in MiB of the kept disks that count for the quota of a project.
    pub fn kept_mib(&self, project: &ProjectStr) -> u64 {
        self.kept.mib.get(project).copied().unwrap_or(0)
    }

    /// The disk quota of a project in MiB.
    pub fn kept_limit(&self, project: &ProjectStr) -> Option<u64> {
        self.quota(project).disk_mib
    }

    /// Checks whether the quota has room for more MiB of disk beside the kept disks. Failovers and removals
    /// can take a project beyond its quota, so what adds nothing is always allowed.
    ///
    /// # Errors
    /// [`VolumeRefusal::KeptOverQuota`].
    pub fn check_beside_kept(&self, project: &ProjectStr, more_mib: u64) -> Result<(), Refusal> {
        if more_mib == 0 { Ok(()) } else { self.check_replacement(project, more_mib) }
    }

    /// Checks whether a project may replace disks by ones that are `more_mib` larger. The replaced disks need
    /// no room, so that a project with a full quota can restore once.
    ///
    /// # Errors
    /// [`VolumeRefusal::KeptOverQuota`].
    pub fn check_replacement(&self, project: &ProjectStr, more_mib: u64) -> Result<(), Refusal> {
        let Some(limit) = self.kept_limit(project) else { return Ok(()) };
        let kept = self.kept_mib(project);
        let used = self.usage(project).disk_mib.saturating_add(self.standby_mib(project));
        let total = used.saturating_add(kept).saturating_add(more_mib);
        if total <= limit {
            return Ok(());
        }
        if kept == 0 && self.standby_mib(project) > 0 {
            let what = "MiB of disk, standby copies included".to_owned();
            return Err(Refusal::OverQuota { project: project.to_owned(), what, limit, total });
        }
        Err(VolumeRefusal::KeptOverQuota { project: project.to_owned(), limit, total, kept }.into())
    }

    /// What the kept disk that a new volume adopts counts for its project already, in MiB.
    pub(crate) fn adopted_mib(&self, new: &NewVolume) -> u64 {
        self.adopted(new).map_or(0, KeptRecord::counted_mib)
    }

    /// The kept disk that becomes this volume.
    pub(crate) fn adopted(&self, new: &NewVolume) -> Option<&KeptRecord> {
        let node = new.node.filter(|_| new.kept)?;
        let is_it = |kept: &&KeptRecord| kept.of == new.id.untyped() && kept.project == new.project;
        self.kept_disks_on(node).find(is_it)
    }

    /// The command for the differences between the kept disks in a report and those of the state.
    pub fn kept_news(&self, node: NodeId, report: &HostReport) -> Option<VolumeCommand> {
        if !self.nodes.contains_key(&node) {
            return None;
        }
        let has_removed = report.kept.iter().any(|kept| kept.vm_removed);
        let spares = if has_removed { self.predecessors() } else { BTreeSet::new() };
        let record = |kept: &KeptDisk| {
            let is_spare = kept.vm_removed && spares.contains(&(kept.project.borrowed(), kept.vm));
            (kept.id, KeptRecord::reported(node, kept, !is_spare))
        };
        let mut new: BTreeMap<VmId, KeptRecord> = report.kept.iter().map(record).collect();
        // An agent does not know the image below a named volume.
        let volumes = self.kept_disks_on(node).filter(|known| known.epoch == 0);
        let images: BTreeMap<_, _> = volumes.filter_map(|known| Some((known.of, known.image?))).collect();
        for kept in new.values_mut() {
            kept.image = kept.image.or(images.get(&kept.of).copied());
        }
        let (mut put, mut gone) = (Vec::new(), BTreeSet::new());
        for known in self.kept_disks_on(node) {
            // An adopted volume has its old id again, and would be awaited for ever.
            let is_adopted = known.epoch == 0 && self.has_disk_id(known.of);
            match new.remove(&known.id) {
                Some(now) => put.extend((now != *known).then_some(now)),
                None => gone.extend((is_adopted || !known.is_awaited(report)).then_some(known.id)),
            }
        }
        put.extend(new.into_values().take((KEPT_MAX + gone.len()).saturating_sub(self.kept.len())));
        (!put.is_empty() || !gone.is_empty()).then_some(VolumeCommand::ReportKept { node, put, gone })
    }

    pub(crate) fn report_kept(&mut self, node: NodeId, put: &[KeptRecord], gone: &BTreeSet<VmId>) {
        for id in gone {
            self.remove_kept((node, *id));
        }
        for kept in put {
            self.put_kept(KeptRecord { node, ..kept.clone() });
        }
    }

    /// Records a disk that the newest plan of its node gives up.
    pub(crate) fn expect_kept(&mut self, kept: KeptRecord) {
        let expected_since = self.nodes.get(&kept.node).map_or(0, |node| node.plan_generation);
        self.put_kept(KeptRecord { expected_since, ..kept });
    }

    /// Forgets the kept disks of a node that is removed.
    pub(crate) fn forget_kept_on(&mut self, node: NodeId) {
        let all = self.kept_disks_on(node).map(|kept| kept.id).collect();
        self.report_kept(node, &[], &all);
    }

    fn put_kept(&mut self, kept: KeptRecord) {
        self.remove_kept(kept.key());
        if self.nodes.contains_key(&kept.node) && self.kept.len() < KEPT_MAX {
            self.kept.table.put(kept).index(self);
        }
    }

    fn remove_kept(&mut self, key: (NodeId, VmId)) {
        if let Some(kept) = self.kept.table.remove(&key) {
            self.count_kept(&kept, u64::saturating_sub);
            if kept.awaits_divergence() {
                self.touch_plan(kept.node);
            }
        }
    }

    fn count_kept(&mut self, kept: &KeptRecord, count: fn(u64, u64) -> u64) {
        match count(self.kept_mib(&kept.project), kept.counted_mib()) {
            0 => self.kept.mib.remove(&kept.project),
            total => self.kept.mib.insert(kept.project.clone(), total),
        };
    }
}

/// An invariant of the state.
pub(crate) fn are_counted(state: &State) -> bool {
    let mut totals: BTreeMap<ProjectName, u64> = BTreeMap::new();
    for kept in state.kept_disks().filter(|kept| kept.counted_mib() > 0) {
        *totals.entry(kept.project.clone()).or_default() += kept.size_mib;
    }
    totals == state.kept.mib && state.kept_disks().all(|kept| state.nodes.contains_key(&kept.node))
}

#[cfg(test)]
#[path = "kept_test.rs"]
pub(crate) mod tests;
