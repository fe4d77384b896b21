//! Derives the commands that compare one host with the state. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::{HostPlan, NamedVolumePlan, VmPlan};
use blixard_api::{VmId, VolumeId};

use super::memo::{HostRecord, Memo};
use super::{HostVm, HostVolume, NewerPlan, RecoveryCommand};
use crate::{Command, NodeId, Observed, State};

/// Most VMs, volumes or other records in one log entry.
const BATCH: usize = 32;

impl State {
    /// Whether the stored plan of a host that was not compared yet has changes that this state has lost.
    pub fn is_behind(&self, node: NodeId, stored: &HostPlan) -> bool {
        let is_ours = self.cluster().is_some_and(|cluster| [0, cluster.plan_base].contains(&stored.cluster));
        // A host that was compared, removed and added again has VMs that have moved or were removed.
        let is_lost = stored.restored_at_ms != self.incarnation();
        is_ours
            && is_lost
            && self.unheard.get(&node).is_some_and(|host| stored.generation.0 > host.generation)
    }
}

/// The commands for a host with this stored plan, which must be applied in order.
pub fn commands(
    state: &State,
    node: NodeId,
    stored: &HostPlan,
    observed: impl Fn(&VmPlan) -> Option<Observed>,
) -> Vec<Command> {
    let command = |step| Command::Recovery(Box::new(step));
    let memo = Memo::of(stored);
    let at =
        memo.as_ref().map_or(stored.generation.0.saturating_sub(stored.cluster), |it| it.revision(stored));
    // A host that has missed a handover may have just the plan that the state expects.
    let outgoing = &stored.moves.outgoing;
    let hold = (!outgoing.is_empty()).then(|| RecoveryCommand::Hold(node, at, outgoing.clone()));
    if !state.is_behind(node, stored) {
        return hold
            .into_iter()
            .chain([RecoveryCommand::Compared { node, newer: None }])
            .map(command)
            .collect();
    }
    // The source of a move has the group until the target's plan says otherwise.
    let mut stored = stored.clone();
    crate::moves::plan::withhold(&mut stored);
    let stored = &stored;
    let networks: BTreeMap<_, _> = stored.networks.iter().map(|network| (&network.name, network)).collect();
    let host_vm = |plan: &VmPlan| HostVm {
        plan: plan.clone(),
        networks: plan.nics().filter_map(|nic| networks.get(&nic.spec.network).copied().cloned()).collect(),
        observed: observed(plan).unwrap_or(Observed::nothing(0)),
        outbound: stored.outbound.get(&plan.project).cloned(),
        wide: memo.as_ref().map(|memo| memo.wide.get(&plan.vm).cloned().unwrap_or_default()),
        far: memo.as_ref().and_then(|memo| memo.far.get(&plan.vm).cloned()),
    };
    // A VM needs the volumes that it mounts, and a snapshot needs its volume or VM.
    let mut users: BTreeMap<VolumeId, Vec<(VmId, u64)>> = BTreeMap::new();
    for vm in &stored.vms {
        for mount in &vm.mounts {
            users.entry(mount.volume).or_default().push((vm.vm, vm.epoch.0));
        }
    }
    let (mut first, last): (Vec<_>, Vec<_>) = stored
        .volumes
        .iter()
        .cloned()
        .partition(|volume| users.contains_key(&volume.id) || !is_snapshot(volume));
    first.sort_by_key(is_snapshot);
    let with_image = |volume: &NamedVolumePlan| {
        let claim = stored.storage.volumes.get(&volume.id).cloned();
        HostVolume {
            plan: volume.clone(),
            image: stored.disk_images.get(&volume.id.untyped()).copied(),
            stored: claim
                .and_then(|claim| stored.storage.pools.get(&claim.storage).map(|it| (claim, it.clone()))),
            users: users.get(&volume.id).cloned().unwrap_or_default(),
            at,
        }
    };
    let volumes =
        |part: &[NamedVolumePlan]| RecoveryCommand::Volumes(node, part.iter().map(&with_image).collect());
    let vms = |part: &[VmPlan]| RecoveryCommand::Vms(node, part.iter().map(&host_vm).collect());
    let used: BTreeSet<_> = stored.vms.iter().flat_map(VmPlan::nics).map(|nic| &nic.spec.network).collect();
    let selected = memo.iter().flat_map(|memo| &memo.records).filter_map(|record| match record {
        HostRecord::Labels(id, _) => Some(*id),
        _ => None,
    });
    let newer = NewerPlan {
        selected: selected.collect(),
        pools: stored.storage.pools.clone(),
        generation: stored.generation.0,
        networks: stored.networks.iter().filter(|network| used.contains(&network.name)).cloned().collect(),
        blobs: stored.blobs.clone(),
        revision: memo.as_ref().map(|memo| memo.revision(stored)),
        is_partial: memo.as_ref().is_some_and(|memo| memo.is_partial),
    };
    let records = memo.iter().flat_map(|memo| {
        memo.records
            .chunks(BATCH)
            .map(|part| RecoveryCommand::Records(node, memo.revision(stored), part.into()))
    });
    // These come first, because a held move continues as soon as no host is awaited.
    let hosts = memo.as_ref().map(|memo| state.unknown_hosts(&memo.hosts)).filter(|names| !names.is_empty());
    let steps = hosts.map(|names| RecoveryCommand::Await(node, names)).into_iter().chain(hold);
    let steps = steps.chain(first.chunks(BATCH).map(volumes)).chain(stored.vms.chunks(BATCH).map(vms));
    let steps = steps.chain(last.chunks(BATCH).map(volumes)).chain(records);
    steps.chain([RecoveryCommand::Compared { node, newer: Some(newer) }]).map(command).collect()
}

pub(super) fn is_snapshot(volume: &NamedVolumePlan) -> bool {
    volume.name.contains('@')
}
