//! What any command means for standby copies.
//!
//! Commands only store VMs, volumes and nodes. After each command the state derives the groups of those
//! again, and compares them with their records. So a new kind of command cannot leave a copy current by
//! mistake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::Inactive;
use blixard_api::vm::Desired;
use blixard_api::{StandbyId, VmId, VolumeId};

use super::group::Group;
use super::{Bound, CopiedDisk, Member, StandbyRecord, StandbyState};
use crate::{NodeId, NodeStatus, State, VmRecord, VolumeRecord};

const COPYING: &str = "it is being copied";
const DAMAGED: &str = "the host of its disks has lost writes to them, so the copy is kept as it is. To use the \
    copy, shut that host down and run `blixard start --from-standby`. To go on with the disks, set `--standby \
    off`, and then the bound again";

/// What the present command has changed.
#[derive(Debug, Clone, Default)]
pub(crate) struct Due {
    /// VMs and volumes.
    ids: BTreeSet<VmId>,
    /// The copies whose claims it has raised.
    raised: BTreeSet<StandbyId>,
    /// How many ids it has given out.
    serial: u128,
}

/// A group as a record without a copy, and the record that it had.
struct Draft {
    record: StandbyRecord,
    fits: bool,
    old: Option<Arc<StandbyRecord>>,
}

impl State {
    pub(crate) fn note_standby_vm(&mut self, vm: &VmRecord) {
        if self.is_near_standby(vm) {
            let volumes: Vec<VmId> = self.mounted_by(vm).map(|volume| volume.id.untyped()).collect();
            self.standby_due.ids.extend(volumes.into_iter().chain([vm.id]));
        }
    }

    pub(crate) fn note_standby_volume(&mut self, volume: &VolumeRecord) {
        if volume.standby.is_some() || !self.standbys.is_empty() {
            self.standby_due.ids.insert(volume.id.untyped());
        }
    }

    /// For a node that is lost or back.
    pub(crate) fn note_standby_node(&mut self, node: NodeId) {
        let ids: Vec<VmId> = self.standbys_on(node).filter_map(|record| record.ids().next()).collect();
        self.standby_due.ids.extend(ids);
    }

    pub(super) fn note_standby(&mut self, record: &StandbyRecord) {
        self.standby_due.ids.extend(record.ids());
    }

    /// An id that nothing has.
    pub(super) fn new_standby_id(&mut self) -> VmId {
        loop {
            // The high bit keeps these ids apart from the others that the state chooses.
            let random = (1 << 78) | (u128::from(self.revision) << 24);
            let id = VmId::from_parts(self.now_ms, random.saturating_add(self.standby_due.serial));
            self.standby_due.serial += 1;
            if !self.has_disk_id(id) && !self.is_standby_id(id) {
                return id;
            }
        }
    }

    /// Runs after each command.
    pub(crate) fn follow_standbys(&mut self) {
        let due = std::mem::take(&mut self.standby_due.ids);
        due.iter().for_each(|id| self.pass_bound(*id));
        let (drafts, mut unused) = self.drafts(due);
        for old in drafts.iter().filter_map(|draft| draft.old.as_ref()) {
            unused.remove(&old.id);
        }
        unused.into_iter().for_each(|id| self.remove_standby(id));
        for draft in drafts {
            let record = self.next_record(draft);
            self.put_standby(record);
        }
        self.standby_due = Due::default();
    }

    /// Volumes keep the bound of a VM that is removed, until another VM has a setting for them.
    fn pass_bound(&mut self, id: VmId) {
        let Some(vm) = self.vm(id).filter(|vm| vm.spec.standby_ms.is_some()).cloned() else { return };
        let is_leaving = vm.desired == Desired::Gone;
        if is_leaving && self.standby_of(id).is_none() {
            return;
        }
        let has_heir = |volume: &VolumeRecord| {
            let mut users = self.users_of(&volume.project, &volume.name);
            users.any(|user| user.desired != Desired::Gone && user.spec.standby_ms.is_some())
        };
        let volumes = self.mounted_by(&vm).filter(|it| it.standby.is_none_or(|bound| bound.is_inherited));
        let changes: Vec<(VolumeId, Option<Bound>)> = volumes
            .filter(|volume| volume.why_no_standby().is_none())
            .filter_map(|volume| {
                let ms = vm.standby_ms().filter(|_| !has_heir(volume));
                let bound = ms.map(|ms| Bound { ms, is_inherited: true });
                (bound != volume.standby).then_some((volume.id, bound))
            })
            .collect();
        for (id, bound) in changes {
            self.rewrite_volume(id, |volume| volume.standby = bound);
        }
    }

