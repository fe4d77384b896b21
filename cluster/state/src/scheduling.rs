//! Translates replicated records into the scheduler's model.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_agent_api::Digest;
use blixard_api::ProjectStr;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::VmSpec;

use crate::application::spread::member;
use crate::scheduler::{
    Data, NodeInfo, Placed, Reason, Request, Size, View, counted, counted_for, device_key,
};
use crate::{
    Capacity, MountNeeds, NodeId, NodePolicy, NodeRecord, NodeStatus, State, VmRecord, VolumeRecord,
};

/// The room that a VM takes while it runs.
pub fn size(spec: &VmSpec) -> Size {
    Size {
        cpu_milli: u64::from(spec.vcpus).saturating_mul(1000),
        memory_mib: u64::from(spec.memory_mib),
        pinned_mib: if spec.placement.devices.is_empty() { 0 } else { spec.memory_mib.into() },
        disk_mib: spec.disk_mib,
    }
}

/// A node as the scheduler sees it. A suspected node keeps its VMs and takes no new ones.
pub fn node_info(node: &NodeRecord) -> NodeInfo {
    let offer = &node.offer;
    let policy = &offer.policy;
    NodeInfo {
        id: node.id,
        name: node.name.clone(),
        arch: offer.capacity.map(|capacity| capacity.arch).unwrap_or_default(),
        room: offer.capacity.map(|capacity| room(&capacity, policy)),
        accelerators: counted(&policy.accelerators, &offer.devices).into_owned(),
        labels: node.all_labels(),
        taints: policy.taints.clone(),
        up: offer.status == NodeStatus::Up,
        cordoned: node.cordoned,
        agentless: offer.agent.is_some(),
        has_full_disk: !offer.disk.is_free(),
        cost: policy.cost,
        lacks: Arc::new(offer.lacks.iter().copied().collect()),
        storages: offer.storages.keys().filter(|name| node.has_storage(name)).cloned().collect(),
    }
}

/// The memory that a new node reserves for its host, in MiB: 512 MiB for its kernel and services, and 1/32
/// for what VMs cost beyond their guests, which is up to 4 MiB each. A small host reserves at most a quarter.
pub(crate) fn usual_reserve_mib(memory_mib: u64) -> u64 {
    (512 + memory_mib / 32).min(memory_mib / 4)
}

/// The room for VMs: the capacity without the reserve, times the overcommit.
fn room(capacity: &Capacity, policy: &NodePolicy) -> Size {
    let share = |there: u64, percent: u32| there.saturating_mul(u64::from(percent)) / 100;
    let cpu_milli = u64::from(capacity.cpus).saturating_mul(1000).saturating_sub(policy.reserve_cpu_milli);
    let memory_mib = capacity.memory_mib.saturating_sub(policy.reserve_memory_mib);
    Size {
        cpu_milli: share(cpu_milli, policy.cpu_percent),
        memory_mib: share(memory_mib, policy.memory_percent),
        pinned_mib: share(memory_mib, policy.memory_percent.min(100)),
        disk_mib: share(capacity.disk_mib, policy.disk_percent),
    }
}

/// The room that a placed VM takes now; `None` if nothing of it is left on its node. A VM that has ended
/// or is suspended takes only disk. One that its restart policy will start again keeps all its room, and
/// cannot be preempted meanwhile. So does one that has come to its node to continue there.
pub fn placed(vm: &VmRecord) -> Option<Placed> {
    if !vm.has_node() {
        return None;
    }
    let whole = placed_whole(vm);
    let has_halted = vm.halted_since() > 0;
    let runs = !vm.has_ended() && !has_halted && !vm.stays_suspended() && !vm.upkeep.needs_only_disk;
    if runs {
        return Some(whole);
    }
    if !has_halted && (vm.restarts_by_itself() || vm.resumes_on() == Some(vm.node)) {
        return Some(Placed { stays: true, ..whole });
    }
    let size = Size { disk_mib: whole.size.disk_mib, ..Size::default() };
    Some(Placed { size, accelerators: BTreeMap::new(), stays: true, ..whole })
}

/// The room that another node holds for a VM that is to continue there.
pub fn awaited(vm: &VmRecord) -> Option<(NodeId, Placed)> {
    let node = vm.resumes_on().filter(|node| *node != vm.node)?;
    Some((node, Placed { stays: true, ..placed_whole(vm) }))
}

/// A VM with all the room that it takes while it runs.
pub fn placed_whole(vm: &VmRecord) -> Placed {
    let placement = &vm.spec.placement;
    Placed {
        id: vm.id,
        project: vm.project.clone(),
        size: size(&vm.largest()),
        accelerators: counted_for(placement).into_owned(),
        groups: placement.anti_affinity.iter().cloned().chain(member(&vm.spec).group()).collect(),
        priority: placement.priority,
        stays: (placement.on_node_loss == OnNodeLoss::Wait && vm.has_local_data())
            || vm.never_forked()
            || vm.is_rescue()
            || vm.may_be_suspended(),
    }
}

