//! Refuses a copy or restore of a compose service's disk that would silently lack its data. A backup script
//! may expect folders and anonymous volumes on that disk, and handle nothing else. Also refuses a restore
//! that would leave a VM with an old disk and new volumes.

use std::collections::BTreeSet;

use blixard_api::VolumeId;
use blixard_workflow::plan::root::{LEFT_OUT_LABEL, data_volumes};
use blixard_workflow::snapshot::PARTS_LABEL;

use super::NAMED_LABEL;
use crate::operations::Failure;
use crate::state::{NewVolume, State, VmRecord, VolumeRecord};

/// With [`PARTS_LABEL`], a client shows that it knows about the other volumes.
pub(super) fn check_copy(state: &State, new: &NewVolume) -> Result<(), Failure> {
    let Some(of) = new.copy_of.filter(|_| !new.labels.contains_key(PARTS_LABEL)) else { return Ok(()) };
    let Some(vm) = state.vm(of) else {
        return state.volume(VolumeId::from_untyped(of)).map_or(Ok(()), |volume| check_whole(state, volume));
    };
    check(&format!("vm:{}", vm.name), &data_of(vm))
}

/// Checks that a snapshot has all the data of its VM.
pub(super) fn check_whole(state: &State, volume: &VolumeRecord) -> Result<(), Failure> {
    check(&volume.name, &data_beside(state, volume))
}

/// Checks that replacing the disk is all that a restore needs.
pub(super) fn check_restore(state: &State, vm: &VmRecord, from: &VolumeRecord) -> Result<(), Failure> {
    let mut written = data_of(vm);
    if from.snapshot {
        let own = super::of_vm::volumes(state, vm).into_iter().map(|volume| volume.name.as_str());
        written = BTreeSet::from_iter(own.chain(written)).into_iter().collect();
    }
    let Some(others) = [written, data_beside(state, from)].into_iter().find(|it| !it.is_empty()) else {
        return Ok(());
    };
    let text = format!("a restore of the disk alone would leave out the data on {}", others.join(", "));
    Err(Failure::conflict(text).suggest(format!(
        "with a client of the cluster's version: blixard restore {} {}; --disk-only restores only the \
         other files (in the API: disk_only)",
        vm.name, from.name
    )))
}

fn data_of(vm: &VmRecord) -> Vec<&str> {
    data_volumes(&vm.attachments).into_iter().map(String::as_str).collect()
}

/// The folders and anonymous volumes of a snapshot's VM. A restored cluster may know parts only by name.
fn data_beside<'a>(state: &'a State, volume: &'a VolumeRecord) -> Vec<&'a str> {
    if !volume.snapshot {
        return vec![];
    }
    let suffix = format!("@{}", volume.id);
    let others = state.volumes_of(&volume.project, None).filter(|it| !it.labels.contains_key(NAMED_LABEL));
    let names = others.map(|other| other.name.as_str());
    let left_out = volume.labels.get(LEFT_OUT_LABEL).into_iter().flat_map(|names| names.split_whitespace());
    let known: Vec<&str> = names.filter(|name| name.ends_with(&suffix)).chain(left_out).collect();
    if known.is_empty() { data_of_adopted(state, volume).unwrap_or_default() } else { known }
}

/// A recovery adopts a snapshot without its labels. It lacks the data that was on volumes by its time.
fn data_of_adopted<'a>(state: &'a State, snapshot: &VolumeRecord) -> Option<Vec<&'a str>> {
    let recovered_ms = state.recovered_at_ms()?;
    // Ids begin with a time.
    let is_adopted =
        snapshot.created_at_ms >= recovered_ms && snapshot.id < VolumeId::from_parts(recovered_ms, 0);
    let vm = state.vm(snapshot.copy_of.as_ref()?.id).filter(|_| is_adopted && snapshot.labels.is_empty())?;
    let is_older = |name: &&str| state.volume_named(&vm.project, name).is_some_and(|it| it.id < snapshot.id);
    Some(data_of(vm).into_iter().filter(is_older).collect())
}

fn check(source: &str, others: &[&str]) -> Result<(), Failure> {
    if others.is_empty() {
        return Ok(());
    }
    let text = format!("a copy of {source} would lack its data, which is on {}", others.join(", "));
    Err(Failure::conflict(text).suggest(format!(
        "copy or export those; for the other files: blixard volume clone --disk-only {source} NAME (in the \
         API: an empty label {PARTS_LABEL})"
    )))
}
