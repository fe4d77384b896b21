//! Chooses the node of a copy. It must be able to run the VMs, and so it may also hold their data.

use std::borrow::Cow;
use std::cmp::Reverse;

use blixard_api::VolumeId;
use blixard_api::placement::{Constraint, Placement, Scope};

use super::{StandbyRecord, StandbyRefusal, StandbyState};
use crate::scheduler::{self, Data, Explanation, Member, Reason, Request, Size, View};
use crate::{NodeId, NodeStatus, Refusal, State, VmRecord, VolumeRecord, scheduling};

/// How long a copy waits for its node, in milliseconds. A reboot must not cost a whole new copy.
pub const ABSENCE_MS: u64 = 600_000;

impl State {
    fn members_of_standby<'a>(&'a self, record: &'a StandbyRecord) -> impl Iterator<Item = &'a VmRecord> {
        record.members.iter().filter_map(|member| self.vm(member.id)).map(AsRef::as_ref)
    }

    fn volumes_of_standby<'a>(&'a self, record: &'a StandbyRecord) -> impl Iterator<Item = &'a VolumeRecord> {
        record.disks.iter().filter_map(|it| self.volume(VolumeId::from_untyped(it.disk))).map(AsRef::as_ref)
    }

    /// The cluster without the group, whose present place must not count against its own anti-affinity.
    fn view_without(&self, record: &StandbyRecord) -> Cow<'_, View> {
        let mut view = Cow::Borrowed(&self.view);
        for vm in self.members_of_standby(record).filter(|vm| !vm.spec.placement.anti_affinity.is_empty()) {
            view.to_mut().take(vm.node, vm.id);
        }
        view
    }

    /// The scheduler's score for a copy on this node, or its first objection.
    fn judge(&self, view: &View, record: &StandbyRecord, node: NodeId) -> Result<i64, (Reason, String)> {
        let reserve = |more: u64| self.reserve_mib(node, record.source, |mib| mib.saturating_add(more));
        let memory_mib = reserve(record.memory_mib).saturating_sub(reserve(0));
        let size = Size { memory_mib, disk_mib: record.size_mib(), ..Size::default() };
        let placement = Placement::default();
        let for_volumes = Request {
            project: &record.project,
            size,
            placement: &placement,
            image: None,
            data: Data::Anywhere,
            avoid: &[],
            member: Member::default(),
        };
        let for_vm = |vm| Request { size, data: Data::Anywhere, avoid: &[], ..scheduling::request(vm) };
        let requests = self.members_of_standby(record).map(for_vm);
        let mut score = i64::MAX;
        for request in requests.chain(record.members.is_empty().then_some(for_volumes)) {
            if let Some(reason) = scheduler::refuses(view, &request, node) {
                return Err((reason, Explanation::words(reason, request.placement)));
            }
            score = score.min(scheduler::score(view, &request, node));
        }
        Ok(score)
    }

    fn standby_merit(&self, view: &View, record: &StandbyRecord, node: NodeId) -> Result<i64, String> {
        if !self.node(node).is_some_and(|node| node.works()) || self.is_unheard(node) {
            return Err("the node does not answer, or its agent does not work".to_owned());
        }
        if !record.members.is_empty() && self.is_in_mesh(record.source) && !self.is_in_mesh(node) {
            return Err(Explanation::words(Reason::Mesh, &Placement::default()));
        }
        self.check_plan_room(node, record.plan_bytes()).map_err(|refusal| refusal.to_string())?;
        self.judge(view, record, node).map_err(|(_, why)| why)
    }

    pub(super) fn check_standby_node(&self, record: &StandbyRecord, node: NodeId) -> Result<(), Refusal> {
        // Otherwise the present copy may be the last.
        let has_source = self.node(record.source).is_some_and(|source| source.works());
        let has_problem =
            record.is_usable() && self.volumes_of_standby(record).any(|it| it.problem.is_some());
        if !has_source
            || has_problem
            || record.is_last_good()
            || node == record.source
            || record.node == Some(node)
        {
            return Err(StandbyRefusal::Changed.into());
        }
        let merit = self.standby_merit(&self.view_without(record), record, node);
        merit.map(drop).map_err(|why| Refusal::NoRoom { node: self.node_name(node), why })
    }

    /// The best node for a new copy.
    ///
    /// # Errors
    /// Why the first few other nodes cannot take it.
    pub fn node_for_standby(&self, record: &StandbyRecord) -> Result<NodeId, String> {
        // Volumes that will be used together must fail over to the same node.
        let names: Vec<&str> = self.volumes_of_standby(record).map(|volume| volume.name.as_str()).collect();
        let partners = self.partners(&record.project, &names).placed.into_iter();
        let tied: Vec<NodeId> =
            partners.filter_map(|it| self.standby_of(it.volume.id.untyped())?.node).collect();
        let zone = |node| self.view.node(node).and_then(|it| it.info.label(Scope::Zone.name()));
        let (view, mut best, mut refused) = (self.view_without(record), None, Vec::new());
        for node in self.nodes().filter(|node| node.id != record.source && Some(node.id) != record.node) {
            match self.standby_merit(&view, record, node.id) {
                Ok(score) => {
                    let serves_jobs =
                        self.volumes_of_standby(record).all(|it| self.job_kept_from(it, node.id).is_none());
                    let is_apart = zone(node.id) != zone(record.source);
                    best = best.max(Some((
                        tied.contains(&node.id),
                        serves_jobs,
                        is_apart,
                        score,
                        Reverse(node.id),
                    )));
                }
                Err(why) if refused.len() < 3 => refused.push(format!("; {}: {why}", node.name)),
                Err(_) => {}
            }
        }
        best.map(|(.., Reverse(node))| node).ok_or_else(|| format!("no node can take it{}", refused.concat()))
    }

    /// Whether the leader should look for a new node for a copy.
    pub fn needs_standby_node(&self, record: &StandbyRecord, now_ms: u64) -> bool {
        let is_leaving = record.ids().any(|id| self.moving(id).is_some());
        if record.state == StandbyState::Promoting || !self.node(record.source).is_some_and(|it| it.works()) {
            return false;
        }
        let Some(node) = record.node.and_then(|node| self.node(node)) else { return true };
        let is_long = |since_ms: u64| now_ms.saturating_sub(since_ms) >= ABSENCE_MS;
        let is_absent = node.offer.status == NodeStatus::Down && is_long(node.offer.down_at_ms);
        let is_full =
            !node.offer.disk.is_free() && record.state == StandbyState::Behind && is_long(record.since_ms);
        let is_forbidden = || {
            let verdict = self.judge(&self.view_without(record), record, node.id);
            matches!(verdict, Err((Reason::Constraint(_) | Reason::AntiAffinity, _)))
        };
        // After a restore, a host may have the newest data in a copy.
        !is_leaving
            && !record.is_last_good()
            && !(record.is_usable() && self.volumes_of_standby(record).any(|it| it.problem.is_some()))
            && !self.awaits_operator()
            && (is_absent || is_full || node.offer.drain_grace_ms.is_some() || is_forbidden())
    }

    /// Checks that the constraints of a VM leave a second node for its copy. Only proposers ask this.
    ///
    /// # Errors
    /// [`StandbyRefusal::Impossible`].
    pub fn check_second_node(&self, constraints: &[Constraint]) -> Result<(), StandbyRefusal> {
        let mut fit =
            self.view.nodes().filter(|node| constraints.iter().all(|it| it.holds(node.info.label(&it.key))));
        let why = "the constraints of the VM allow fewer than two nodes";
        fit.nth(1).map(drop).ok_or_else(|| StandbyRefusal::Impossible(why.to_owned()))
    }
}
