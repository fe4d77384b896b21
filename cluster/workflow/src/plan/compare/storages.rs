//! Refuses a plan that would leave data on another storage than its file names.

use blixard_api::application_spec::ApplicationSpec;
use blixard_api::storage::{LOCAL, named};

use super::{Action, Plan};
use crate::error::{Error, Kind};
use crate::plan::present::Present;

/// Refuses a file that names another storage for a volume that exists, or for a disk that stays.
pub(super) fn check(wanted: &ApplicationSpec, present: &Present, plan: &Plan<'_>) -> Result<(), Error> {
    let mounts = wanted.services.iter().chain(&wanted.jobs).flat_map(|service| &service.attachments.mounts);
    let of_volumes = wanted.volumes.iter().map(|volume| (&volume.name, &volume.storage));
    for (name, storage) in of_volumes.chain(mounts.map(|mount| (&mount.volume, &mount.storage))) {
        if let (Some(storage), Some(volume)) = (storage, present.volumes.get(name))
            && named(Some(storage)) != volume.storage.as_deref()
        {
            return Err(elsewhere(&format!("the volume {name}"), name, volume.storage.as_deref(), storage));
        }
    }
    for change in plan.services.iter().flat_map(|(_, changes)| changes) {
        if let Action::Change(vm, patch) = &change.action
            && let Some(storage) = patch.pointer("/spec/storage").and_then(|storage| storage.as_str())
        {
            let (what, name) = (format!("the disk of {}", vm.name), format!("vm:{}", vm.name));
            return Err(elsewhere(&what, &name, vm.spec.storage.as_deref(), storage));
        }
    }
    Ok(())
}

fn elsewhere(what: &str, name: &str, has: Option<&str>, wanted: &str) -> Error {
    let has = has.unwrap_or(LOCAL);
    Error::State {
        message: format!("nothing was changed: {what} is on the storage {has}, and the file says {wanted}"),
        suggestion: format!(
            "correct the file; or stop what uses it, then: blixard volume move {name} --storage {wanted}"
        ),
        kind: Kind::Conflict,
    }
}
