//! Decides the next step of the removal of a lost node.

use std::collections::BTreeSet;

use blixard_api::VmId;
use blixard_api::backup::SubjectKind;
use blixard_api::backup_restore::RestorePhase;
use blixard_api::loss::Fallback;
use blixard_api::vm::Desired;

use super::view::Exposed;
use super::{PlannedRestore, RemovalChange, RemovalRecord};
use crate::{Command, MemberCommand, NodeId, NodeStatus, State, VmRecord, scheduler, scheduling};

/// What the leader does next for a removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// It waits until the node's lease has certainly ended, and then proposes [`RemovalChange::Vouch`].
    AwaitLease,
    /// It proposes these commands.
    Propose(Vec<Command>),
    /// It begins this restore.
    Restore(PlannedRestore),
    /// It waits for this.
    Wait(String),
}

impl State {
    /// Whether the node of a removal has been silent since that began.
    pub(super) fn is_still_lost(&self, record: &RemovalRecord) -> bool {
        let offer = self.node(record.node).map(|node| &node.offer);
        offer.is_some_and(|offer| offer.status != NodeStatus::Up && offer.suspicion == record.suspicion)
            && !self.is_before_recovery(record.revision)
    }

    /// The next step of a removal that has not ended.
    pub fn removal_step(&self, record: &RemovalRecord) -> Step {
        let change = |change| Step::Propose(vec![record.command(change)]);
        let Some(node) = self.node(record.node) else { return change(RemovalChange::End(None)) };
        if !self.is_still_lost(record) {
            let problem = "the node has answered again, or the cluster was restored".to_owned();
            return change(RemovalChange::End(Some(problem)));
        }
        if !node.offer.vouched {
            let is_down = node.offer.status == NodeStatus::Down;
            return if is_down { change(RemovalChange::Vouch) } else { Step::AwaitLease };
        }
        let left = self.exposed_on(record.node);
        let is_given_up = |it: &&Exposed| record.give_up.contains(&it.id);
        let vms = left.iter().filter(is_given_up).filter(|it| it.subject.kind == SubjectKind::Vm);
        let removed = self.vms_on(record.node).filter(|vm| vm.desired == Desired::Gone).map(|vm| vm.id);
        let vms: Vec<_> = vms.map(|it| it.id).chain(removed).collect();
        if !vms.is_empty() {
            return change(RemovalChange::Forget(vms));
        }
        let planned = |it: &&Exposed| {
            record.restores.iter().any(|plan| plan.project == it.project && plan.only.contains(&it.subject))
        };
        let others: Vec<_> = left.iter().filter(|it| !is_given_up(it) && !planned(it)).collect();
        let mut copies = BTreeSet::new();
        let once = others.iter().filter(|it| it.copy.is_none_or(|copy| copies.insert(copy.id)));
        let commands: Vec<_> = once.filter_map(|it| self.departure(record, it)).collect();
        if !commands.is_empty() {
            return Step::Propose(commands);
        }
        if let Some(plan) = record.restores.first() {
            return self.restore_step(record, plan);
        }
        let is_stored =
            |it: &Exposed| (it.subject.kind, it.fallback) == (SubjectKind::Volume, Fallback::Storage);
        if let Some(leaving) = others.iter().find(|it| !it.needs_decision() && !is_stored(it)) {
            let shown = leaving.shown();
            return Step::Wait(match leaving.copy {
                Some(copy) => format!("the copy of {shown} on node {}", self.node_name(copy.node)),
                None => format!("a node that can take {shown}"),
            });
        }
        if let Some(stuck) = others.iter().find(|it| it.needs_decision()) {
            let reason = self.standby_of(stuck.id).and_then(|copy| copy.reason.as_ref());
            let reason = reason.map(|reason| format!(" from its copy: {reason}")).unwrap_or_default();
            return change(RemovalChange::End(Some(format!("{} has not come back{reason}", stuck.shown()))));
        }
        let local = self.volumes_on(record.node).filter(|it| it.storage.is_none()).map(|it| it.id.untyped());
        let rest: Vec<_> = self.vms_on(record.node).map(|vm| vm.id).chain(local).collect();
        if !rest.is_empty() {
            return change(RemovalChange::Forget(rest));
        }
        match self.removable_node(record.node) {
            Ok(_) => {
                Step::Propose(vec![Command::Member(Box::new(MemberCommand::Remove { node: record.node }))])
            }
            Err(refusal) => change(RemovalChange::End(Some(refusal.to_string()))),
        }
    }

