//! Compares a report of the agent with the replicated state, and finds what is worth replicating. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_agent_api::report::ReasonKind;
use blixard_agent_api::{Digest, HostReport, Phase as AgentPhase, VmReport, VolumeReport};
use blixard_api::health::Health;
use blixard_api::moves::MovePhase;
use blixard_api::placement::Arch;
use blixard_api::vm::{Desired, Phase};
use blixard_api::{VmId, VolumeId};

use super::seen::vm_in;
use crate::state::vm::growth::Filling;
use crate::state::{
    Capacity, Command, LACKS_MAX, NodeChange, NodeId, Observed, State, VmChange, VmRecord, VolumeCommand,
    VolumeRecord,
};

/// Longest reason that is replicated, in characters: it may come from inside a guest.
const REASON_MAX: usize = 512;

/// The VM about whose report a command is.
pub(super) fn subject(command: &Command) -> Option<VmId> {
    match command {
        Command::RecordReport { id, .. } | Command::Vm { id, .. } => Some(*id),
        _ => None,
    }
}

/// Whether the state waits for the agent to confirm that a VM is gone or halted.
pub(super) fn is_ending(vm: &VmRecord) -> bool {
    vm.desired == Desired::Gone || (vm.halted_since() > 0 && !vm.is_released())
}

/// Returns commands for what a report says and the state does not have yet. Of the reports about VMs it
/// examines only `vms`. `ending` has the node's VMs for which [`is_ending`] holds.
pub(super) fn news(
    state: &State,
    node: NodeId,
    report: &HostReport,
    mut vms: Vec<&VmReport>,
    ending: &[&Arc<VmRecord>],
) -> Vec<Command> {
    let mut commands = Vec::new();
    commands.extend(node_news(state, node, report));
    commands.extend(lack_news(state, node, report));
    commands.extend(state.sharing_news(node, report));
    commands.extend(state.device_news(node, report));
    commands.extend(state.copies_news(node, report));
    commands.extend(state.storage_news(node, report));
    commands.extend(state.mobility_news(node, report));
    commands.extend(state.move_news(node, report));
    commands.extend(volume_news(state, node, report));
    // After a boot of the host, VMs are started again in the order of their last starts.
    vms.sort_by_key(|reported| reported.started_at_ms);
    for reported in vms {
        let Some(vm) = state.vm(reported.vm) else { continue };
        if is_incoming(state, report, vm.id) || is_paused_by_move(state, vm, reported) {
            continue;
        }
        let observed = observed(reported).for_members(state);
        let current = vm.node == node && vm.epoch == reported.epoch.0 && vm.unlisted_since == 0;
        for &(disk, capacity_mib) in reported.filling.iter().filter(|_| current) {
            let stored_mib = reported.stored_mib.iter().find(|(id, _)| *id == disk).map(|(_, mib)| *mib);
            let filling =
                Filling { disk, capacity_mib, stored_mib, free_mib: report.capacity.disk_free_bytes >> 20 };
            let command = Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Filling(filling) };
            commands.extend(state.growth(vm, filling).map(|_| command));
        }
        let refused = reported.refused && current && reported.phase == AgentPhase::Failed;
        if refused && state.goes_elsewhere(vm, reported.start.0) {
            let change = VmChange::Refused { start: reported.start.0 };
            commands.push(Command::Vm { id: vm.id, epoch: vm.epoch, change });
            continue;
        }
        if vm.node == node && vm.epoch == reported.epoch.0 && vm.is_news(&observed) && differs(vm, &observed)
        {
            let epoch = reported.epoch.0;
            commands.push(Command::RecordReport { id: vm.id, node, epoch, observed: Box::new(observed) });
        }
    }
    for vm in ending.iter().filter(|vm| vm.desired == Desired::Gone) {
        let confirmed = report.generation.0 >= vm.unlisted_since;
        if confirmed && vm_in(report, vm.id).is_none() {
            commands.push(Command::ForgetVm { id: vm.id, epoch: vm.epoch });
        }
    }
    for vm in ending.iter().filter(|vm| vm.desired != Desired::Gone) {
        let rests =
            |phase: &AgentPhase| vm.is_parked() && matches!(phase, AgentPhase::Stopped | AgentPhase::Failed);
        if report.generation.0 >= vm.halted_since() && vm_in(report, vm.id).is_none_or(|it| rests(&it.phase))
        {
            commands.push(Command::Vm { id: vm.id, epoch: vm.epoch, change: VmChange::Released });
        }
    }
    commands
}

/// Whether a report is from before the handover of a VM or volume, and so shows only how it was received. The
/// plan with the handover brings another report.
fn is_incoming(state: &State, report: &HostReport, id: VmId) -> bool {
    let handed_over = state.moving(id).filter(|record| record.phase == MovePhase::HandedOver);
    handed_over.is_some_and(|record| report.generation.0 < record.to_generation)
}

/// The state would ignore this pause, and its entry would delay the handover.
fn is_paused_by_move(state: &State, vm: &VmRecord, reported: &VmReport) -> bool {
    reported.phase == AgentPhase::Paused && vm.inactive.is_none() && state.moving(vm.id).is_some()
}

