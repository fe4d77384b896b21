//! `--at`: finds the newest complete snapshots that are not after a time.

use std::collections::{BTreeSet, HashMap};

use blixard_api::schedule::{HoldSnapshot, RUN_LABEL};
use blixard_api::vm::VmView;
use blixard_api::volume::{NamedVolume, VolumeSource};
use blixard_api::{ClientError, endpoint, moment};

use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::units::{now_ms, show_age};

fn is_usable(snapshot: &NamedVolume, at_ms: u64) -> bool {
    snapshot.snapshot && snapshot.exists && snapshot.problem.is_none() && snapshot.created_at_ms <= at_ms
}

/// The usable snapshots of a disk, the newest first.
fn until<'a>(all: &'a [NamedVolume], of: &VolumeSource, at_ms: u64) -> Vec<&'a NamedVolume> {
    let mut found: Vec<_> =
        all.iter().filter(|it| is_usable(it, at_ms) && it.copy_of.as_ref() == Some(of)).collect();
    found.sort_by_key(|snapshot| std::cmp::Reverse((snapshot.created_at_ms, snapshot.id)));
    found
}

fn none(of: &VolumeSource, at_ms: u64) -> CliError {
    let name = of.name();
    CliError::Vm {
        message: format!("{name:?} has no complete snapshot from {} or earlier", moment::show(at_ms)),
        suggestion: format!("blixard snapshot ls {name}"),
        code: code::NOT_FOUND,
    }
}

/// Tells the user which snapshot a time has selected.
pub fn note(context: &Context, snapshot: &NamedVolume) {
    let (at, age) = (moment::show(snapshot.created_at_ms), now_ms().saturating_sub(snapshot.created_at_ms));
    context.output.note(&format!("using the snapshot {} from {at} ({} ago)", snapshot.name, show_age(age)));
}

/// The snapshot of one disk. `all` has the volumes of the project.
pub fn of_disk<'a>(
    all: &'a [NamedVolume],
    of: &VolumeSource,
    at_ms: u64,
) -> Result<&'a NamedVolume, CliError> {
    until(all, of, at_ms).first().copied().ok_or_else(|| none(of, at_ms))
}

/// The snapshots from which a VM is restored.
#[derive(Debug, Default)]
pub struct Disks<'a> {
    /// That of its own disk. Absent if it has all its files on a volume.
    pub own: Option<&'a NamedVolume>,
    /// Its volumes by name, each with its snapshot.
    pub volumes: Vec<(&'a str, &'a NamedVolume)>,
}

/// The snapshots of a VM's disk and of the volumes that only it writes to, all from one run of a schedule.
/// With `disk_only`, or for a VM without such volumes, any snapshot of the disk counts.
pub fn of_vm<'a>(
    all: &'a [NamedVolume],
    vm: &'a VmView,
    at_ms: u64,
    disk_only: bool,
) -> Result<Disks<'a>, CliError> {
    let mounts = &vm.attachments.mounts;
    let root = mounts.iter().find(|mount| mount.path == "/").map(|mount| mount.volume.as_str());
    let shared: BTreeSet<&str> = all.iter().filter(|it| it.shared).map(|it| it.name.as_str()).collect();
    let written = mounts.iter().filter(|mount| mount.writes()).map(|mount| mount.volume.as_str());
    let others: BTreeSet<&str> =
        written.filter(|name| !disk_only && !shared.contains(name) && Some(*name) != root).collect();
    let mut by_run = HashMap::new();
    for snapshot in all.iter().filter(|it| is_usable(it, at_ms)) {
        if let (Some(run), Some(VolumeSource::Volume(of))) =
            (snapshot.labels.get(RUN_LABEL), &snapshot.copy_of)
        {
            by_run.insert((run, of.as_str()), snapshot);
        }
    }
    let with_others = |disk: &&'a NamedVolume| {
        let of_run = |name: &&'a str| Some((*name, *by_run.get(&(disk.labels.get(RUN_LABEL)?, *name))?));
        let mut volumes: Vec<_> = others.iter().map(of_run).collect::<Option<_>>()?;
        volumes.extend(root.map(|root| (root, *disk)));
        Some(Disks { own: root.is_none().then_some(*disk), volumes })
    };
    let of = root.map_or_else(|| VolumeSource::Vm(vm.name.clone()), |root| VolumeSource::Volume(root.into()));
    let disks = until(all, &of, at_ms);
    if disks.is_empty() {
        return Err(none(&of, at_ms));
    }
    disks.iter().find_map(with_others).ok_or_else(|| CliError::Vm {
        message: format!(
            "no run of a schedule from {} or earlier has the disk of {:?} together with its volumes ({})",
            moment::show(at_ms),
            vm.name,
            Vec::from_iter(others.iter().copied()).join(", ")
        ),
        suggestion: "restore them one by one: add --disk-only, and use blixard volume restore VOLUME --at TIME"
            .into(),
        code: code::NOT_FOUND,
    })
}