    /// The groups around these VMs and volumes that want a copy, and all records that they have had.
    fn drafts(&self, mut next: BTreeSet<VmId>) -> (Vec<Draft>, BTreeSet<StandbyId>) {
        let (mut seen, mut olds) = (BTreeSet::new(), BTreeSet::new());
        let (mut groups, mut parts) = (Vec::new(), BTreeMap::<_, Group<'_>>::new());
        while let Some(id) = next.pop_first() {
            if let Some(old) = self.standby_of(id).filter(|old| olds.insert(old.id)) {
                next.extend(old.ids());
            }
            let Some(group) = seen.insert(id).then(|| self.standby_group(id)).flatten() else { continue };
            // They may have other records.
            next.extend(group.ids().filter(|id| seen.insert(*id)));
            // The parts of a group stay in one copy while that may be the last. So do volumes that lose their
            // VM, so that the next VM needs no new one.
            let last = group.ids().filter_map(|id| self.standby_of(id)).find(|old| self.may_be_last(old));
            if last.is_none() && group.bound_ms().is_none() {
                continue;
            }
            let old = last.or(self.standby_of(id).filter(|_| group.vms.is_empty()));
            match old.map(|old| (old.id, group.source)) {
                Some(key) => match parts.get_mut(&key) {
                    Some(others) => others.absorb(group),
                    None => drop(parts.insert(key, group)),
                },
                None => groups.push(group),
            }
        }
        let groups = groups.into_iter().chain(parts.into_values());
        let mut drafts: Vec<Draft> = groups.filter_map(|group| self.draft(&group)).collect();
        self.give_old_records(&mut drafts);
        (drafts, olds)
    }

    fn draft(&self, group: &Group<'_>) -> Option<Draft> {
        let copied = |(disk, size_mib)| CopiedDisk {
            disk,
            copy: disk,
            size_mib,
            was_current: false,
            is_new: false,
            reuses_disk: false,
            is_damaged: false,
        };
        let member = |vm: &&VmRecord| Member { id: vm.id, epoch: vm.epoch, start: vm.planned_start() };
        let vm = group.active().next();
        let record = StandbyRecord {
            id: StandbyId::from_u128(0),
            project: group.project.to_owned(),
            source: group.source?,
            node: None,
            bound_ms: group.bound_ms()?,
            state: StandbyState::Behind,
            since_ms: self.now_ms,
            reason: None,
            obstacle: self.standby_obstacle(group),
            claim: 0,
            cut: 0,
            members: group.vms.iter().map(member).collect(),
            vm: vm.map(|vm| vm.id),
            memory_mib: vm.filter(|vm| !vm.stays_suspended()).map_or(0, |vm| vm.spec.memory_mib.into()),
            content: group.content(),
            disks: group.disks().into_iter().map(copied).collect(),
        };
        (!record.disks.is_empty()).then(|| Draft { record, fits: self.misfit(group).is_none(), old: None })
    }

    /// Where groups part or unite, each record goes on with the group for which it saves most copying.
    fn give_old_records(&self, drafts: &mut [Draft]) {
        let mut offers = Vec::new();
        for (at, draft) in drafts.iter().enumerate() {
            let mut common = BTreeMap::new();
            for disk in &draft.record.disks {
                if let Some(old) = self.standby_of(disk.disk) {
                    let mib: &mut u64 = common.entry(old.id).or_default();
                    *mib = mib.saturating_add(disk.size_mib);
                }
            }
            let stays = |id| self.standby(id).is_some_and(|old| old.source == draft.record.source);
            offers.extend(common.into_iter().map(|(id, mib)| (stays(id), mib, id, at)));
        }
        offers.sort();
        let mut given = BTreeSet::new();
        for (_, _, id, at) in offers.into_iter().rev() {
            if let Some(draft) = drafts.get_mut(at).filter(|draft| draft.old.is_none() && given.insert(id)) {
                draft.old = self.standby(id).cloned();
            }
        }
    }

    /// The record of a group from now on.
    fn next_record(&mut self, Draft { mut record, fits, old }: Draft) -> StandbyRecord {
        let Some(old) = old else { return self.begin_copy(record, None) };
        // A restored cluster finds that a copy has become a volume since.
        let is_taken = old.disks.iter().any(|disk| self.has_disk_id(disk.copy));
        if old.source != record.source || is_taken || old.node.is_some_and(|it| self.node(it).is_none()) {
            self.remove_standby(old.id);
            // A planned move to the node of the copy swaps the roles.
            let swaps = old.node == Some(record.source) && self.node(old.source).is_some_and(|it| it.works());
            let mut new =
                self.begin_copy(StandbyRecord { claim: old.claim, ..record }, swaps.then_some(old.source));
            new.disks.iter_mut().for_each(|disk| disk.reuses_disk = swaps);
            return new;
        }
        let is_replaced = |id: VmId| {
            let epoch = |members: &[Member]| members.iter().find(|vm| vm.id == id).map(|vm| vm.epoch);
            epoch(&old.members) != epoch(&record.members)
        };
        let mut disks = record.disks.clone();
        for disk in &mut disks {
            match old.disks.iter().find(|known| known.disk == disk.disk && !is_replaced(known.disk)) {
                Some(known) => {
                    (disk.copy, disk.reuses_disk) = (known.copy, known.reuses_disk);
                    disk.was_current = known.was_current && fits;
                    disk.is_damaged = known.is_damaged;
                    disk.is_new = known.is_new;
                }
                None => {
                    let is_member = old.members.iter().any(|member| member.id == disk.disk);
                    disk.is_new = self.vm(disk.disk).is_some_and(|vm| {
                        !vm.has_volume && vm.fork.is_none() && (is_member || vm.created_at_ms == self.now_ms)
                    });
                    disk.copy = self.new_standby_id();
                }
            }
        }
        record = StandbyRecord {
            id: old.id,
            node: old.node,
            state: old.state,
            since_ms: old.since_ms,
            reason: old.reason.clone(),
            claim: old.claim,
            cut: old.cut,
            disks,
            ..record
        };
        if let Some(reason) = self.setback(&old, &record) {
            self.fall_behind(&mut record, reason);
        }
        if record.state == StandbyState::Current && self.fails_over(&record) {
            self.enter_state(&mut record, StandbyState::Promoting);
        }
        record
    }

    /// Why a copy can no longer rely on its claim.
    fn setback(&self, old: &StandbyRecord, new: &StandbyRecord) -> Option<String> {
        let is_lost = self.is_node_lost(new.source);
        if new.state == StandbyState::Promoting {
            // A lost source has not acted on other changes.
            let why = if is_lost { "its disks have changed" } else { "its host is back" };
            return (!is_lost || !new.is_usable()).then(|| why.to_owned());
        }
        let is_down = |node: &NodeId| self.node(*node).is_some_and(|it| it.offer.status == NodeStatus::Down);
        let why = if old.obstacle != new.obstacle {
            new.obstacle.as_deref().unwrap_or(COPYING)
        } else if !old.disks.iter().map(|it| it.disk).eq(new.disks.iter().map(|it| it.disk)) {
            "its disks have changed"
        } else if old.members != new.members {
            "a VM was started, added or removed"
        } else if old.bound_ms != new.bound_ms {
            "its bound has changed"
        } else {
            let node = new.node.filter(|_| new.state == StandbyState::Current && !is_lost).filter(is_down)?;
            return Some(format!("its node {} is down", self.node_name(node)));
        };
        Some(why.to_owned())
    }

    /// A suspended VM would lose its memory, and nobody waits for it. So that needs a person's word.
    fn fails_over(&self, record: &StandbyRecord) -> bool {
        let vm = record.vm.and_then(|id| self.vm(id));
        self.is_node_lost(record.source) && vm.is_none_or(|vm| vm.inactive != Some(Inactive::Suspended))
    }

    /// Gives a group a blank copy.
    pub(super) fn begin_copy(&mut self, mut record: StandbyRecord, node: Option<NodeId>) -> StandbyRecord {
        (record.id, record.node, record.cut) = (StandbyId::from_untyped(self.new_standby_id()), node, 0);
        for disk in &mut record.disks {
            (disk.copy, disk.was_current, disk.reuses_disk) = (self.new_standby_id(), false, false);
        }
        let reason = record.obstacle.clone().unwrap_or_else(|| COPYING.to_owned());
        self.fall_behind(&mut record, reason);
        record
    }

    pub(super) fn fall_behind(&mut self, record: &mut StandbyRecord, reason: String) {
        self.enter_state(record, StandbyState::Behind);
        record.reason = Some(if record.is_last_good() { DAMAGED.to_owned() } else { reason });
    }

    /// Raises the claim. It follows the plans of the source, which rise even across a restore of the cluster.
    pub(super) fn enter_state(&mut self, record: &mut StandbyRecord, state: StandbyState) {
        let generation = self.touch_plan(record.source);
        // A second step in one command would put this claim ahead of the next one of another record.
        if self.standby_due.raised.insert(record.id) {
            record.claim = record.claim.saturating_add(1).max(generation);
        }
        if record.state != state {
            (record.state, record.since_ms, record.reason) = (state, self.now_ms, None);
        }
    }

    /// For a VM whose agent has given it another disk, of which its source's record of writes knows nothing.
    pub(crate) fn renew_standby_of(&mut self, vm: VmId) {
        let Some(mut record) = self.standby_of(vm).map(|record| StandbyRecord::clone(record)) else { return };
        for disk in record.disks.iter_mut().filter(|disk| disk.disk == vm) {
            disk.is_new = false;
            (disk.copy, disk.was_current, disk.reuses_disk) = (self.new_standby_id(), false, false);
        }
        self.fall_behind(&mut record, "its disks have changed".to_owned());
        self.put_standby(record);
    }

    /// For a restored state, whose copies may have fallen behind since.
    pub(crate) fn outdate_standbys(&mut self) {
        for mut record in self.standbys().map(|record| StandbyRecord::clone(record)).collect::<Vec<_>>() {
            self.fall_behind(&mut record, "the cluster was restored".to_owned());
            self.note_standby(&record);
            self.put_standby(record);
        }
        self.follow_standbys();
    }
}

/// An invariant of the state.
pub(crate) fn are_derived(state: &State) -> bool {
    let wanted = state.vms().filter(|vm| vm.standby_ms().is_some()).map(|vm| vm.id);
    let wanted = wanted.chain(state.volumes().filter(|it| it.standby.is_some()).map(|it| it.id.untyped()));
    let (drafts, _) = state.drafts(wanted.chain(state.standbys().flat_map(|it| it.ids())).collect());
    let is_stored = |Draft { record: new, old, .. }: &Draft| {
        let sizes = |it: &StandbyRecord| it.disks.iter().map(|it| (it.disk, it.size_mib)).collect::<Vec<_>>();
        old.as_ref().is_some_and(|old| {
            (old.source, old.bound_ms, old.vm, &old.obstacle)
                == (new.source, new.bound_ms, new.vm, &new.obstacle)
                && (&old.members, sizes(old)) == (&new.members, sizes(new))
                && old.node.is_none_or(|node| node != old.source && state.node(node).is_some())
                && (old.state == StandbyState::Behind || old.is_usable())
                && (old.state != StandbyState::Promoting || state.is_node_lost(old.source))
        })
    };
    drafts.len() == state.standbys.len() && drafts.iter().all(is_stored)
}