/// Returns commands for volumes that exist now, have a new problem, or are deleted.
fn volume_news(state: &State, node: NodeId, report: &HostReport) -> Vec<Command> {
    let reported: BTreeMap<VolumeId, &VolumeReport> =
        report.volumes.iter().map(|volume| (volume.id, volume)).collect();
    let news = |volume: &Arc<VolumeRecord>| {
        let reported = reported.get(&volume.id);
        if volume.removed_since > 0 {
            let is_gone = reported.is_none() && report.generation.0 >= volume.removed_since;
            return is_gone.then_some(VolumeCommand::Forget { id: volume.id });
        }
        let reported = reported?;
        let exists = volume.exists || reported.size_bytes > 0;
        if let Some(at_ms) = reported.copied_at_ms.filter(|_| exists != volume.exists) {
            return Some(VolumeCommand::Copied { id: volume.id, node, at_ms });
        }
        let problem: Option<String> =
            reported.problem.as_ref().map(|text| text.chars().take(REASON_MAX).collect());
        let differs = exists != volume.exists || problem != volume.problem;
        differs.then_some(VolumeCommand::Report { id: volume.id, node, exists, problem })
    };
    let planned = state.volumes_on(node).filter(|volume| !is_incoming(state, report, volume.id.untyped()));
    planned.filter_map(news).map(Command::Volume).collect()
}

/// Returns a command with the images that the host lacks, if the state has recorded others.
fn lack_news(state: &State, node: NodeId, report: &HostReport) -> Option<Command> {
    let known = &state.node(node)?.offer.lacks;
    let missing: BTreeSet<_> = report.missing.iter().map(|blob| blob.digest).collect();
    let is_image =
        |digest: &Digest| state.images().any(|image| image.blobs().any(|blob| blob.digest == *digest));
    let lacks: Vec<_> = missing.into_iter().filter(is_image).take(LACKS_MAX).collect();
    (*known != lacks).then_some(Command::Node { node, change: NodeChange::Lacks(lacks) })
}

/// Returns a command with the capacity of the host, if the state has recorded another one. Free memory is not
/// part of it, because it changes all the time.
fn node_news(state: &State, node: NodeId, report: &HostReport) -> Option<Command> {
    let has = report.capacity;
    let known = state.node(node)?.offer.capacity;
    let capacity = Capacity {
        cpus: has.cpus,
        memory_mib: has.memory_mib,
        disk_mib: has.disk_bytes >> 20,
        arch: if cfg!(target_arch = "aarch64") { Arch::Aarch64 } else { Arch::X86_64 },
    };
    (has.memory_mib > 0 && known != Some(capacity))
        .then_some(Command::Node { node, change: NodeChange::Capacity(capacity) })
}

/// Whether an observation is worth replicating. A new reason alone is not: it may change often (the progress
/// of a copy), and this node reads it from the report. It is replicated with other changes, and with a
/// failure, which it explains.
fn differs(vm: &VmRecord, observed: &Observed) -> bool {
    let is_lasting = match observed.cause() {
        // Users need these reasons on all nodes, and each appears once in a start.
        Some(ReasonKind::ProcessKilled | ReasonKind::DatabaseInUse) => true,
        // A VM waits for a volume without limit.
        Some(ReasonKind::VolumeProblem) => observed.phase == Phase::Preparing,
        _ => false,
    };
    let counts = observed.phase == Phase::Failed
        || (vm.inactive.is_some() && observed.is_failed_suspension())
        // The reason says why it cannot continue.
        || observed.phase == Phase::Suspended
        || is_lasting;
    let Observed { reason, cause, .. } = if counts { observed } else { &vm.observed };
    // Only a change of the health state counts. The recorded output is the one with which that state began,
    // and its secrets are masked.
    let state = |observed: &Observed| observed.health.as_ref().map(|health| health.state);
    let same = state(&vm.observed) == state(observed);
    let health = if same { &vm.observed.health } else { &observed.health };
    vm.observed
        != Observed { reason: reason.clone(), cause: *cause, health: health.clone(), ..observed.clone() }
}

/// What is replicated of a report.
pub(super) fn observed(reported: &VmReport) -> Observed {
    Observed {
        start: reported.start.0,
        phase: phase(reported.phase),
        reason: reported.reason.as_ref().map(|text| text.chars().take(REASON_MAX).collect()),
        cause: reported.cause,
        guest_ready: reported.guest_ready,
        started_at_ms: reported.started_at_ms,
        ended_at_ms: reported.ended_at_ms,
        exit: reported.exit.clone(),
        workload: reported.workload,
        health: reported
            .health
            .clone()
            .map(|health| Health { output: health.output.chars().take(REASON_MAX).collect(), ..health }),
        interrupted: reported.interrupted,
        asleep: reported.asleep,
        can_migrate: reported.can_migrate,
    }
}

pub(crate) fn phase(phase: AgentPhase) -> Phase {
    match phase {
        AgentPhase::Pending => Phase::Pending,
        AgentPhase::Preparing => Phase::Preparing,
        AgentPhase::Starting => Phase::Starting,
        AgentPhase::Running => Phase::Running,
        AgentPhase::Paused => Phase::Paused,
        AgentPhase::Suspended => Phase::Suspended,
        AgentPhase::Stopping => Phase::Stopping,
        AgentPhase::Stopped => Phase::Stopped,
        AgentPhase::Failed => Phase::Failed,
    }
}

#[cfg(test)]
#[path = "news_test.rs"]
mod tests;
