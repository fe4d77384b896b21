//! Derives the plans of one node as differences. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_agent_api::{HostPlan, PlanChange, VmPlan};
use blixard_api::VmId;

use crate::level::PLAN_CHANGE_LEVEL;
use crate::plan::{listed, plan_with, vm_plan};
use crate::{NodeId, State, VmRecord};

/// A new plan of a node.
#[derive(Debug)]
pub enum NextPlan {
    /// The whole plan.
    Whole(HostPlan),
    /// Its difference from the previous one.
    Change(PlanChange),
}

/// Remembers from what the previous plan was derived. A new one begins with a whole plan.
#[derive(Debug, Default)]
pub struct Planner {
    /// The previous plan without its VMs.
    plan: Option<HostPlan>,
    /// The networks with `ipv4_names_only`. Their other settings are in the plan.
    networks: Vec<String>,
    /// Its VMs, in the order of their ids.
    vms: Vec<(VmId, Basis)>,
}

/// What decides the plan of a VM, apart from its networks.
#[derive(Debug)]
enum Basis {
    /// The plan depends only on this record. The state copies a held record before it changes it.
    Record(Arc<VmRecord>),
    /// The plan depends on other records too, so it is derived each time.
    Plan(Box<VmPlan>),
}

impl Basis {
    fn of(state: &State, vm: &Arc<VmRecord>) -> Self {
        if vm.attachments.mounts.is_empty() && vm.running.is_none() && !state.is_incomplete(vm.id) {
            Self::Record(Arc::clone(vm))
        } else {
            Self::Plan(Box::new(vm_plan(state, vm)))
        }
    }

    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Record(own), Self::Record(other)) => Arc::ptr_eq(own, other),
            (Self::Plan(own), Self::Plan(other)) => own == other,
            _ => false,
        }
    }
}

impl Planner {
    /// The newest plan. See [`plan_for`](crate::plan::plan_for).
    pub fn next(&mut self, state: &State, node: NodeId) -> Option<NextPlan> {
        let all: Vec<&Arc<VmRecord>> = state.vms_on(node).collect();
        let mut plan = plan_with(state, node, &all, Vec::new())?;
        let before = std::mem::take(self);
        // Older agents do not read the file in which changes are stored, and can return below this level.
        if state.feature_level() < PLAN_CHANGE_LEVEL || !plan.moves.is_empty() || state.holds_moves_on(node) {
            return crate::plan::plan_for(state, node).map(NextPlan::Whole);
        }
        self.plan = Some(plan.clone());
        self.networks = state
            .networks_for(all.iter().copied())
            .into_iter()
            .filter(|it| it.ipv4_names_only)
            .map(|it| it.name.clone())
            .collect();
        let base = before.plan.filter(|it| it.has_settings_of(&plan) && before.networks == self.networks);
        let (mut known, mut dropped) = (before.vms.into_iter().peekable(), BTreeSet::new());
        self.vms.reserve_exact(all.len());
        for vm in listed(state, &all) {
            dropped.extend(std::iter::from_fn(|| known.next_if(|(id, _)| *id < vm.id)).map(|(id, _)| id));
            let (old, new) = (known.next_if(|(id, _)| *id == vm.id), Basis::of(state, vm));
            if base.is_none() || old.is_none_or(|(_, old)| !old.is(&new)) {
                plan.vms.push(vm_plan(state, vm));
            }
            self.vms.push((vm.id, new));
        }
        dropped.extend(known.map(|(id, _)| id));
        Some(match base {
            Some(base) => NextPlan::Change(PlanChange { base: base.generation, plan, dropped }),
            None => NextPlan::Whole(plan),
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::plan::plan_for;
    use crate::testing::{Cluster, create, id};

    /// The test cluster checks with this after each command that the differences lead to the whole plans.
    #[derive(Debug, Default)]
    pub(crate) struct Follower(BTreeMap<NodeId, (Planner, HostPlan)>);

    impl Clone for Follower {
        fn clone(&self) -> Self {
            Self::default()
        }
    }

    impl Follower {
        pub(crate) fn check(&mut self, state: &State) {
            // Tests of limits have too many VMs and nodes for this.
            for node in state.nodes().take(3).filter(|it| state.vms_on(it.id).nth(30).is_none()) {
                let (planner, plan) = self.0.entry(node.id).or_default();
                if plan.generation.0 == node.plan_generation {
                    continue;
                }
                match planner.next(state, node.id) {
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
            matches!(planner.next(&cluster.state, 1), Some(NextPlan::Whole(plan)) if plan.vms.len() == 1)
        );
        cluster.run(create(2, "b")).unwrap();
        let Some(NextPlan::Change(change)) = planner.next(&cluster.state, 1) else { panic!("no change") };
        assert_eq!(change.plan.vms.iter().map(|vm| vm.vm).collect::<Vec<_>>(), [id(2)]);
    }
}
