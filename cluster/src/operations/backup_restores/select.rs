//! Decides which VMs and volumes a restore creates, under which names, and what a copy gives up. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::application::APP_LABEL;
use blixard_api::attachments::Attachments;
use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::backup_restore::{OnExisting, RestoreBackup};
use blixard_api::labels::BUILDER_LABEL;
use blixard_api::volume::check_volume_name;
use blixard_api::{ProjectStr, VmId, VolumeId, docker_names};

use super::contents::{Contents, named};
use super::format::{Description, Vm};
use super::owners;
use super::storages::{self, has_own_disk};
use crate::operations::Failure;
use crate::state::backup_restore::{RestoreItem, RestoredVm};
use crate::state::{NodeId, State};

/// Most names in a refusal.
const NAMED_MAX: usize = 5;

/// The items of a restore. They have no nodes yet.
#[derive(Default)]
pub(super) struct Selection {
    pub items: Vec<RestoreItem>,
    /// What is left out, because it is lost.
    pub problems: Vec<String>,
    pub notes: Vec<String>,
}

fn listed(subjects: &[BackupSubject]) -> String {
    let names: Vec<String> = subjects.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    match subjects.len().saturating_sub(NAMED_MAX) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

fn volumes_of(vm: &Vm) -> impl Iterator<Item = BackupSubject> {
    vm.attachments.mounts.iter().map(|mount| named(SubjectKind::Volume, &mount.volume))
}

fn vm_in<'a>(description: &'a Description, subject: &BackupSubject) -> Option<&'a Vm> {
    description.vms.get(&subject.name).filter(|_| subject.kind == SubjectKind::Vm)
}

/// The VMs and volumes that the scope names or contains, also lost ones.
fn wanted(contents: &Contents) -> Result<BTreeSet<BackupSubject>, Failure> {
    let description = &contents.description;
    let vms = description.vms.iter().map(|(name, vm)| (named(SubjectKind::Vm, name), &vm.spec.labels));
    let volumes = description.volumes.iter().map(|(name, it)| (named(SubjectKind::Volume, name), &it.labels));
    let all: BTreeMap<_, _> = vms.chain(volumes).collect();
    let mut wanted = BTreeSet::new();
    for subject in &contents.scope {
        let found: Vec<&BackupSubject> = match subject.kind {
            SubjectKind::Project => all.keys().chain(contents.lost.keys()).collect(),
            // The labels of what is lost are unknown.
            SubjectKind::Application => {
                let own = all.iter().filter(|(_, labels)| labels.get(APP_LABEL) == Some(&subject.name));
                own.map(|(member, _)| member).chain(contents.lost.keys()).collect()
            }
            _ => Vec::from_iter(
                (all.contains_key(subject) || contents.lost.contains_key(subject)).then_some(subject),
            ),
        };
        if found.is_empty() {
            return Err(Failure::not_found(format!("the backup has no {subject}"))
                .suggest("blixard backup inspect BACKUP lists its parts"));
        }
        wanted.extend(found.into_iter().cloned());
    }
    Ok(wanted)
}

/// Takes builders out of `wanted`. Their clients are gone, and they would keep the caches from new builds.
fn leave_out_builders(wanted: &mut BTreeSet<BackupSubject>, contents: &Contents) -> Result<(), Failure> {
    let is_builder = |subject: &BackupSubject| {
        vm_in(&contents.description, subject).is_some_and(|vm| vm.spec.labels.contains_key(BUILDER_LABEL))
    };
    if let Some(named) = contents.scope.iter().find(|subject| is_builder(subject)) {
        return Err(Failure::conflict(format!("{named} is a builder, and its build cannot continue"))
            .suggest("build the image again, or restore a copy with --as NAME"));
    }
    wanted.retain(|subject| !is_builder(subject));
    Ok(())
}

/// Adds the volumes of the wanted VMs. One that they only read has the data of another writer, so it stays
/// if it `exists`. Returns notes about those.
fn add_volumes(
    wanted: &mut BTreeSet<BackupSubject>,
    description: &Description,
    exists: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mounts = wanted.iter().filter_map(|it| vm_in(description, it)).flat_map(|vm| &vm.attachments.mounts);
    let (needed, read): (Vec<_>, Vec<_>) = mounts.partition(|mount| mount.writes() || !exists(&mount.volume));
    wanted.extend(needed.iter().map(|mount| named(SubjectKind::Volume, &mount.volume)));
    let left = read.iter().filter(|mount| !wanted.contains(&named(SubjectKind::Volume, &mount.volume)));
    let note = |name| format!("the volume {name} stays as it is, because the restored VMs only read it");
    left.map(|mount| note(&mount.volume)).collect()
}

