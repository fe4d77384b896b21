//! Derives the plans of one node as differences. Pure.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::{HostPlan, PlanChange, VmPlan};
use blixard_api::{ProjectName, VmId};

use crate::plan::vm::vm_plan;
use crate::plan::{is_listed, is_ordinary, plan_for, plan_with};
use crate::{NodeId, RecordKey, State, VmRecord, selection};

/// A new plan of a node.
#[derive(Debug)]
pub enum NextPlan {
    /// The whole plan.
    Whole(HostPlan),
    /// Its difference from the previous one.
    Change(PlanChange),
}

/// Whether a [`Planner`] must be told of changes of this record.
pub fn concerns(record: &RecordKey) -> bool {
    selection::concerns(record) || concerns_all(record)
}

/// Whether this record decides for any VM if it is [ordinary](is_ordinary).
fn concerns_all(record: &RecordKey) -> bool {
    matches!(record, RecordKey::Service(_) | RecordKey::Address(_) | RecordKey::Difference(_))
}

/// Remembers from what the previous plan was derived. A new one begins with a whole plan.
#[derive(Debug, Default)]
pub struct Planner {
    /// The previous plan without its VMs.
    plan: Option<HostPlan>,
    /// The networks with `ipv4_names_only`. Their other settings are in the plan.
    networks: Vec<String>,
    /// The [ordinary](is_ordinary) VMs. The state copies a held record before it changes it.
    ordinary: BTreeMap<VmId, Arc<VmRecord>>,
    /// The same VMs by their project and networks.
    groups: BTreeMap<Group, BTreeSet<VmId>>,
    /// The other VMs of the node, with their plans if they are listed. They are examined each time.
    others: BTreeMap<VmId, Option<Box<VmPlan>>>,
}

/// A project and the names of networks.
type Group = (ProjectName, Vec<String>);

fn group_of(vm: &VmRecord) -> Group {
    (vm.project.clone(), vm.nics().map(|nic| nic.network.clone()).collect())
}

/// What decides the plan of a listed VM, apart from its networks.
enum Basis {
    Record(Arc<VmRecord>),
    Plan(Box<VmPlan>),
}

impl Planner {
    /// The newest plan. See [`plan_for`]. `changed` has the records that have changed since the last call, or
    /// is `None` if any may have.
    pub fn next(
        &mut self,
        state: &State,
        node: NodeId,
        changed: Option<&BTreeSet<RecordKey>>,
    ) -> Option<NextPlan> {
        self.change(state, node, changed)
            .map(NextPlan::Change)
            .or_else(|| plan_for(state, node).map(NextPlan::Whole))
    }

    /// The difference from the previous plan; `None` if the agent needs the whole plan.
    fn change(
        &mut self,
        state: &State,
        node: NodeId,
        changed: Option<&BTreeSet<RecordKey>>,
    ) -> Option<PlanChange> {
        let before = self.plan.take();
        let changed = changed.filter(|changed| before.is_some() && !changed.iter().any(concerns_all));
        let (updated, dropped) = self.examine(state, node, changed);
        let samples = self.groups.values().filter_map(BTreeSet::first);
        let ids: BTreeSet<&VmId> = self.others.keys().chain(samples).collect();
        let vms: Vec<&Arc<VmRecord>> = ids.into_iter().filter_map(|id| state.vm(*id)).collect();
        let mut plan = plan_with(state, node, &vms, Vec::new())
            .filter(|plan| plan.moves.is_empty() && !state.holds_moves_on(node))?;
        self.plan = Some(plan.clone());
        let networks = state.networks_for(vms.into_iter()).into_iter().filter(|it| it.ipv4_names_only);
        let networks = std::mem::replace(&mut self.networks, networks.map(|it| it.name.clone()).collect());
        let base = before.filter(|it| it.has_settings_of(&plan) && networks == self.networks)?.generation;
        plan.vms = updated.into_iter().map(|vm| vm_plan(state, vm)).collect();
        Some(PlanChange { base, plan, dropped })
    }

