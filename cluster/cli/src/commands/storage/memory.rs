//! Snapshots with memory: suspended forks of a VM, to which it can go back.

use std::collections::BTreeSet;

use blixard_api::attachments::Mount;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{ForkVm, ReasonCode, VmView};
use blixard_api::volume::{NamedVolume, VolumeSource};
use blixard_api::{VmId, VolumeId, client, endpoint, moment};
use serde_json::json;

use crate::error::{CliError, code};
use crate::output::progress::Progress;
use crate::output::results::created;
use crate::remote::context::Context;
use crate::units::now_ms;

/// All VMs of the project, of which some are snapshots.
pub struct MemorySnapshots {
    vms: Vec<VmView>,
}

/// Whether a VM is a fork that was never started.
fn is_snapshot(vm: &VmView) -> bool {
    vm.start == 0 && vm.forked_from.is_some()
}

impl MemorySnapshots {
    /// Asks for the VMs of the project.
    pub async fn load(context: &Context) -> Result<Self, CliError> {
        Ok(Self { vms: context.client.call(endpoint::ListVms.at([&context.project])).await?.items })
    }

    /// The snapshots as the list of all snapshots has them. The size is that of disk, volumes and memory.
    pub fn list(&self) -> impl Iterator<Item = NamedVolume> {
        self.vms.iter().filter(|vm| is_snapshot(vm)).map(|vm| {
            let parent = self.vms.iter().find(|other| Some(other.id) == vm.forked_from);
            let parent = parent.map(|parent| parent.name.clone());
            let gone = || vm.forked_from.map(|id| id.to_string()).unwrap_or_default();
            let own_mib = vm.spec.disk_mib.saturating_add(vm.spec.memory_mib.into());
            let volumes_mib = vm.saved_volumes.iter().filter_map(|mount| mount.size_mib);
            NamedVolume {
                backed_up_at_ms: None,
                expires_at_ms: None,
                storage: None,
                moving: None,
                standby_ms: None,
                standby: None,
                id: VolumeId::from_untyped(vm.id),
                project: vm.project.clone(),
                name: vm.name.clone(),
                size_mib: volumes_mib.fold(own_mib, u64::saturating_add),
                node: vm.node.clone(),
                generation: vm.generation,
                created_at_ms: vm.created_at_ms,
                labels: vm.spec.labels.clone(),
                exists: vm.phase == blixard_api::vm::Phase::Suspended,
                problem: vm.reason.clone(),
                snapshot: true,
                copy_of: Some(VolumeSource::Vm(parent.unwrap_or_else(gone))),
                shared: false,
                used_by: Vec::new(),
                grows: false,
            }
        })
    }

    /// The snapshot with this name.
    pub fn named(&self, name: &str) -> Option<&VmView> {
        self.vms.iter().find(|vm| is_snapshot(vm) && vm.name == name)
    }

    /// The snapshot of this VM that `restore VM NAME` means: its own name or the whole one.
    pub fn of(&self, vm: &VmView, name: &str) -> Option<&VmView> {
        let whole = full_name(vm, name);
        let of_it = |other: &&VmView| is_snapshot(other) && other.forked_from == Some(vm.id);
        self.vms.iter().filter(of_it).find(|other| other.name == name || other.name == whole)
    }
}

/// A snapshot with memory is a VM, so its name cannot contain `@`.
fn full_name(vm: &VmView, own: &str) -> String {
    format!("{}-{own}", vm.name)
}

/// Refuses a snapshot that its host cannot continue, before the VM is stopped for it.
pub fn check_processor(vm: &VmView, snapshot: &VmView) -> Result<(), CliError> {
    let Some(why) = snapshot.reason.as_ref().filter(|_| snapshot.has_reason(ReasonCode::UnfitProcessor))
    else {
        return Ok(());
    };
    Err(CliError::Vm {
        message: format!("the snapshot {:?} cannot be restored: {why}", snapshot.name),
        suggestion: format!("blixard migrate --to NODE {}; or blixard rm {}", vm.name, snapshot.name),
        code: code::CONFLICT,
    })
}