/// Checks that no other VM keeps these volumes from being replaced. The node checks that too, but by then the
/// VM would be partly restored.
pub fn check_unused(all: &[NamedVolume], vm: &VmView, volumes: &[(String, String)]) -> Result<(), CliError> {
    let refused = |what: String, suggestion| {
        Err(CliError::Vm {
            message: format!("nothing was changed: {what}"),
            suggestion,
            code: code::CONFLICT,
        })
    };
    for volume in all.iter().filter(|it| volumes.iter().any(|(name, _)| *name == it.name)) {
        let name = &volume.name;
        if let Some(other) = volume.used_by.iter().find(|user| user.active && user.vm != vm.name) {
            let what = format!("the VM {:?} uses the volume {name:?}", other.vm);
            return refused(what, format!("blixard stop {}", other.vm));
        }
        let of = Some(VolumeSource::Volume(name.clone()));
        if let Some(copy) = all.iter().find(|copy| !copy.exists && copy.copy_of == of) {
            let what = format!("{name:?} is being copied to {:?}", copy.name);
            return refused(what, "wait for that copy, or delete it if it has failed".into());
        }
    }
    Ok(())
}

/// Keeps schedules from removing the snapshots of a restore, and from copying its VM halfway.
pub struct Hold<'a> {
    context: &'a Context,
    vm: &'a VmView,
    /// A snapshot of the run. Absent if the restore needs no hold.
    snapshot: Option<&'a str>,
}

impl<'a> Hold<'a> {
    /// The hold for restoring these volumes, each given with its snapshot. `all` has the volumes of the
    /// project.
    pub fn of(
        context: &'a Context,
        vm: &'a VmView,
        all: &'a [NamedVolume],
        volumes: &[(String, String)],
    ) -> Self {
        let first = volumes.first().and_then(|(_, snapshot)| all.iter().find(|it| it.name == *snapshot));
        let snapshot = first.filter(|it| it.labels.contains_key(RUN_LABEL)).map(|it| it.name.as_str());
        Self { context, vm, snapshot }
    }

    async fn send(&self, release: bool) -> Result<(), ClientError> {
        let Some(snapshot) = self.snapshot else { return Ok(()) };
        let body = HoldSnapshot { vm: self.vm.id.to_string(), release };
        self.context
            .client
            .call(endpoint::HoldSnapshot.at((&self.context.project, snapshot)).json(&body))
            .await
    }

    /// Begins it. Call this again after the VM has stopped, because a copy may have begun until then.
    pub async fn take(&self) -> Result<(), ClientError> {
        self.send(false).await
    }

    /// Ends it, unless the VM may have got a part of its disks.
    pub async fn release(&self, restored: &Result<(), ClientError>) {
        let is_settled =
            restored.as_ref().err().is_none_or(|error| error.status().is_some_and(|it| it < 500));
        if is_settled && self.send(true).await.is_err() {
            let name = &self.vm.name;
            self.context.output.note(&format!("schedules and backups skip {name} until its next start"));
        }
    }
}