    /// Returns the VMs whose plans may be new or different, and those that the plan no longer lists.
    fn examine<'a>(
        &mut self,
        state: &'a State,
        node: NodeId,
        changed: Option<&BTreeSet<RecordKey>>,
    ) -> (Vec<&'a Arc<VmRecord>>, BTreeSet<VmId>) {
        let mut due: BTreeSet<VmId> = selection::due(state, node, changed).into_iter().collect();
        due.extend(self.others.keys());
        if changed.is_none() {
            due.extend(self.ordinary.keys());
        }
        let (mut updated, mut dropped) = (Vec::new(), BTreeSet::new());
        for id in due {
            let (old, vm) = (self.forget(id), state.vm(id).filter(|vm| vm.node == node));
            let is_same = match vm {
                Some(vm) if is_ordinary(state, vm) => {
                    self.groups.entry(group_of(vm)).or_default().insert(id);
                    self.ordinary.insert(id, Arc::clone(vm));
                    matches!(&old, Some(Basis::Record(old)) if Arc::ptr_eq(old, vm))
                }
                Some(vm) if is_listed(state, vm) => {
                    let plan = Box::new(vm_plan(state, vm));
                    let is_same = matches!(&old, Some(Basis::Plan(old)) if *old == plan);
                    self.others.insert(id, Some(plan));
                    is_same
                }
                unlisted => {
                    self.others.extend(unlisted.map(|_| (id, None)));
                    dropped.extend(old.map(|_| id));
                    continue;
                }
            };
            updated.extend(vm.filter(|_| !is_same));
        }
        (updated, dropped)
    }

    /// Forgets a VM. Returns `None` if the previous plan did not list it.
    fn forget(&mut self, id: VmId) -> Option<Basis> {
        let Some(vm) = self.ordinary.remove(&id) else { return self.others.remove(&id)?.map(Basis::Plan) };
        if let Entry::Occupied(mut group) = self.groups.entry(group_of(&vm)) {
            group.get_mut().remove(&id);
            if group.get().is_empty() {
                group.remove();
            }
        }
        Some(Basis::Record(vm))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::testing::{Cluster, create, id};

    /// The test cluster checks with this after each command that the differences lead to the whole plans.
    #[derive(Debug, Default)]
    pub(crate) struct Follower(BTreeMap<NodeId, (Planner, HostPlan, Option<Records>)>);

    type Records = BTreeMap<RecordKey, Option<Vec<u8>>>;

    /// The records that concern a planner, unless they are too many. The marks of the state belong to the
    /// test.
    fn records(state: &State) -> Option<Records> {
        let keys = state.vms().nth(100).is_none().then(|| state.keys())?;
        Some(
            keys.iter()
                .filter(|key| concerns(key))
                .map(|key| (key.clone(), state.record(key).unwrap()))
                .collect(),
        )
    }

    impl Clone for Follower {
        fn clone(&self) -> Self {
            Self::default()
        }
    }

    impl Follower {
        pub(crate) fn check(&mut self, state: &State) {
            // Tests of limits have too many VMs and nodes for this.
            for node in state.nodes().take(3).filter(|it| state.vms_on(it.id).nth(30).is_none()) {
                let (planner, plan, read) = self.0.entry(node.id).or_default();
                if plan.generation.0 == node.plan_generation {
                    continue;
                }
                let before = std::mem::replace(read, records(state));
                let changed = before.as_ref().zip(read.as_ref()).map(|(old, new)| {
                    old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key)).cloned().collect()
                });
                match planner.next(state, node.id, changed.as_ref()) {
                    Some(NextPlan::Whole(whole)) => *plan = whole,
                    Some(NextPlan::Change(change)) => {
                        assert_eq!(change.base, plan.generation);
                        change.apply_to(plan);
                        plan.vms.sort_by_key(|vm| vm.vm);
                    }
                    None => continue,
                }
                assert_eq!(Some(&*plan), plan_for(state, node.id).as_ref());
            }
        }
    }

    #[test]
    fn a_change_has_only_the_vms_whose_records_have_changed() {
        let (mut cluster, mut planner) = (Cluster::new(24), Planner::default());
        cluster.run(create(1, "a")).unwrap();
        assert!(
            matches!(planner.next(&cluster.state, NodeId(1), None), Some(NextPlan::Whole(plan)) if plan.vms.len() == 1)
        );
        cluster.run(create(2, "b")).unwrap();
        let changed = cluster.state.take_changed();
        let Some(NextPlan::Change(change)) = planner.next(&cluster.state, NodeId(1), Some(&changed)) else {
            panic!("no change")
        };
        assert_eq!(change.plan.vms.iter().map(|vm| vm.vm).collect::<Vec<_>>(), [id(2)]);
    }
}