    /// The command that takes something off the node, unless that happens without one.
    fn departure(&self, record: &RemovalRecord, exposed: &Exposed) -> Option<Command> {
        if exposed.fallback == Fallback::Copy {
            let copy = exposed.copy.filter(|copy| copy.is_behind)?;
            return copy.is_reachable.then(|| record.command(RemovalChange::Promote(copy.id)));
        }
        let vm = self.vm(exposed.id).filter(|_| !exposed.needs_decision())?;
        if vm.spec.placement.constraints.iter().any(|it| self.names_lost_node(it)) {
            // It may have to follow a VM that is being restored.
            return record.restores.is_empty().then(|| record.command(RemovalChange::Unpin(vm.id)));
        }
        // The leader places these anyway, and may preempt other VMs for them.
        if self.may_be_placed(vm) && vm.desired == Desired::Running {
            return None;
        }
        Some(record.command(RemovalChange::Rehome(vm.id, self.new_home(vm)?)))
    }

    fn new_home(&self, vm: &VmRecord) -> Option<NodeId> {
        let mut request = scheduling::request(vm);
        if !vm.is_to_run() {
            request.size = scheduler::Size { disk_mib: request.size.disk_mib, ..Default::default() };
        }
        let mut view = self.view.clone();
        view.take(vm.node, vm.id);
        scheduler::find_free(&view, &request)
    }

    fn restore_step(&self, record: &RemovalRecord, plan: &PlannedRestore) -> Step {
        let change = |change| Step::Propose(vec![record.command(change)]);
        let is_here = |id: VmId| self.vm(id).is_some_and(|vm| vm.node == record.node);
        let waits = |id| Step::Wait(format!("the restore {id} in the project {}", plan.project));
        match self.backup_restore(&plan.project, plan.id) {
            Some(restore) if restore.is_active() => waits(plan.id),
            Some(restore) => {
                let problem = (restore.phase != RestorePhase::Complete).then(|| restore.problems.join("; "));
                change(RemovalChange::Restored(plan.id, problem))
            }
            None => {
                // It belongs to an earlier removal of this node, or to a user.
                let other = self.backup_restores_of(&plan.project).find(|restore| {
                    restore.is_active() && restore.items.iter().any(|item| item.replaces.is_some_and(is_here))
                });
                if let Some(other) = other {
                    return waits(other.request.id);
                }
                let blockers = self.blockers(record.node, plan);
                let mut vms = blockers.iter().filter_map(|id| self.vm(*id));
                let planned =
                    || record.restores.iter().filter(|it| it.project == plan.project).flat_map(|it| &it.only);
                match vms.find(|vm| !planned().any(|it| it.kind == SubjectKind::Vm && it.name == vm.name)) {
                    Some(vm) => {
                        let problem =
                            format!("the VM {} has not come back, and uses one of its volumes", vm.name);
                        change(RemovalChange::Restored(plan.id, Some(problem)))
                    }
                    None if blockers.is_empty() => Step::Restore(plan.clone()),
                    None => change(RemovalChange::Forget(blockers.iter().copied().collect())),
                }
            }
        }
    }

    /// The VMs that tie a volume of a restore to the lost node, and do not come back with it. A later restore
    /// creates them again, beside that volume.
    pub(super) fn blockers(&self, node: NodeId, plan: &PlannedRestore) -> BTreeSet<VmId> {
        let volumes = plan.only.iter().filter(|it| it.kind == SubjectKind::Volume);
        let users = volumes.flat_map(|volume| self.users_of(&plan.project, &volume.name));
        let comes_along =
            |name: &str| plan.only.iter().any(|it| it.kind == SubjectKind::Vm && it.name == name);
        users.filter(|vm| vm.node == node && !comes_along(&vm.name)).map(|vm| vm.id).collect()
    }
}

impl VmRecord {
    /// Whether it would run if its host had not been lost.
    pub fn is_to_run(&self) -> bool {
        self.desired == Desired::Running && (!self.has_ended() || self.restarts_by_itself())
    }
}
