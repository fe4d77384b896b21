//! Which nodes can take a group, and the room that a move reserves there.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::placement::Placement;
use blixard_api::{ProjectStr, VmId, VolumeId};

use super::{Group, MoveRecord, MoveRefusal, Passage};
use crate::project::outbound::rules_plan_bytes;
use crate::scheduler::{self, Data, Explanation, Member, Placed, Reason, Request, Size, View};
use crate::standby::StandbyRecord;
use crate::vm::plan_size::vm_plan_bytes;
use crate::volume::apply::plan_bytes;
use crate::{NODE_VMS_MAX, NodeId, Refusal, State, VmRecord, VolumeRecord, scheduling};

/// Most bytes that a VM or volume adds to a plan as a member of a move.
const MEMBER_PLAN_BYTES: u64 = 64;
/// Most nodes that an explanation names for one reason.
const NAMES_MAX: usize = 3;

/// What incoming moves add to the plan of a node.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    pub(crate) vms: usize,
    pub(crate) volumes: usize,
    pub(crate) plan_bytes: u64,
}

/// A group in the scheduler's terms.
struct Demand<'a> {
    /// The cluster without the group, whose present place must not count against its own anti-affinity.
    view: Cow<'a, View>,
    vms: Vec<&'a Arc<VmRecord>>,
    size: Size,
    /// Its size once its suspended VMs run.
    resumed: Size,
    accelerators: BTreeMap<String, u32>,
}

impl Demand<'_> {
    /// The storages are checked for the whole group.
    fn request<'a>(vm: &'a VmRecord, size: Size) -> Request<'a> {
        Request { size, data: Data::Anywhere, avoid: &[], ..scheduling::request(vm) }
    }

    /// Why the scheduler would not place the group on this node.
    fn obstacle(&self, node: NodeId) -> Option<String> {
        let words = |reason| Explanation::words(reason, &Placement::default());
        for vm in &self.vms {
            if let Some(reason) = scheduler::refuses(&self.view, &Self::request(vm, self.size), node) {
                return Some(Explanation::words(reason, &vm.spec.placement));
            }
        }
        let Some(there) = self.view.node(node) else { return Some(words(Reason::Down)) };
        let reason = if there.info.cordoned {
            Reason::Cordoned
        } else if there.info.has_full_disk {
            Reason::FullDisk
        } else if there.info.room.is_none() {
            Reason::UnknownCapacity
        } else if !there.has_accelerators(&self.accelerators) {
            Reason::Accelerators
        } else {
            Reason::Room(there.short_of(self.size, Size::default())?)
        };
        Some(words(reason))
    }

    /// [`Self::obstacle`], and whose placement it is if the group has several VMs.
    fn named_obstacle(&self, node: NodeId) -> Option<String> {
        let why = self.obstacle(node)?;
        let first = self.vms.iter().find_map(|vm| {
            scheduler::refuses(&self.view, &Self::request(vm, self.size), node).map(|reason| (vm, reason))
        });
        match first {
            Some((vm, Reason::Constraint(_) | Reason::Taint | Reason::AntiAffinity))
                if self.vms.len() > 1 =>
            {
                let kind = if vm.is_suspended_fork() { "snapshot" } else { "VM" };
                Some(format!("{why} (because of the {kind} {:?})", vm.name))
            }
            _ => Some(why),
        }
    }

    /// Whether suspended VMs could be resumed on this node, and the scheduler's score for it.
    fn merit(&self, node: NodeId) -> (bool, i64) {
        let is_roomy =
            self.view.node(node).is_some_and(|it| it.short_of(self.resumed, Size::default()).is_none());
        let placement = Placement::default();
        let request = match self.vms.iter().max_by_key(|vm| !vm.has_ended()) {
            Some(vm) => Self::request(vm, self.size),
            None => Request {
                project: ProjectStr::NONE,
                size: self.size,
                placement: &placement,
                image: None,
                data: Data::Anywhere,
                avoid: &[],
                member: Member::default(),
            },
        };
        (is_roomy, scheduler::score(&self.view, &request, node))
    }
}

impl State {
    /// Checks whether a node can take a group now.
    ///
    /// # Errors
    /// Why it cannot.
    pub fn check_move_target(&self, group: &Group, node: NodeId) -> Result<(), Refusal> {
        self.suits_target(group, node)?;
        self.refuse_target(node, self.demand(group, None).obstacle(node))
    }

