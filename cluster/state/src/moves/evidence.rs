//! Decides from a report whether the target of a move has the data. Pure.
//!
//! An agent keeps the mark of a move while a part is missing. But an agent with an empty state folder has
//! neither marks nor data.

use std::collections::BTreeMap;

use blixard_agent_api::{HostReport, Phase, VmReport, VolumeReport};
use blixard_api::vm::Desired;

use super::{MoveCommand, MoveRecord, Passage, Stamp};
use crate::{State, VolumeRecord};

/// What a report shows about the data of a VM or volume. The lowest value counts for a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// No later report is expected to show the data.
    Lacking,
    /// The agent is still working on it.
    Open,
    Present,
}

impl State {
    /// The step that follows from a target's report without the mark of the move.
    pub(super) fn arrival_news(&self, record: &MoveRecord, report: &HostReport) -> Option<MoveCommand> {
        let vms: BTreeMap<_, _> = report.vms.iter().map(|vm| (vm.vm, vm)).collect();
        let volumes: BTreeMap<_, _> = report.volumes.iter().map(|volume| (volume.id, volume)).collect();
        // What a user has removed, or what never had data, needs no evidence.
        let stamps = record
            .stamps
            .iter()
            .filter(|stamp| self.vm(stamp.id).is_some_and(|vm| vm.has_volume && vm.desired != Desired::Gone));
        let of_vms = stamps.map(|stamp| of_vm(stamp, vms.get(&stamp.id).copied()));
        let local = record.group.volumes.iter().filter_map(|id| self.volume(*id));
        let of_volumes = local
            .filter(|volume| volume.exists && volume.removed_since == 0)
            .map(|volume| of_volume(volume, volumes.get(&volume.id).copied()));
        match of_vms.chain(of_volumes).min() {
            Some(Evidence::Lacking) => Some(MoveCommand::Unconfirmed { id: record.id }),
            Some(Evidence::Open) => None,
            Some(Evidence::Present) | None => Some(MoveCommand::Arrived { id: record.id }),
        }
    }
}

/// A report does not list the disk of a VM. But an agent launches no VMM without it, and the record of an
/// earlier start has come with it.
fn of_vm(stamp: &Stamp, report: Option<&VmReport>) -> Evidence {
    let Some(vm) = report.filter(|vm| vm.epoch.0 == stamp.next_epoch) else { return Evidence::Open };
    let had_vmm = vm.vmm_pid.is_some() || vm.guest_ready || vm.exit.is_some() || vm.interrupted;
    // The target's plan never asks for that start.
    let has_ended_before = stamp.passage == Passage::Ended && (1..=stamp.start).contains(&vm.start.0);
    match vm.phase {
        _ if had_vmm || has_ended_before => Evidence::Present,
        Phase::Starting | Phase::Running | Phase::Paused | Phase::Suspended => Evidence::Present,
        Phase::Stopped if vm.start.0 > 0 => Evidence::Present,
        Phase::Stopped | Phase::Failed => Evidence::Lacking,
        Phase::Pending | Phase::Preparing | Phase::Stopping => Evidence::Open,
    }
}

fn of_volume(volume: &VolumeRecord, report: Option<&VolumeReport>) -> Evidence {
    let Some(report) = report else { return Evidence::Open };
    // A snapshot has the size that its original had on the host.
    let least_bytes = if volume.snapshot { 1 } else { volume.size_mib.saturating_mul(1 << 20) };
    if !report.lost && report.size_bytes >= least_bytes {
        Evidence::Present
    } else if report.lost || report.problem.is_some() {
        Evidence::Lacking
    } else {
        Evidence::Open
    }
}