/// The room that a named volume takes, whether a VM uses it or not; `None` if it has no node yet.
pub fn placed_volume(volume: &VolumeRecord) -> Option<(NodeId, Placed)> {
    let placed = Placed {
        id: volume.id.untyped(),
        project: volume.project.clone(),
        size: Size { disk_mib: volume.local_mib(), ..Size::default() },
        accelerators: BTreeMap::new(),
        groups: Vec::new(),
        priority: 0,
        stays: true,
    };
    Some((volume.node?, placed))
}

/// Updates a VM in the view; see [`placed`] and [`awaited`].
pub fn put(view: &mut View, vm: &VmRecord) {
    if let Some((node, placed)) = awaited(vm) {
        view.put(node, placed);
    }
    match placed(vm) {
        Some(placed) => view.put(vm.node, placed),
        None => drop(view.take(vm.node, vm.id)),
    }
}

/// What its own node lacks to start a VM again that has ended or is parked.
pub fn refuses_again(view: &View, vm: &VmRecord) -> Option<Reason> {
    let node = view.node(vm.node)?;
    let own = node.vms.get(&vm.id).map(|placed| placed.size).unwrap_or_default();
    if own.memory_mib == 0 && vm.spec.placement.priority < view.reserved(vm.node) {
        return Some(Reason::Reserved);
    }
    let short = node.short_of(size(&vm.largest()), own).map(Reason::Room);
    let mut wanted = counted_for(&vm.spec.placement).into_owned();
    // A VM that waits for its restart still has its devices.
    for key in vm.spec.placement.devices.keys().filter(|_| own.pinned_mib > 0).map(|kind| device_key(kind)) {
        wanted.insert(key, 0);
    }
    short.or((!node.has_accelerators(&wanted)).then_some(Reason::Accelerators))
}

/// The request for a node for this VM.
pub fn request(vm: &VmRecord) -> Request<'_> {
    let new_volume = vm.dispensable_volume().map(|_| Size { disk_mib: vm.spec.disk_mib, ..Size::default() });
    Request {
        project: &vm.project,
        size: Size { disk_mib: vm.local_disk_mib(), ..size(&vm.spec) }.plus(new_volume.unwrap_or_default()),
        placement: &vm.spec.placement,
        image: Some(vm.pins.image.digest),
        data: match vm.stored.storages.as_slice() {
            // Its local volumes are on its node.
            _ if vm.has_local_data() && new_volume.is_none() => Data::Only(std::slice::from_ref(&vm.node)),
            [] => Data::Anywhere,
            storages => Data::Storages(storages),
        },
        avoid: &vm.upkeep.avoid,
        member: member(&vm.spec),
    }
}

/// The request for a node for a new VM with these volumes.
pub fn new_request<'a>(
    project: &'a ProjectStr,
    spec: &'a VmSpec,
    image: Option<Digest>,
    volumes: &'a MountNeeds,
) -> Request<'a> {
    let own_mib = if volumes.has_own_volume { 0 } else { spec.disk_mib };
    Request {
        project,
        size: Size { disk_mib: volumes.disk_mib.saturating_add(own_mib), ..size(spec) },
        placement: &spec.placement,
        image,
        data: match &volumes.node {
            Some(node) => Data::Only(std::slice::from_ref(node)),
            None if volumes.serving.is_empty() => Data::Anywhere,
            None if !volumes.needs_virtiofsd && !volumes.is_narrowed => Data::Storages(&volumes.storages),
            None => Data::Only(&volumes.serving),
        },
        avoid: &[],
        member: member(spec),
    }
}

/// VMs for which a search has found no node. Thousands of similar ones may follow, and trying each of them
/// would take long.
#[derive(Debug, Default)]
pub struct Hopeless<'a>(Vec<Request<'a>>);

impl<'a> Hopeless<'a> {
    /// Most kinds of VMs that are remembered.
    const MAX: usize = 64;

    /// Remembers a VM.
    pub fn add(&mut self, vm: &'a VmRecord) {
        if self.0.len() < Self::MAX {
            self.0.push(request(vm));
        }
    }

    /// Whether the same nodes are possible for this VM and a remembered one.
    pub fn has_one_like(&self, vm: &VmRecord) -> bool {
        let new = request(vm);
        self.0.iter().any(|old| {
            let same_place = old.placement == new.placement && old.avoid == new.avoid && old.data == new.data;
            same_place
                && old.size == new.size
                && old.project == new.project
                && old.member.needs_mesh == new.member.needs_mesh
        })
    }

    /// Forgets all, because there is new room.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

impl State {
    /// The scheduler's view of the nodes and their free room. A clone is a snapshot to plan with.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Rebuilds the scheduler's view from all records.
    pub fn loaded(&mut self) {
        self.choose_edges();
        self.index_members();
        self.view = View::default();
        for node in self.nodes.values() {
            self.view.set_node(node_info(node));
            self.view.set_in_mesh(node.id, self.is_in_mesh(node.id));
        }
        for vm in self.vms.values() {
            put(&mut self.view, vm);
        }
        for (node, placed) in self.volumes.values().filter_map(|volume| placed_volume(volume)) {
            self.view.put(node, placed);
        }
        for (node, placed) in self.standby_reservations() {
            self.view.put(node, placed);
        }
        self.reserve_for_moves();
    }
}