fn holder(state: &State, project: &ProjectStr, kind: SubjectKind, name: &str) -> Option<VmId> {
    match kind {
        SubjectKind::Vm => state.vm_named(project, name).map(|vm| vm.id),
        SubjectKind::Volume => state.volume_named(project, name).map(|volume| volume.id.untyped()),
        _ => None,
    }
}

/// The name of a volume of the VM that is restored as `copy`.
fn copied_volume(copy: &str, volume: &str) -> String {
    format!("{copy}-{volume}")
}

fn new_name(
    request: &RestoreBackup,
    scope: &[BackupSubject],
    subject: &BackupSubject,
) -> Result<String, Failure> {
    let Some(copy) = &request.copy_as else { return Ok(subject.name.clone()) };
    let name = match scope {
        [one] if one == subject => copy.clone(),
        [one] if one.kind == SubjectKind::Vm => copied_volume(copy, &subject.name),
        _ => {
            return Err(Failure::unprocessable("a copy is made of one VM or one volume")
                .suggest("choose it: --only vm:NAME, or --only volume:NAME"));
        }
    };
    let checked =
        if subject.kind == SubjectKind::Vm { docker_names::check(&name) } else { check_volume_name(&name) };
    checked.map_err(|form| Failure::field("copy_as", "bad_format", format!("{name:?} {form}")))?;
    Ok(name)
}

/// Takes what is lost out of `wanted`, with the VMs that need it. Returns the texts that list them.
fn leave_out_lost(
    wanted: &mut BTreeSet<BackupSubject>,
    contents: &Contents,
    salvage: bool,
) -> Result<Vec<String>, Failure> {
    let lost: BTreeMap<_, _> = contents.lost.iter().filter(|(subject, _)| wanted.contains(subject)).collect();
    if let Some((subject, reason)) = lost.first_key_value().filter(|_| !salvage) {
        return Err(Failure::conflict(format!("{subject} cannot be restored: {reason}"))
            .suggest("restore another backup, or the rest with --salvage or --only"));
    }
    let text = |(subject, reason): (&&BackupSubject, &&String)| match subject.kind {
        SubjectKind::Vm | SubjectKind::Volume => format!("{subject} is not restored: {reason}"),
        _ => format!("{subject}: {reason}"),
    };
    let mut problems: Vec<_> = lost.iter().map(text).collect();
    wanted.retain(|subject| {
        let lacks = vm_in(&contents.description, subject)
            .and_then(|vm| volumes_of(vm).find(|it| lost.contains_key(it)));
        problems.extend(
            lacks.iter().map(|volume| format!("{subject} is not restored, because it needs {volume}")),
        );
        lacks.is_none() && !lost.contains_key(subject)
    });
    Ok(problems)
}

pub(super) fn select(
    state: &State,
    project: &ProjectStr,
    request: &RestoreBackup,
    contents: &Contents,
    mut new_id: impl FnMut() -> VmId,
) -> Result<Selection, Failure> {
    let (mut wanted, mut selection) = (wanted(contents)?, Selection::default());
    if request.copy_as.is_none() {
        leave_out_builders(&mut wanted, contents)?;
    }
    let exists = |volume: &str| request.copy_as.is_none() && state.volume_named(project, volume).is_some();
    selection.notes = add_volumes(&mut wanted, &contents.description, exists);
    if request.existing == OnExisting::Keep {
        wanted.retain(|subject| holder(state, project, subject.kind, &subject.name).is_none());
    }
    if request.existing == OnExisting::ReplaceLost {
        // A volume that a VM only brings along may have a copy, or a newer backup.
        let is_named = |subject: &BackupSubject| request.only.is_empty() || request.only.contains(subject);
        wanted.retain(|subject| {
            let holder = holder(state, project, subject.kind, &subject.name);
            holder.is_none_or(|id| state.is_lost_for_good(id) && is_named(subject))
        });
    }
    selection.problems = leave_out_lost(&mut wanted, contents, request.salvage)?;
    let mut taken = Vec::new();
    for subject in wanted {
        let (name, disk) =
            (new_name(request, &contents.scope, &subject)?, contents.disks.get(&subject).cloned());
        let replaces = holder(state, project, subject.kind, &name);
        let is_empty = subject.kind == SubjectKind::Volume && disk.is_none();
        if is_empty && replaces.is_some() && request.copy_as.is_none() {
            continue;
        }
        if is_empty && contents.description.volumes.get(&subject.name).is_some_and(|it| it.has_data) {
            selection
                .notes
                .push(format!("the volume {name} is empty, because it got its data after the backup began"));
        }
        if replaces.is_some() && !matches!(request.existing, OnExisting::Replace | OnExisting::ReplaceLost) {
            taken.push(named(subject.kind, &name));
        }
        let lost =
            replaces.filter(|_| request.existing == OnExisting::ReplaceLost).and_then(|id| state.vm(id));
        let runs = |vm: &Vm| lost.map_or(vm.ran, |lost| lost.is_to_run());
        let starts = !request.no_start && vm_in(&contents.description, &subject).is_some_and(runs);
        let (id, storage, own_volume) = (new_id(), None, None);
        let mut item =
            RestoreItem { subject, name, id, node: NodeId(0), disk, storage, own_volume, replaces, starts };
        let described = (&item, &contents.description);
        item.storage = storages::choose(state, project, request, described, &mut selection.notes)?;
        if item.storage.is_some() && vm_in(&contents.description, &item.subject).is_some_and(has_own_disk) {
            // The id names the image in Ceph, so the restore cannot meet one that exists.
            item.own_volume = Some(VolumeId::from_untyped(new_id()));
        }
        selection.items.push(item);
    }
    if !taken.is_empty() {
        let verb = if taken.len() == 1 { "exists" } else { "exist" };
        return Err(Failure::conflict(format!("{} {verb} already", listed(&taken))).suggest(
            match request.copy_as {
                Some(_) => "choose another name for the copy",
                None => {
                    "restore in place with --replace, a copy with --as NAME, or the rest with --skip-existing"
                }
            },
        ));
    }
    unshare(&mut selection, request, &contents.description)?;
    Ok(selection)
}

