//! What users see of a VM: its record, and what this node knows from its own host.

use blixard_agent_api::VmReport;
use blixard_agent_api::report::ReasonKind;
use blixard_api::application::APP_LABEL;
use blixard_api::attachments::Mount;
use blixard_api::vm::{Desired, Phase, ReasonCode, Timing, UnknownState, VmView};

use super::update;
use crate::host::local::{Host, Link};
use crate::operations::Api;
use crate::operations::storages::storage_move::moving;
use crate::state::{NodeStatus, State, VmRecord};

/// The view of a VM from this node. `host` is this node's host, which has no data about VMs of other nodes.
pub fn view(api: &Api, state: &State, host: &Host, vm: &VmRecord) -> VmView {
    view_with(api, state, host, vm, api.unknown(state, host, vm))
}

/// The view for the name server, in which only the VMs of a node that is down are unknown. Others mostly
/// serve on while nodes or agents are away, and their last report is the best guide for guests.
pub fn view_for_names(api: &Api, state: &State, host: &Host, vm: &VmRecord) -> VmView {
    let is_down = state.node(vm.node).is_some_and(|node| node.offer.status == NodeStatus::Down);
    view_with(api, state, host, vm, is_down.then(|| api.unknown(state, host, vm)).flatten())
}

fn view_with(api: &Api, state: &State, host: &Host, vm: &VmRecord, unknown: Option<UnknownState>) -> VmView {
    let here = vm.node == api.consensus.node();
    let report = host.seen.as_ref().filter(|_| here).and_then(|seen| seen.vm(vm.id));
    let current = report.filter(|t| t.epoch.0 == vm.epoch && t.start.0 == vm.observed.start);
    let fresh = vm.observed.start == vm.start;
    let observed = &vm.observed;
    let secrets = || Some((api.secrets.problem(vm)?, Some(ReasonCode::SecretsUndelivered)));
    let silence = || Some((unknown.as_ref()?.reason.clone(), None));
    let delay = delay_by_agent(host, vm).filter(|_| here);
    let first = delay.or_else(silence).or_else(|| resumption(state, vm));
    let own = || held_restart(state, vm, current).or_else(|| reason(vm, current));
    let (reason, code) = first.or_else(own).or_else(secrets).unzip();
    let is_current = fresh && unknown.is_none();
    VmView {
        id: vm.id,
        name: vm.name.clone(),
        project: vm.project.clone(),
        spec: vm.spec.as_ref().clone(),
        attachments: super::port_scopes::shown(&vm.shown_attachments()),
        secrets: vm.attachments.secrets.clone(),
        next_start: update::next_start(vm),
        running: update::running(vm),
        rescue: vm.is_rescue(),
        generation: vm.generation,
        created_at_ms: vm.created_at_ms,
        expires_at_ms: state.expires_at_ms(vm),
        desired: if vm.resumes_on().is_some() { Desired::Running } else { vm.desired },
        inactive: super::inactive::shown(vm),
        phase: vm.shown_phase(),
        unknown: unknown.map(Box::new),
        asleep: observed.asleep && is_current,
        withheld: vm.is_withheld(),
        restarting: vm.has_ended() && !vm.is_over(),
        migration: crate::operations::moves::migration(state, vm.id),
        reason,
        reason_code: code.flatten(),
        node: state.node(vm.node).filter(|_| vm.has_node()).map(|node| node.name.clone()),
        epoch: vm.epoch,
        start: vm.start,
        image_digest: vm.pins.image.digest.to_string(),
        image_differs: false,
        kernel_parameters: vm.config().kernel_parameters(),
        forked_from: vm.fork.map(|fork| fork.of).filter(|of| *of != vm.id),
        moving: moving(state, vm.id),
        standby: crate::operations::standbys::view_of(state, vm.id),
        volumes_on_storages: vm.stored.has_all,
        disk_is_volume: vm.has_own_volume,
        saved_volumes: vm
            .saved_volumes
            .iter()
            .map(|saved| Mount { size_mib: Some(saved.size_mib), ..saved.mount.clone() })
            .collect(),
        addresses: vm.nic.as_ref().map(crate::state::NicRecord::addresses).unwrap_or_default(),
        ipv4_names_only: state.has_ipv4_names_only(vm),
        nics: state.nic_views(vm),
        project_outbound: state.outbound(&vm.project).cloned(),
        started_at_ms: observed.started_at_ms.filter(|_| fresh),
        ended_at_ms: observed.ended_at_ms.filter(|_| fresh),
        exit: observed.exit.clone().filter(|_| fresh),
        workload: observed.workload.filter(|_| fresh),
        health: observed.health.clone().filter(|_| is_current),
        timing: here.then(|| timing(api, vm, report)),
        memory_bytes: current.and_then(|t| t.memory_bytes),
        observed_age_ms: report.and(host.seen.as_ref()).map(crate::host::local::Seen::age_ms),
    }
}

