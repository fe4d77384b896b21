//! The room of the cluster, as it will be after the moves that a planner has chosen so far.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::scheduler::{Data, Placed, Request, Size, View, find_free, refuses, score};
use crate::state::moves::Group;
use crate::state::{NodeId, State, VmRecord, scheduling};

/// A group with the room that it takes.
#[derive(Debug)]
pub struct Load<'a> {
    /// The group.
    pub group: Group,
    /// What its members take together.
    pub size: Size,
    /// Its VMs, a running one first.
    vms: Vec<&'a VmRecord>,
    placed: Vec<Arc<Placed>>,
    accelerators: BTreeMap<String, u32>,
    state: &'a State,
}

impl<'a> Load<'a> {
    /// The load of a group on its present node.
    pub fn of(state: &'a State, group: Group) -> Self {
        let node = state.view().node(group.node);
        let placed: Vec<_> = group.ids().filter_map(|id| node?.vms.get(&id).cloned()).collect();
        let size = placed.iter().fold(Size::default(), |sum, it| sum.plus(it.size));
        let mut accelerators: BTreeMap<String, u32> = BTreeMap::new();
        for (kind, count) in placed.iter().flat_map(|it| &it.accelerators) {
            let all = accelerators.entry(kind.clone()).or_default();
            *all = all.saturating_add(*count);
        }
        let mut vms: Vec<&VmRecord> =
            group.vms.iter().filter_map(|id| state.vm(*id)).map(AsRef::as_ref).collect();
        vms.sort_by_key(|vm| vm.has_ended());
        Self { group, size, vms, placed, accelerators, state }
    }

    /// Its VMs.
    pub fn vms(&self) -> &[&'a VmRecord] {
        &self.vms
    }

    /// Takes it off a node.
    pub fn take(&self, view: &mut View, node: NodeId) {
        for placed in &self.placed {
            view.take(node, placed.id);
        }
    }

    /// Puts it on a node, where nothing can preempt it.
    pub fn put(&self, view: &mut View, node: NodeId) {
        for placed in &self.placed {
            view.put(node, Placed { stays: true, ..Placed::clone(placed) });
        }
    }

    fn request<'r>(&self, vm: &'r VmRecord, avoid: &'r [NodeId]) -> Request<'r> {
        let data = match vm.stored.storages.as_slice() {
            [] => Data::Anywhere,
            storages => Data::Storages(storages),
        };
        let request = scheduling::request(vm);
        let image = request.image.filter(|_| self.state.all_keep_images());
        Request { size: self.size, data, avoid, image, ..request }
    }

    /// Whether a node can take it. It must be on no node of the view, or it would keep itself away.
    pub fn fits(&self, view: &View, node: NodeId) -> bool {
        let mut view = std::borrow::Cow::Borrowed(view);
        if let Some(standby) = self.state.standby_of_group(&self.group).filter(|it| it.node == Some(node)) {
            self.state.lend_standby_room(view.to_mut(), standby);
        }
        let view = view.as_ref();
        let has_room = view.node(node).is_some_and(|it| {
            let is_open = it.info.takes() && it.info.room.is_some();
            is_open
                && it.short_of(self.size, Size::default()).is_none()
                && it.has_accelerators(&self.accelerators)
        });
        has_room
            && self.vms.iter().all(|vm| refuses(view, &self.request(vm, &[]), node).is_none())
            && self.state.suits_target(&self.group, node).is_ok()
            && self.state.strands(&self.group, node).is_none()
    }

    /// How much the scheduler wants it on a node. Higher is better.
    pub fn merit(&self, view: &View, node: NodeId) -> i64 {
        match self.vms.first() {
            Some(vm) => score(view, &Request { image: None, ..self.request(vm, &[]) }, node),
            None => {
                let free = view.node(node).and_then(|it| Some(it.info.room?.minus(it.used).disk_mib));
                i64::try_from(free.unwrap_or(0)).unwrap_or(i64::MAX)
            }
        }
    }

    /// The best node that can take it, apart from these. It must be on no node of the view.
    pub fn best(&self, view: &View, avoid: &[NodeId]) -> Option<NodeId> {
        let standby = self.state.standby_of_group(&self.group).and_then(|standby| standby.node);
        if let Some(node) = standby.filter(|node| !avoid.contains(node) && self.fits(view, *node)) {
            return Some(node);
        }
        if let Some(vm) = self.vms.first() {
            // The scheduler's search is much faster than a look at each node, and usually right.
            let favourite = find_free(view, &self.request(vm, avoid))?;
            if self.fits(view, favourite) {
                return Some(favourite);
            }
        }
        let others = view.nodes().map(|node| node.info.id).filter(|node| !avoid.contains(node));
        let possible = others.filter(|node| self.fits(view, *node));
        possible.max_by_key(|node| (self.merit(view, *node), std::cmp::Reverse(*node)))
    }
}