/// A host mounts a shared volume, so it must never get a file system from outside.
fn unshare(
    selection: &mut Selection,
    request: &RestoreBackup,
    description: &Description,
) -> Result<(), Failure> {
    let is_shared = |item: &&RestoreItem| {
        !item.is_vm()
            && item.disk.is_some()
            && description.volumes.get(&item.subject.name).is_some_and(|it| it.shared)
    };
    let shared: Vec<BackupSubject> =
        selection.items.iter().filter(is_shared).map(|it| it.subject.clone()).collect();
    if !shared.is_empty() && !request.unshare {
        let text = format!("a shared volume can only be restored as an ordinary one: {}", listed(&shared));
        return Err(
            Failure::conflict(text).suggest("add --unshare; blixard compose up makes it shared again")
        );
    }
    for volume in shared {
        let mounts_it = |item: &&mut RestoreItem| {
            item.starts
                && vm_in(description, &item.subject).is_some_and(|vm| volumes_of(vm).any(|it| it == volume))
        };
        let users: Vec<_> = selection.items.iter_mut().filter(mounts_it).collect();
        let mut note = format!("the volume {} is no longer shared", volume.name);
        if users.len() > 1 {
            note.push_str(", so its VMs are not started");
            users.into_iter().for_each(|item| item.starts = false);
        }
        selection.notes.push(note);
    }
    Ok(())
}

/// The configuration that a VM gets. Adds notes about what it has lost.
pub(super) fn configuration(
    state: &State,
    project: &ProjectStr,
    request: &RestoreBackup,
    (item, vm): (&RestoreItem, &Vm),
    notes: &mut Vec<String>,
) -> RestoredVm {
    let (mut spec, mut attachments, mut addresses) =
        (vm.spec.clone(), vm.attachments.clone(), vm.addresses.clone());
    storages::configure((state, project), (&mut spec, &attachments), item, notes);
    let awaits_start = request.copy_as.is_none() && owners::give_back(state, (item, vm), &mut spec, notes);
    if request.existing == OnExisting::ReplaceLost {
        spec.placement.constraints.retain(|constraint| !state.names_lost_node(constraint));
    }
    if let Some(copy) = &request.copy_as {
        owners::make_copy(&mut spec, notes);
        spec.placement.anti_affinity.clear();
        addresses.clear();
        detach(&mut attachments, copy, notes);
        for service in state.services_of_project(project, None) {
            let selector = &service.spec.selector;
            if selector.iter().all(|(label, value)| spec.labels.get(label) == Some(value)) {
                spec.labels.retain(|label, _| !selector.contains_key(label));
                notes.push(format!(
                    "the copy lacks the labels by which the service {} selects VMs",
                    service.name
                ));
            }
        }
    }
    let (workload, health) = (vm.workload.clone(), vm.health.clone());
    RestoredVm { spec, attachments, workload, health, addresses, awaits_start }
}

/// Lets a copy run beside its original, without its clients and without changing its data.
fn detach(attachments: &mut Attachments, copy: &str, notes: &mut Vec<String>) {
    attachments.forget_identity();
    if !attachments.ports.is_empty() {
        notes.push("the copy has no published ports".to_owned());
    }
    (attachments.ports, attachments.publish_exposed, attachments.exposed_scope) = (Vec::new(), false, None);
    attachments.hostname = None;
    for mount in &mut attachments.mounts {
        mount.volume = copied_volume(copy, &mount.volume);
    }
    for share in attachments.shares.iter_mut().filter(|share| !share.read_only) {
        share.read_only = true;
        notes.push(format!("the copy can only read the share {}", share.share));
    }
}
