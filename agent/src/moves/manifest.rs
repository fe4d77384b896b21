//! Checks a manifest against the plan of the target. The manifest comes from another host, and its names
//! select files that the node may write. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::moves::{Changes, DIRECT_ALIGNMENT, FileKind, Manifest, PARTS_MAX, PartName};
use blixard_agent_api::plan::{MOUNTS_MAX, VOLUME_BYTES_MAX};
use blixard_agent_api::{HostPlan, MovePlan, ProjectStr, VmPlan};
use blixard_vmm_api::cpu::Baseline;
use blixard_vmm_api::output::HALF_BYTES;
use blixard_vmm_api::{VmId, VolumeId};
use serde::{Deserialize, Serialize};

use super::part::{is_disk, label};
use crate::disk::geometry::Geometry;
use crate::launch::CONSOLE_LOG_BYTES_MAX;
use crate::moving;
use crate::record::projects_differ;
use crate::saved::{STATE_BYTES_MAX, stream_bytes_max};

/// The content of [`Manifest::facts`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Facts {
    /// What the ledger says about each VM.
    pub vms: BTreeMap<VmId, moving::Facts>,
    /// The VMs whose snapshots move with them, each with whether it is suspended and so owns the snapshot.
    pub forks: BTreeMap<VmId, bool>,
    /// The volumes that the source has recorded as shared.
    #[serde(default)]
    pub shared: BTreeMap<VmId, Geometry>,
    /// The processor features of the guests in the snapshots, where they are known.
    #[serde(default)]
    pub features: BTreeMap<VmId, Baseline>,
    /// The VMs whose saved memory does not fit the source either, and so loses nothing on any target.
    #[serde(default)]
    pub unfit: BTreeSet<VmId>,
}

impl Facts {
    /// Reads the facts of a manifest.
    pub fn of(manifest: &Manifest) -> Result<Self, String> {
        serde_json::from_str(&manifest.facts).map_err(|error| format!("cannot read its facts: {error}"))
    }
}

/// What the plan allows for one part.
#[derive(Debug, Clone, Copy)]
struct Allowed {
    is_required: bool,
    bytes_min: u64,
    bytes_max: u64,
    changes: Changes,
}

impl Allowed {
    fn up_to(bytes_max: u64) -> Self {
        Self { is_required: true, bytes_min: 0, bytes_max, changes: Changes::Never }
    }

    /// A disk may be larger than planned, because none ever shrinks. It may also have yet to grow.
    fn disk() -> Self {
        Self { bytes_min: DIRECT_ALIGNMENT, ..Self::up_to(VOLUME_BYTES_MAX) }
    }
}

/// Checks that a manifest has all parts of a group and no others.
///
/// # Errors
/// What is wrong with it.
pub fn check(plan: &HostPlan, moved: &MovePlan, manifest: &Manifest, facts: &Facts) -> Result<(), String> {
    if manifest.parts.len() > PARTS_MAX {
        return Err(format!("it has more than {PARTS_MAX} parts"));
    }
    if !facts.features.values().all(crate::cpu::is_plausible) {
        return Err("it has too many processor features".into());
    }
    let mut allowed = allowed(plan, moved, facts)?;
    for part in &manifest.parts {
        let name = || label(part.name);
        let Some(rule) = allowed.remove(&part.name) else {
            return Err(format!("{} is listed twice or does not belong to the move", name()));
        };
        if !(rule.bytes_min..=rule.bytes_max).contains(&part.size_bytes)
            || part.used_bytes > part.size_bytes
            || is_disk(part.name) && !part.size_bytes.is_multiple_of(DIRECT_ALIGNMENT)
        {
            return Err(format!("{} cannot have {} bytes", name(), part.size_bytes));
        }
        if ![Changes::Never, rule.changes].contains(&part.changes) {
            return Err(format!("{} is of another kind", name()));
        }
    }
    match allowed.into_iter().find(|(_, rule)| rule.is_required) {
        Some((name, _)) => Err(format!("{} is missing", label(name))),
        None => Ok(()),
    }
}