/// The value of [`VmView::image_differs`]. A digest covers the files of an image, but not its settings.
pub(super) fn image_differs(state: &State, vm: &VmRecord) -> bool {
    let has_ended = matches!(vm.observed.phase, Phase::Stopped | Phase::Failed);
    if !has_ended && !vm.spec.labels.contains_key(APP_LABEL) {
        return false;
    }
    let named = state.image_in(&vm.project, &vm.spec.image);
    let named = named.filter(|image| image.blobs().any(|blob| blob == vm.pins.image));
    let image = named.or_else(|| state.image_in(&vm.project, &vm.pins.image.digest.to_string()));
    image.is_some_and(|image| !vm.follows_from(image))
}

fn delay_by_agent(host: &Host, vm: &VmRecord) -> Option<(String, Option<ReasonCode>)> {
    let moving =
        matches!(vm.observed.phase, Phase::Pending | Phase::Preparing | Phase::Starting | Phase::Stopping);
    if moving {
        if let Link::Down { reason } = &host.link {
            return Some((format!("agent unreachable: {reason}"), Some(ReasonCode::AgentUnreachable)));
        }
        if let Some(trouble) = &host.trouble {
            return Some((trouble.reason.clone(), Some(ReasonCode::AgentTrouble)));
        }
    }
    None
}

fn resumption(state: &State, vm: &VmRecord) -> Option<(String, Option<ReasonCode>)> {
    if let Some(why) = vm.why_not_resumed() {
        return Some((format!("it could not continue: {why}"), Some(ReasonCode::NotResumed)));
    }
    let (on, name) = (vm.resumes_on()?, &vm.name);
    let (from, to) = (state.node_name(vm.node), state.node_name(on));
    let text = if on == vm.node {
        format!("{name} continues on {to}")
    } else {
        format!("{from} had no room for {name}, which continues on {to}")
    };
    Some((text, Some(ReasonCode::ResumesElsewhere)))
}

fn held_restart(
    state: &State,
    vm: &VmRecord,
    report: Option<&VmReport>,
) -> Option<(String, Option<ReasonCode>)> {
    let disk = state.holds_restart(vm)?;
    let end = reason(vm, report).map(|(text, _)| format!("{text}; ")).unwrap_or_default();
    Some((format!("{end}its restart waits: {disk}"), Some(ReasonCode::DiskFull)))
}

fn reason(vm: &VmRecord, report: Option<&VmReport>) -> Option<(String, Option<ReasonCode>)> {
    let recorded = vm.observed.reason.as_ref().map(|text| (text, vm.observed.cause()));
    let reported = report.filter(|_| !vm.is_parked()).and_then(|it| Some((it.reason.as_ref()?, it.cause)));
    // The recorded reason for missing content also has the progress of the copies.
    let has_progress = |cause| cause == Some(ReasonKind::AwaitsContent) && cause == vm.observed.cause();
    let (text, cause) = reported.filter(|(_, cause)| !has_progress(*cause)).or(recorded)?;
    let shown = match cause {
        Some(ReasonKind::ProcessKilled | ReasonKind::WorkloadKilled) => {
            format!("{text}; {}", vm.config().spec.memory_advice(&vm.name))
        }
        _ => text.clone(),
    };
    let code = match cause {
        Some(ReasonKind::Queued) => Some(ReasonCode::Queued),
        Some(ReasonKind::WorkloadKilled) => Some(ReasonCode::OutOfMemory),
        Some(ReasonKind::SuspensionFailed) => Some(ReasonCode::SuspensionFailed),
        Some(ReasonKind::UnfitProcessor) => Some(ReasonCode::UnfitProcessor),
        _ => None,
    };
    Some((shown, code))
}

fn timing(api: &Api, vm: &VmRecord, report: Option<&VmReport>) -> Timing {
    let moments = api.local.moments(vm.id, vm.start);
    let report = report.filter(|t| t.start.0 == vm.start);
    Timing {
        request_us: moments.request_us,
        applied_us: api.consensus.replica().applied_us(vm.id, vm.start),
        planned_us: moments.planned_us,
        steps: report
            .map(|t| t.steps.iter().map(|s| (s.step.clone(), s.begin_us, s.end_us)).collect())
            .unwrap_or_default(),
        boot: report.map(|t| t.boot).unwrap_or_default(),
    }
}
