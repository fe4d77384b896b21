//! The outbound rules of projects, and how they reach hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::outbound::Rule;
use blixard_api::{ProjectName, ProjectStr};

use super::ProjectRecord;
use crate::{Answer, Outcome, State, VmRecord};

/// Most bytes that a rule adds to a plan: its text, two quotation marks and a comma.
const RULE_PLAN_BYTES: usize = 131;

impl State {
    /// Where the VMs of a project may connect. `None`: anywhere.
    pub fn outbound(&self, project: &ProjectStr) -> Option<&Vec<Rule>> {
        self.projects.get(project)?.outbound.as_ref()
    }

    /// Sets the rules of a project, if the plans of its nodes have room for them.
    pub(crate) fn change_outbound(&mut self, project: &ProjectStr, rules: Option<&Vec<Rule>>) -> Outcome {
        let before = rules_plan_bytes(project, self.outbound(project));
        let more = rules_plan_bytes(project, rules).saturating_sub(before);
        for node in self.nodes.keys().filter(|node| self.has_vms_on(project, **node)) {
            self.check_plan_room(*node, more)?;
        }
        self.set_outbound(project, rules)
    }

    pub(crate) fn set_outbound(&mut self, project: &ProjectStr, rules: Option<&Vec<Rule>>) -> Outcome {
        if self.outbound(project) == rules {
            return Ok(Answer::Done);
        }
        self.put_project(ProjectRecord { outbound: rules.cloned(), ..self.project_record(project) })?;
        let (vms, nodes): (Vec<_>, BTreeSet<_>) =
            self.vms_of(project, None).map(|vm| (vm.id, vm.node)).unzip();
        // The views of VMs show the rules, and name servers watch only those.
        vms.into_iter().for_each(|id| self.vms.mark(id));
        for node in nodes {
            self.touch_plan(node);
        }
        Ok(Answer::Done)
    }

    /// The rules of the projects of these VMs.
    pub(crate) fn planned_outbound<'a>(
        &self,
        vms: impl Iterator<Item = &'a Arc<VmRecord>>,
    ) -> BTreeMap<ProjectName, Vec<Rule>> {
        let found: BTreeMap<_, _> =
            vms.filter_map(|vm| Some((&vm.project, self.outbound(&vm.project)?))).collect();
        found.into_iter().map(|(project, rules)| (project.clone(), rules.clone())).collect()
    }
}

/// Upper bound of the bytes that the rules of a project add to a plan with its VMs.
pub(crate) fn rules_plan_bytes(project: &ProjectStr, rules: Option<&Vec<Rule>>) -> u64 {
    let bytes = rules.map_or(0, |rules| project.len() + r#""":[],"#.len() + rules.len() * RULE_PLAN_BYTES);
    u64::try_from(bytes).unwrap_or(u64::MAX)
}
