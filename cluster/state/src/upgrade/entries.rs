//! Applies the entries of an old cluster's log that its stored state does not have yet.
//!
//! Clients and agents have acted on the results of these entries. So where today's rule gives a result that
//! they would notice, this code keeps that of the release which wrote the entry. The outcome need not be the
//! same on all members, because the leader's state replaces the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::attachments::Attachments;
use blixard_api::vm::VmSpec;
use blixard_api::{DEFAULT_PROJECT, ProjectStr, VmId};

use super::{ATTACHMENT_LEVEL, CONTROL_LEVEL, IMAGE_LEVEL, SHARED_LEVEL, placement};
use crate::job::apply::for_project;
use crate::table::Unguarded;
use crate::vm::apply::Place;
use crate::{
    Answer, Command, DEFAULT_NETWORK, JobCommand, NO_NETWORK, NetworkCommand, NewVolume, NodeChange, Outcome,
    Proposal, State, VmRecord, VolumeCommand,
};

/// Executes a proposal in an old state, which stays old.
pub(crate) fn execute(state: &mut State, proposal: &Proposal) -> Outcome {
    let stored = state.feature_level();
    resume_level(state);
    let outcome = if state.feature_level() < SHARED_LEVEL {
        let outcome = state.execute(proposal, run);
        if state.feature_level() < CONTROL_LEVEL {
            forget_versions_and_audit(state);
        }
        outcome
    } else {
        state.execute(proposal, State::run)
    };
    if let Some(cluster) = state.cluster.edit_if(&(), |cluster| cluster.feature_level >= SHARED_LEVEL) {
        cluster.raised_to = std::mem::replace(&mut cluster.feature_level, stored);
    }
    outcome
}

/// Gives the cluster the level that its entries have reached.
pub(super) fn resume_level(state: &mut State) {
    if let Some(cluster) = state.cluster.edit_if(&(), |cluster| cluster.raised_to > 0) {
        cluster.feature_level = std::mem::take(&mut cluster.raised_to);
    }
}

fn run(state: &mut State, command: &Command, now_ms: u64) -> Outcome {
    if let Command::If { resource, expected, command } = command {
        state.check_version(resource, *expected)?;
        return run(state, command, now_ms);
    }
    state.now_ms = now_ms;
    let evicted = placement::evicted(state);
    let answer = translate(state, command, now_ms)?;
    placement::continue_evictions(state, evicted);
    forget_later_records(state);
    // The answer is kept for the idempotency key.
    Ok(match answer {
        Answer::Vm { vm, created } => Answer::Vm { vm: state.vm(vm.id).cloned().unwrap_or(vm), created },
        Answer::Volume(volume) => {
            let stored = state.volume(volume.id).filter(|it| it.removed_since == 0);
            Answer::Volume(stored.cloned().unwrap_or(volume))
        }
        other => other,
    })
}

fn translate(state: &mut State, command: &Command, now_ms: u64) -> Outcome {
    let is_first_release = state.feature_level() < ATTACHMENT_LEVEL;
    let today = |state: &mut State| state.run(command, now_ms);
    match command {
        Command::CreateVm { id, project, name, spec, node, waits, attachments }
            if is_first_release && state.vm(*id).is_none() =>
        {
            let place = Place::to_run(*node, *waits);
            create_in_common_network(state, (*id, project, name), (spec, attachments), place)
        }
        Command::ForkVm { id, of, suspended, .. } if state.vm(*id).is_none() => {
            let Some(parent) = state.vm(*of).cloned() else { return today(state) };
            if *suspended {
                placement::check_room_for_fork(state, *id, &parent)?;
            }
            let answer = today(state)?;
            if is_first_release {
                state
                    .rewrite_vm(*id, |vm| Arc::make_mut(&mut vm.spec).labels.clone_from(&parent.spec.labels));
            }
            Ok(answer)
        }
        Command::UpdateVm { id, .. } => update(state, *id, today),
        Command::RestoreVm { id, .. } => restore_under_present_image(state, *id, today),
        Command::RecordReport { id, node, epoch, observed } => {
            placement::record_report(state, *id, *node, *epoch, observed);
            Ok(Answer::Done)
        }
        Command::Vm { id, epoch, change } => placement::change_vm(state, *id, *epoch, change, now_ms),
        Command::PutImage(_) | Command::TagImage { .. } | Command::DeleteImage { .. } => {
            change_image(state, command, today)
        }
        Command::Volume(VolumeCommand::Create(new)) => create_volume(state, new, today),
        // Only VMs kept a network from being removed.
        Command::Network(NetworkCommand::Delete { .. }) => {
            let jobs = std::mem::take(&mut state.jobs);
            let outcome = today(state);
            state.jobs = jobs;
            outcome
        }
        // An attempt mounted the volumes of its job themselves, never snapshots.
        Command::Job(JobCommand::Begin { id, run, attempt, node, waits }) => {
            let place = Place::to_run(*node, *waits);
            Ok(state.begin_run(*id, (*run, *attempt), now_ms, |state, job, (id, name), spec| {
                let created =
                    state.create_vm(id, &job.project, name, (spec, &job.attachments), place, now_ms);
                created.map_err(|refusal| for_project(refusal).to_string())
            }))
        }
        Command::Node { change: NodeChange::Capacity(_), .. } => without_automatic_sizes(state, today),
        _ => today(state),
    }
}