    /// Adds to a refusal of [`Self::check_move_target`] which VM or snapshot is its cause. Only proposers ask
    /// this, because the refusals of commands are stored and must not change.
    pub fn name_cause(&self, refusal: Refusal, group: &Group, to: NodeId) -> Refusal {
        match refusal {
            Refusal::Move(MoveRefusal::Target { node, why }) if self.mismatch(group, to).is_none() => {
                let why = self.demand(group, None).named_obstacle(to).unwrap_or(why);
                MoveRefusal::Target { node, why }.into()
            }
            other => other,
        }
    }

    /// The part of [`Self::check_move_target`] that the scheduler does not know.
    ///
    /// # Errors
    /// Why the node cannot take the group.
    pub fn suits_target(&self, group: &Group, node: NodeId) -> Result<(), Refusal> {
        self.node(node).ok_or(Refusal::NoNode(node))?;
        self.refuse_target(node, self.mismatch(group, node))
    }

    /// Why the volumes of a group would be of no use on a node. Only proposers ask this.
    pub fn strands(&self, group: &Group, node: NodeId) -> Option<String> {
        let mut local = self.volumes_in_group(group).filter(|it| it.binds() && node != group.node);
        local.find_map(|volume| {
            let job = self.job_kept_from(volume, node)?;
            Some(format!("the job {job:?} needs the volume {:?}, and cannot run there", volume.name))
        })
    }

    /// The nodes that can take a group now, the best first.
    pub fn targets(&self, group: &Group) -> Vec<NodeId> {
        self.ranked(group, &self.demand(group, None), |_| None)
    }

    /// The nodes that can take a group and then run this VM of it, the best first, or why there is none.
    pub(super) fn targets_to_run(
        &self,
        group: &Group,
        vm: VmId,
        objection: impl Fn(NodeId) -> Option<String>,
    ) -> Result<Vec<NodeId>, String> {
        let demand = self.demand(group, Some(vm));
        let nodes = self.ranked(group, &demand, &objection);
        if nodes.is_empty() { Err(self.explain_targets(group, &demand, objection)) } else { Ok(nodes) }
    }

    fn ranked(
        &self,
        group: &Group,
        demand: &Demand<'_>,
        objection: impl Fn(NodeId) -> Option<String>,
    ) -> Vec<NodeId> {
        let why_not = |node| demand.obstacle(node).or_else(|| self.mismatch(group, node));
        let fits = |node: &NodeId| why_not(*node).or_else(|| objection(*node)).is_none();
        let mut nodes: Vec<NodeId> = self.nodes.keys().copied().filter(fits).collect();
        nodes.retain(|node| self.strands(group, *node).is_none());
        // The node of a standby copy needs only memory and the last writes.
        let standby = self.standby_of_group(group).and_then(|standby| standby.node);
        nodes.sort_by_cached_key(|node| Reverse((Some(*node) == standby, demand.merit(*node))));
        nodes
    }

    /// The standby copy of a group.
    pub fn standby_of_group(&self, group: &Group) -> Option<&Arc<StandbyRecord>> {
        group.ids().find_map(|id| self.standby_of(id))
    }

    /// Why each other node cannot take a group.
    pub fn why_no_target(&self, group: &Group) -> String {
        self.explain_targets(group, &self.demand(group, None), |_| None)
    }

    fn explain_targets(
        &self,
        group: &Group,
        demand: &Demand<'_>,
        objection: impl Fn(NodeId) -> Option<String>,
    ) -> String {
        let mut refused: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for node in self.nodes().filter(|node| node.id != group.node) {
            let why = self.mismatch(group, node.id).or_else(|| objection(node.id));
            let why = why.or_else(|| demand.named_obstacle(node.id));
            if let Some(why) = why.or_else(|| self.strands(group, node.id)) {
                refused.entry(why).or_default().push(&node.name);
            }
        }
        let parts = refused.into_iter().map(|(why, mut names)| {
            let more = names.len().saturating_sub(NAMES_MAX);
            names.truncate(NAMES_MAX);
            let more = if more == 0 { String::new() } else { format!(" and {more} more") };
            format!("{}{more}: {why}", names.join(", "))
        });
        let text = parts.collect::<Vec<_>>().join("; ");
        if text.is_empty() { "there is no other node".into() } else { text }
    }

