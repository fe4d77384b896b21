//! Gives the records of a lower level what the rules of a higher one assume.

use std::sync::Arc;

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::SERVICE;
use blixard_api::placement::OnNodeLoss;
use blixard_api::vm::Desired;

use super::entries::resume_level;
use super::{AGENT_LEVEL, LEVEL, REBOOT_LEVEL, SHARED_LEVEL};
use crate::table::Unguarded;
use crate::{State, VmRecord};

/// Gives a state of any level today's format. Plans change, and get the generation of the state's revision.
/// So the caller first advances it beyond the last revision from which a plan can have been sent.
pub fn convert(state: &mut State) {
    if state.feature_level() < LEVEL {
        resume_level(state);
        raise(state, LEVEL);
        state.touch_all_plans();
    }
}

/// Raises the level of the cluster, unless it is that high already.
pub(super) fn raise(state: &mut State, level: u32) {
    let Some(cluster) = state.cluster.edit_if(&(), |cluster| cluster.feature_level < level) else { return };
    let before = std::mem::replace(&mut cluster.feature_level, level);
    let reaches = |step: u32| before < step && step <= level;
    if reaches(AGENT_LEVEL) {
        begin_to_track_agents(state);
    }
    if reaches(SHARED_LEVEL) {
        // Agents answer a new plan with a report, from which the nodes record what their hosts can do.
        state.touch_all_plans();
        state.nodes.edit_where(|_| true).for_each(|node| node.offer.awaits_mobility = true);
    }
    if reaches(REBOOT_LEVEL) {
        state.touch_all_plans();
    }
    if reaches(LEVEL) {
        let_undeclared_vms_wait(state);
    }
}

/// VMs that have run are noted as having a disk, and leases keep requiring the plan that is the newest.
fn begin_to_track_agents(state: &mut State) {
    let nodes: Vec<_> = state.nodes.values().map(|node| (node.id, node.plan_generation)).collect();
    for (node, generation) in nodes {
        state.give_away(node, generation);
    }
    for id in state.vms().filter(|vm| vm.has_run()).map(|vm| vm.id).collect::<Vec<_>>() {
        state.rewrite_vm(id, |vm| vm.has_volume = true);
    }
    state.touch_all_plans();
}

/// The default for a lost node was `restart`. Records do not show whether a user has chosen it, so only the
/// file of an application counts as a choice.
fn let_undeclared_vms_wait(state: &mut State) {
    let is_undeclared = |vm: &&Arc<VmRecord>| {
        vm.desired != Desired::Gone
            && state.is_disposable(vm)
            && !state.is_attempt(vm.id)
            && !is_declared_in_file(state, vm)
    };
    for before in state.vms.values().filter(is_undeclared).cloned().collect::<Vec<_>>() {
        let mut vm = VmRecord { generation: before.generation.saturating_add(1), ..VmRecord::clone(&before) };
        Arc::make_mut(&mut vm.spec).placement.on_node_loss = OnNodeLoss::Wait;
        vm.keep_running(&before);
        state.touch_plan(vm.node);
        state.replace_vm(vm);
    }
}

fn is_declared_in_file(state: &State, vm: &VmRecord) -> bool {
    let declared = || {
        let record = state.rollout(&vm.project, vm.spec.labels.get(APP_LABEL)?)?;
        let file = record.baseline.as_ref().map_or(&record.order.application, |it| &it.application);
        file.service(vm.spec.labels.get(SERVICE)?)?.on_node_loss
    };
    declared() == Some(OnNodeLoss::Restart)
}