/// Projects had no networks of their own.
fn create_in_common_network(
    state: &mut State,
    (id, project, name): (VmId, &ProjectStr, &str),
    (spec, attachments): (&VmSpec, &Attachments),
    place: Place,
) -> Outcome {
    let network = spec.network.as_deref().unwrap_or(DEFAULT_NETWORK);
    let is_foreign = project != DEFAULT_PROJECT && network != NO_NETWORK;
    let mut asked = spec.clone();
    if is_foreign {
        state.free_address(network)?;
        asked.network = Some(NO_NETWORK.into());
    }
    let created = state.create_vm(id, project, name, (&asked, attachments), place, state.now_ms);
    if is_foreign && created.is_ok() {
        let nic = state.take_address(network)?;
        state.rewrite_vm(id, |vm| {
            vm.nic = Some(nic);
            Arc::make_mut(&mut vm.spec).network.clone_from(&spec.network);
        });
    }
    created
}

/// Each change of the network or the fixed address drew a new address.
fn update(state: &mut State, id: VmId, today: impl FnOnce(&mut State) -> Outcome) -> Outcome {
    let Some(before) = state.vm(id).cloned() else { return today(state) };
    let answer = placement::with_room_if_leaving(state, &before, today)?;
    let has_kept = |vm: &&Arc<VmRecord>| {
        vm.wants_other_nics(&before) && vm.attachments.address.is_none() && vm.nic == before.nic
    };
    if let Some(network) = state.vm(id).filter(has_kept).and_then(|vm| Some(vm.nic.as_ref()?.network.clone()))
        && let Ok(nic) = state.take_address(&network)
    {
        state.rewrite_vm(id, |vm| vm.nic = Some(nic));
    }
    Ok(answer)
}

/// A VM that went back to a snapshot kept its own image for its later starts.
fn restore_under_present_image(
    state: &mut State,
    id: VmId,
    today: impl FnOnce(&mut State) -> Outcome,
) -> Outcome {
    let Some(before) = state.vm(id).cloned() else { return today(state) };
    let answer = today(state)?;
    state.rewrite_vm(id, |vm| {
        let restored = vm.clone();
        (vm.spec, vm.pins) = (Arc::clone(&before.spec), Arc::clone(&before.pins));
        (vm.workload, vm.health) = (before.workload.clone(), before.health.clone());
        vm.keep_running(&restored);
    });
    Ok(answer)
}

/// An image that lost its name stayed under its digest only for VMs and jobs, and at first not at all.
fn change_image(state: &mut State, command: &Command, today: impl FnOnce(&mut State) -> Outcome) -> Outcome {
    if let Command::DeleteImage { name } = command
        && state.feature_level() < IMAGE_LEVEL
        && let Some(image) = state.image_at(name)
    {
        state.check_image_unneeded(image, true)?;
    }
    let before: BTreeSet<String> = state.images.keys().cloned().collect();
    let answer = today(state)?;
    let is_asked = |name: &String| matches!(&answer, Answer::Image(image) if image.name == *name);
    let kept = state.images.keys().find(|name| !before.contains(*name) && !is_asked(name));
    if let Some(name) = kept.cloned()
        && state.delete_image(&name).is_err()
        && state.feature_level() < ATTACHMENT_LEVEL
    {
        state.images.remove(&name);
    }
    Ok(answer)
}

/// A replacement always had the labels of the volume that it replaced.
fn create_volume(state: &mut State, new: &NewVolume, today: impl FnOnce(&mut State) -> Outcome) -> Outcome {
    let labels = state.volume_named(&new.project, &new.name).map(|old| old.labels.clone());
    let answer = without_automatic_sizes(state, today)?;
    if let Some(labels) = labels {
        state.rewrite_volume(new.id, |volume| volume.labels = labels);
    }
    Ok(answer)
}

fn without_automatic_sizes(state: &mut State, today: impl FnOnce(&mut State) -> Outcome) -> Outcome {
    let Some(cluster) = state.cluster.edit_if(&(), |cluster| cluster.automatic_sizes) else {
        return today(state);
    };
    cluster.automatic_sizes = false;
    let outcome = today(state);
    if let Some(cluster) = state.cluster.edit(()) {
        cluster.automatic_sizes = true;
    }
    outcome
}

/// Kept disks and the images below disks would make later entries fail, and volumes did not grow.
fn forget_later_records(state: &mut State) {
    for node in state.kept_disks().map(|kept| kept.node).collect::<BTreeSet<_>>() {
        state.forget_kept_on(node);
    }
    for id in state.vms().filter(|vm| vm.ran_with.is_some()).map(|vm| vm.id).collect::<Vec<_>>() {
        state.rewrite_vm(id, |vm| vm.ran_with = None);
    }
    let newer = state.volumes().filter(|volume| volume.grows || volume.base_image().is_some());
    for id in newer.map(|volume| volume.id).collect::<Vec<_>>() {
        state.rewrite_volume(id, |volume| {
            (volume.grows, volume.root_image) = (false, None);
            volume.copy_of.iter_mut().for_each(|original| original.image = None);
        });
    }
}

fn forget_versions_and_audit(state: &mut State) {
    for resource in state.versions.keys().cloned().collect::<Vec<_>>() {
        state.forget_version(resource);
    }
    state.audit.remove(&());
    state.take_audit_lines().for_each(drop);
}

#[cfg(test)]
#[path = "entries_test.rs"]
mod tests;