    fn refuse_target(&self, node: NodeId, why: Option<String>) -> Result<(), Refusal> {
        why.map_or(Ok(()), |why| Err(MoveRefusal::Target { node: self.node_name(node), why }.into()))
    }

    pub(super) fn vms_in_group<'a>(&'a self, group: &Group) -> impl Iterator<Item = &'a Arc<VmRecord>> {
        group.vms.iter().filter_map(|id| self.vm(*id))
    }

    pub(super) fn volumes_in_group<'a>(
        &'a self,
        group: &Group,
    ) -> impl Iterator<Item = &'a Arc<VolumeRecord>> {
        group.volumes.iter().chain(&group.stored).filter_map(|id| self.volume(*id))
    }

    /// The VM `runs` needs all its room on the target, even if it takes only disk now.
    fn demand<'a>(&'a self, group: &Group, runs: Option<VmId>) -> Demand<'a> {
        let disk_mib = self.volumes_in_group(group).map(|it| it.local_mib()).fold(0, u64::saturating_add);
        let size = Size { disk_mib, ..Size::default() };
        let (view, vms) = (Cow::Borrowed(&self.view), self.vms_in_group(group).collect());
        let mut demand = Demand { view, vms, size, resumed: size, accelerators: BTreeMap::new() };
        if let Some(standby) = self.standby_of_group(group) {
            self.lend_standby_room(demand.view.to_mut(), standby);
        }
        for vm in self.vms_in_group(group) {
            let whole = (runs == Some(vm.id)).then(|| scheduling::placed_whole(vm));
            let Some(placed) = whole.or_else(|| scheduling::placed(vm)) else { continue };
            if let Some((node, _)) = scheduling::awaited(vm) {
                demand.view.to_mut().take(node, vm.id);
            }
            let may_resume = vm.is_suspended() || (vm.is_suspended_fork() && group.vms.len() == 1);
            let resumed = if may_resume { scheduling::size(&vm.largest()) } else { placed.size };
            (demand.size, demand.resumed) = (demand.size.plus(placed.size), demand.resumed.plus(resumed));
            for (kind, count) in placed.accelerators {
                let all = demand.accelerators.entry(kind).or_default();
                *all = all.saturating_add(count);
            }
            if !vm.spec.placement.anti_affinity.is_empty() {
                demand.view.to_mut().take(vm.node, vm.id);
            }
        }
        demand
    }

    /// What keeps a group from a node, apart from the scheduler's constraints.
    fn mismatch(&self, group: &Group, node: NodeId) -> Option<String> {
        let (source, target) = (self.node(group.node)?, self.node(node)?);
        let vms = || self.vms_in_group(group);
        let has_memory = |vm: &Arc<VmRecord>| {
            Some(vm.id) == group.live || vm.passage().is_ok_and(|passage| passage == Passage::Suspended)
        };
        let vendors = source.offer.cpu.as_ref().zip(target.offer.cpu.as_ref());
        let has_shared = self.volumes_in_group(group).any(|volume| volume.shared);
        let is_cleaning = |record: &Arc<MoveRecord>| {
            record.from == node && record.has_departed() && record.group.ids().any(|id| group.has(id))
        };
        let why = if node == group.node {
            "it is there already"
        } else if !target.works() || self.is_unheard(node) {
            "the node does not answer, or its agent does not work"
        } else if !target.offer.has_moves {
            "its agent is too old to receive VMs"
        } else if vendors.is_some_and(|(ours, theirs)| ours.vendor != theirs.vendor) && vms().any(has_memory)
        {
            "its processor is of another vendor, so a guest cannot continue there"
        } else if !vms().all(|vm| target.has_storages(&vm.stored.storages)) {
            return Some(Explanation::words(Reason::Storage, &Placement::default()));
        } else if has_shared && !target.offer.sharing.has_virtiofsd {
            "shared volumes need virtiofsd, and the node does not have it"
        } else if self.is_in_mesh(group.node) && !self.is_in_mesh(node) && vms().any(|vm| vm.nic.is_some()) {
            return Some(Explanation::words(Reason::Mesh, &Placement::default()));
        } else if self.moves_on(node).any(is_cleaning) {
            "the node is still deleting its copy from an earlier move"
        } else if self.has_kept_disk_among(node, &group.volumes) {
            // Its agent would take the older data for the volume.
            "the node has an older copy of a volume as a kept disk, which must be removed first"
        } else {
            return self.check_limits(group, node).err().map(|refusal| refusal.to_string());
        };
        Some(why.into())
    }

    fn has_kept_disk_among(&self, node: NodeId, volumes: &[VolumeId]) -> bool {
        let is_it = |of| volumes.binary_search(&VolumeId::from_untyped(of)).is_ok();
        !volumes.is_empty() && self.kept_disks_on(node).any(|kept| is_it(kept.of))
    }

    fn check_limits(&self, group: &Group, node: NodeId) -> Result<(), Refusal> {
        let there = self.vm_count_on(node).saturating_add(self.incoming_on(node).vms);
        if there.saturating_add(group.vms.len()) > NODE_VMS_MAX {
            return Err(Refusal::TooMany(NODE_VMS_MAX));
        }
        self.check_count(node, group.volumes.len().saturating_add(group.stored.len()))?;
        self.check_plan_room(node, self.plan_bytes_of(group))
    }

    /// Most bytes that a group adds to the plan of its target.
    pub(super) fn plan_bytes_of(&self, group: &Group) -> u64 {
        let first = self.vms_in_group(group).next();
        let rules = first.map_or(0, |vm| rules_plan_bytes(&vm.project, self.outbound(&vm.project)));
        let vms = self.vms_in_group(group).map(|vm| vm_plan_bytes(vm));
        let members = vms.chain(self.volumes_in_group(group).map(|volume| plan_bytes(volume)));
        members.map(|bytes| bytes.saturating_add(MEMBER_PLAN_BYTES)).fold(rules, u64::saturating_add)
    }

    /// The moves that bring a group to this node, until their handover.
    pub fn incoming_moves(&self, node: NodeId) -> impl Iterator<Item = &Arc<MoveRecord>> {
        self.moves_on(node).filter(move |record| record.to == node && record.is_before_handover())
    }

    /// The VMs of these moves, as they are on their sources.
    pub fn incoming_vms(&self, node: NodeId) -> impl Iterator<Item = &Arc<VmRecord>> {
        self.incoming_moves(node).flat_map(|record| self.vms_in_group(&record.group))
    }

    pub(crate) fn incoming_on(&self, node: NodeId) -> Incoming {
        self.incoming_moves(node).fold(Incoming::default(), |sum, record| Incoming {
            vms: sum.vms + record.group.vms.len(),
            volumes: sum.volumes + record.group.volumes.len() + record.group.stored.len(),
            plan_bytes: sum.plan_bytes.saturating_add(record.plan_bytes),
        })
    }

    /// The room that a move takes on its target until the handover.
    pub(super) fn reservations(&self, record: &MoveRecord) -> Vec<Placed> {
        // The target holds room already for a VM that is to continue there.
        let vms = self.vms_in_group(&record.group).filter(|vm| vm.resumes_on() != Some(record.to));
        let vms = vms.filter_map(|vm| scheduling::placed(vm));
        let local = self.volumes_in_group(&record.group).filter(|volume| volume.storage.is_none());
        let volumes = local.filter_map(|volume| Some(scheduling::placed_volume(volume)?.1));
        vms.chain(volumes).map(|placed| Placed { stays: true, ..placed }).collect()
    }

    pub(super) fn reserve(&mut self, record: &MoveRecord) {
        for placed in self.reservations(record) {
            self.view.put(record.to, placed);
        }
    }

    pub(super) fn unreserve(&mut self, record: &MoveRecord) {
        for id in record.left_behind() {
            self.view.take(record.to, id);
            // The command that ends the move may have placed it there.
            let is_there = |vm: &&Arc<VmRecord>| vm.node == record.to || vm.resumes_on() == Some(record.to);
            if let Some(vm) = self.vms.get(&id).filter(is_there) {
                scheduling::put(&mut self.view, vm);
            }
        }
    }

    /// Keeps the room that moves free on a node for the VMs that wait for it.
    pub(super) fn hold_room_on(&mut self, node: NodeId) {
        let leaving = self.moves_on(node).filter(|record| record.from == node);
        let priority = leaving.map(|record| record.reserves).max().unwrap_or(0);
        self.view.set_reserved(node, priority);
    }

    /// Adds the reservations of all moves to a new view.
    pub(crate) fn reserve_for_moves(&mut self) {
        for record in self.unfinished_moves().cloned().collect::<Vec<_>>() {
            if record.is_before_handover() {
                self.reserve(&record);
            }
            self.hold_room_on(record.from);
        }
    }
}
