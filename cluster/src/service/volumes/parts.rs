//! Refuses a copy of a compose service's disk that would silently lack its data. Version 0.1.0 had folders
//! and anonymous volumes on that disk, so a backup script for it copies nothing else.

use blixard_api::VolumeId;
use blixard_workflow::plan::root::{PARTS_LABEL, data_volumes};

use crate::service::Failure;
use crate::state::{NewVolume, State, VolumeRecord};

/// With [`PARTS_LABEL`], a client shows that it knows about the other volumes.
pub(super) fn check_copy(state: &State, new: &NewVolume) -> Result<(), Failure> {
    let Some(of) = new.copy_of.filter(|_| !new.labels.contains_key(PARTS_LABEL)) else { return Ok(()) };
    let Some(vm) = state.vm(of) else {
        return state.volume(VolumeId::from_untyped(of)).map_or(Ok(()), |volume| check_whole(state, volume));
    };
    check(&format!("vm:{}", vm.name), data_volumes(&vm.attachments))
}

/// Checks that a snapshot has no further parts. A restored cluster may know them only by their names.
pub(super) fn check_whole(state: &State, volume: &VolumeRecord) -> Result<(), Failure> {
    if !volume.snapshot {
        return Ok(());
    }
    let suffix = format!("@{}", volume.id);
    let names = state.volumes_of(&volume.project, None).map(|other| &other.name);
    check(&volume.name, names.filter(|name| name.ends_with(&suffix)))
}

fn check<'a>(source: &str, others: impl IntoIterator<Item = &'a String>) -> Result<(), Failure> {
    let others = Vec::from_iter(others.into_iter().map(String::as_str)).join(", ");
    if others.is_empty() {
        return Ok(());
    }
    let text = format!("a copy of {source} would lack its data, which is on {others}");
    Err(Failure::conflict(text).suggest(format!(
        "copy or export those; for the other files: blixard volume clone --disk-only {source} NAME (in the \
         API: an empty label {PARTS_LABEL})"
    )))
}