fn allowed(plan: &HostPlan, moved: &MovePlan, facts: &Facts) -> Result<BTreeMap<PartName, Allowed>, String> {
    let is_own = |project: &ProjectStr| !projects_differ(project, &moved.project);
    let vms = plan.vms.iter().filter(|vm| is_own(&vm.project));
    let vms: BTreeMap<VmId, &VmPlan> = vms.map(|vm| (vm.vm, vm)).collect();
    let volumes = plan.volumes.iter().filter(|it| is_own(&it.project));
    let shared: BTreeSet<VolumeId> = volumes.clone().filter(|it| it.shared).map(|it| it.id).collect();
    let volumes: BTreeSet<VolumeId> = volumes.map(|it| it.id).collect();
    let is_stored = |id: &VolumeId| plan.storage.volumes.contains_key(id);
    let misplaced = moved.volumes.iter().find(|id| !volumes.contains(id) || is_stored(id));
    if let Some(id) =
        misplaced.or_else(|| moved.stored.iter().find(|id| !volumes.contains(id) || !is_stored(id)))
    {
        return Err(format!("the plan of this host lacks the volume {id}"));
    }
    if facts.vms.len() != moved.vms.len() || facts.forks.keys().any(|vm| !facts.vms.contains_key(vm)) {
        return Err("it describes other VMs than those of the move".into());
    }
    let changes = if moved.live.is_some() { Changes::Tracked } else { Changes::Never };
    let disk = Allowed { changes, ..Allowed::disk() };
    let volume = |&id: &VolumeId| {
        if shared.contains(&id) {
            (PartName::Shared(id), Allowed::disk())
        } else {
            (PartName::Disk(id.untyped()), disk)
        }
    };
    let mut all: BTreeMap<PartName, Allowed> = moved.volumes.iter().map(volume).collect();
    for of in moved.vms.iter().copied() {
        let vm = vms.get(&of).ok_or_else(|| format!("the plan of this host lacks the VM {of}"))?;
        let recorded = facts.vms.get(&of).ok_or_else(|| format!("it does not describe the VM {of}"))?;
        if let Some(bytes) = recorded.volume_bytes {
            let (bytes_min, bytes_max) = (bytes.max(disk.bytes_min), bytes.min(disk.bytes_max));
            all.insert(PartName::Disk(of), Allowed { bytes_min, bytes_max, ..disk });
        }
        let changes = if moved.live == Some(of) { Changes::Log } else { Changes::Never };
        let logs = [(FileKind::ConsoleLog, 2 * CONSOLE_LOG_BYTES_MAX), (FileKind::OutputLog, 2 * HALF_BYTES)];
        for (kind, most) in logs {
            all.insert(
                PartName::File { of, kind },
                Allowed { is_required: false, changes, ..Allowed::up_to(most) },
            );
        }
        if recorded.has_memory() {
            all.extend(memory(vm, of, [FileKind::State, FileKind::Memory]));
        }
        if recorded.has_stream() {
            all.insert(PartName::File { of, kind: FileKind::Memory }, Allowed::up_to(stream_bytes_max(vm)));
        }
        if facts.forks.contains_key(&of) {
            let fork =
                vm.fork.ok_or_else(|| format!("the plan of this host names no snapshot for the VM {of}"))?;
            let snapshot = fork.snapshot;
            all.extend(memory(vm, snapshot, [FileKind::SnapshotState, FileKind::SnapshotMemory]));
            for mount in std::iter::once(None).chain((0..MOUNTS_MAX).map(Some)) {
                all.insert(
                    PartName::Saved { snapshot, mount },
                    Allowed { is_required: mount.is_none(), ..Allowed::disk() },
                );
            }
        }
    }
    Ok(all)
}

/// The two files with the state and the memory of a VM.
fn memory(vm: &VmPlan, of: VmId, [state, memory]: [FileKind; 2]) -> [(PartName, Allowed); 2] {
    [(state, STATE_BYTES_MAX as u64), (memory, u64::from(vm.memory_mib) << 20)]
        .map(|(kind, most)| (PartName::File { of, kind }, Allowed::up_to(most)))
}