/// Checks whether the volumes of a running VM can be restored from a snapshot. The node checks that too, but
/// by then the VM would have been stopped. `all` has the volumes of the project.
pub fn check_volumes(vm: &VmView, snapshot: &VmView, all: &[NamedVolume]) -> Result<(), CliError> {
    let refused = |message, suggestion| Err(CliError::Vm { message, suggestion, code: code::CONFLICT });
    let options = |mounts: &[Mount]| -> BTreeSet<String> {
        let option = |mount: &Mount| {
            format!(" -v {}:{}{}", mount.volume, mount.path, if mount.read_only { ":ro" } else { "" })
        };
        mounts.iter().map(option).collect()
    };
    let (name, then) = (&vm.name, options(&snapshot.saved_volumes));
    if options(&vm.attachments.disks()) != then {
        let then: String = then.into_iter().collect();
        return refused(
            format!("the VM {name:?} had different mounts when the snapshot {:?} was made", snapshot.name),
            format!("blixard stop {name}; blixard update {name} --clear volumes{then}"),
        );
    }
    let is_saved =
        |volume: &&NamedVolume| snapshot.saved_volumes.iter().any(|mount| mount.volume == volume.name);
    for volume in all.iter().filter(is_saved) {
        if let Some(other) = volume.used_by.iter().find(|user| user.active && user.vm != *name) {
            return refused(
                format!(
                    "the VM {:?} uses the volume {:?}, which the snapshot would replace",
                    other.vm, volume.name
                ),
                format!("blixard stop {}", other.vm),
            );
        }
    }
    Ok(())
}

/// Keeps a running VM with its memory, and waits until that is on disk.
pub async fn take(context: &Context, vm: &VmView, name: Option<String>) -> Result<u8, CliError> {
    let own = name.unwrap_or_else(|| moment::name(now_ms()));
    let id = VmId::from_parts(now_ms(), client::random()?);
    let fork = ForkVm { suspended: true, ..ForkVm::new(id, Some(full_name(vm, &own))) };
    let progress = Progress::start(context.output, &format!("saving memory and disks of {}", vm.name));
    let (client, project) = (&context.client, &context.project);
    let id =
        client.call(endpoint::ForkVm.at((project, &vm.id.to_string())).json(&fork)).await?.id.to_string();
    if !vm.spec.labels.is_empty() {
        // With them, commands that choose VMs by label would also take the snapshot: `compose down` removes
        // it.
        let without = json!({ "spec": { "labels": null } });
        client.update_vm(project, &id, &without, UpdateOptions::default()).await?;
    }
    let kept = context.vm(&id).wait_ready(None, &progress).await?;
    drop(progress);
    created(context.output, &kept, &kept.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(number: u32, name: &str, start: u64, parent: Option<u32>) -> VmView {
        let id = |number: u32| format!("01ARZ3NDEKTSV4RRFFQ69G5F{number:02}");
        serde_json::from_value(json!({
            "id": id(number), "name": name, "project": "default", "spec": { "image": "a" }, "generation": 1,
            "created_at_ms": 0, "desired": "stopped", "phase": "suspended", "epoch": 1, "start": start,
            "image_digest": "", "forked_from": parent.map(id)
        }))
        .unwrap()
    }

    #[test]
    fn only_own_forks_that_never_ran_are_snapshots_with_memory() {
        let vms = vec![
            vm(1, "web", 3, None),
            vm(2, "web-a", 0, Some(1)),
            vm(3, "web-b", 1, Some(1)),
            vm(4, "web-c", 0, Some(9)),
            vm(5, "warm", 0, Some(1)),
        ];
        let all = MemorySnapshots { vms };
        let found = |name| all.of(&all.vms[0], name).map(|vm| vm.name.as_str());
        assert_eq!((found("a"), found("web-a"), found("warm")), (Some("web-a"), Some("web-a"), Some("warm")));
        assert_eq!((found("b"), found("c")), (None, None), "one has run, the other is of another VM");
        let listed: Vec<_> = all.list().map(|snapshot| (snapshot.name, snapshot.copy_of)).collect();
        assert_eq!(listed.len(), 3);
        assert_eq!(listed[0], ("web-a".into(), Some(VolumeSource::Vm("web".into()))));
        assert!(all.named("web-b").is_none() && all.named("web-c").is_some());
    }
}
