//! Brings back a VM that `down` has removed while its data was still on its own disk.
//!
//! A kept disk does not show whether its data has moved to volumes. So `down` leaves the empty volume
//! `VM.old-disk` as a marker, which no node stores. Below level 18, version 0.2.0 left a snapshot instead.

use blixard_api::application::{APP_LABEL, DISK_OF_LABEL};
use blixard_api::application_spec::{DiskData, FILES, FILES_INCOMPLETE, ONE_OFF, SERVICE, VolumeSpec};
use blixard_api::attachments::Attachments;
use blixard_api::endpoint;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::storage::{LOCAL, disk_name};
use blixard_api::vm::{CreateVm, Desired, VmSpec, VmView};
use blixard_api::volume::{AttachVolume, NamedVolume, RestoreSnapshot, VolumeView};
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::error::unless;
use blixard_workflow::plan::anonymous::volume_of;
use blixard_workflow::plan::compare::plan;
use blixard_workflow::plan::disks::{data_of, image_data, is_in_file};
use blixard_workflow::plan::links::on_node;
use blixard_workflow::plan::present::Present;
use blixard_workflow::plan::root::has_data_apart;
use blixard_workflow::survey;
use blixard_workflow::wait::DONE_TIME;
use serde_json::json;

use super::{relocate, renamed};
use crate::commands::application::storage::guest;
use crate::commands::application::storage::site::{MARKER_MIB, Site, disk_marker};
use crate::error::{CliError, code};
use crate::remote::context::{Context, new_id};
use crate::remote::pull;

/// Marks the VMs of a removal whose disks the next `up` needs.
///
/// # Errors
/// The removal cannot be planned, or the next `up` would not find the data of a folder.
pub async fn before_removal(context: &Context, order: &Order, present: &Present) -> Result<(), CliError> {
    let wanted = &order.application;
    if !wanted.together {
        return Ok(());
    }
    for vm in plan(order, present)?.removed.into_iter().filter(|vm| is_needed_again(order, present, vm)) {
        if relocate::is_under_way(vm)
            && guest::stop(context, vm).await.is_ok()
            && relocate::finish(context, vm, &[]).await.is_ok()
        {
            continue;
        }
        let (name, labels) = (disk_marker(&vm.name), [(DISK_OF_LABEL.into(), vm.id.to_string())].into());
        let command =
            format!("blixard volume create --size {MARKER_MIB}M --label {DISK_OF_LABEL}={} {name}", vm.id);
        let storage = Some(LOCAL.to_owned());
        let volume =
            VolumeSpec { name, size_mib: Some(MARKER_MIB), storage, labels, ..VolumeSpec::default() };
        let text = format!("The next `up` takes the data of {} from its old disk", vm.name);
        context.note(&match guest::provide(context, &volume.request(new_id()?, &wanted.name), 0).await {
            Ok(()) => format!("{text}."),
            // Version 0.1.0 needed no right to create volumes. In Docker, `down` ends anonymous volumes.
            Err(error)
                if !is_forbidden(&error)
                    && data_of(wanted, vm, &present.images) == Some(DiskData::Folder) =>
            {
                return Err(unmarked(&vm.name, &error));
            }
            Err(error) => format!("{text} only after `{command}`, which has failed: {error}"),
        });
    }
    Ok(())
}

fn is_forbidden(error: &CliError) -> bool {
    matches!(error, CliError::Client(error) if error.status() == Some(403))
}

fn unmarked(vm: &str, error: &CliError) -> CliError {
    CliError::Vm {
        message: format!(
            "nothing was removed: the next `up` needs the volume {} to find the data of {vm}: {error}",
            disk_marker(vm)
        ),
        suggestion: format!(
            "make room for {MARKER_MIB} MiB in the quota; or blixard compose stop; or, to go on without the \
             data: blixard rm -f {vm}"
        ),
        code: error.code(),
    }
}

fn is_needed_again(order: &Order, present: &Present, vm: &VmView) -> bool {
    let (wanted, name) = (&order.application, vm.spec.labels.get(SERVICE).map_or("", String::as_str));
    if has_data_apart(vm) || vm.spec.labels.contains_key(ONE_OFF) {
        return false;
    }
    if !is_in_file(wanted, &vm.spec) {
        // A service without a VM may be this one with another name.
        let writers = wanted.services.iter().filter(|it| it.data_on_disk == Some(DiskData::Folder));
        let mut alike = writers.filter(|it| renamed::is_same_program(&it.spec.image, &vm.spec.image));
        return alike.any(|service| present.vms.iter().all(|vm| !service.vms.contains(&vm.name)));
    }
    let service = wanted.service(name);
    let declared = service.map_or_else(|| wanted.inactive.get(name)?.data_on_disk, |it| it.data_on_disk);
    let has_anonymous = declared.or(image_data(present.images.of_vm(vm), &vm.attachments)).is_some();
    data_of(wanted, vm, &present.images) == Some(DiskData::Folder)
        || (has_anonymous && !order.options.volumes)
}

/// Creates such VMs again, stopped and with their disks. Returns whether anything has changed.
pub async fn removed_vms(context: &Context, wanted: &Wanted, site: &Site) -> Result<bool, CliError> {
    let mut has_changed = false;
    for (service, vm) in wanted.all_services().flat_map(|it| it.vms.iter().map(move |vm| (it, vm))) {
        let (marker, prefix) = (site.volumes.get(&disk_marker(vm)), format!("{vm}@removed-"));
        if let Some(id) = marker.and_then(|it| it.labels.get(DISK_OF_LABEL)) {
            check_settled(context, &wanted.name, site, vm, id).await?;
        }
        let saved = site.volumes.range(prefix.clone()..).take_while(|(name, _)| name.starts_with(&prefix));
        let snapshot = saved.map(|(_, it)| it).filter(|it| it.exists).max_by_key(|it| it.created_at_ms);
        // Only a later VM can have had this volume.
        let snapshot = snapshot.filter(|_| !site.volumes.contains_key(&volume_of(vm)));
        let is_missing = site.vms.get(vm).is_none_or(|vm| vm.is_unstarted() && !has_data_apart(vm));
        if is_missing && marker.or(snapshot).is_some() {
            let kept = newest_kept(context, vm).await?;
            let id = marker.and_then(|it| it.labels.get(DISK_OF_LABEL)?.parse().ok());
            // A disk on a storage stays as a volume.
            let stored = id.and_then(|id| site.volumes.get(&disk_name(id)));
            let source = match (&kept, snapshot) {
                _ if stored.is_some() => stored.map(Source::Snapshot),
                // After an interrupted attempt, the newest may be that of an earlier VM. Ids sort by time.
                (Some(kept), _)
                    if !kept.named
                        && marker
                            .and_then(|it| it.labels.get(DISK_OF_LABEL))
                            .is_some_and(|id| *id <= kept.vm.to_string()) =>
                {
                    Some(Source::Kept(kept))
                }
                // A kept disk is newer than any such snapshot, also if it has only anonymous volumes.
                (None, Some(snapshot)) => Some(Source::Snapshot(snapshot)),
                _ => None,
            };
            if let Some(source) = source {
                revive(context, &wanted.name, service, vm, source).await?;
                has_changed = true;
            }
        }
        if let Some(marker) = marker.filter(|marker| marker.node.is_none()) {
            context
                .client
                .call(endpoint::DeleteVolume.at((&context.project, &marker.id.to_string())).unread())
                .await?;
        }
    }
    Ok(has_changed)
}

/// The cluster continues an interrupted `down`. Until its end, the VM `id` is neither usable nor a kept disk.
async fn check_settled(
    context: &Context,
    app: &str,
    site: &Site,
    vm: &str,
    id: &str,
) -> Result<(), CliError> {
    let (client, project) = (&context.client, &context.project);
    let rollout = survey::application(client, project, app).await?.and_then(|known| known.rollout);
    let is_leaving = match unless(404, client.call(endpoint::GetVm.at((project, id))).await)? {
        Some(view) => {
            view.desired == Desired::Gone
                || rollout.is_some_and(|it| it.goal == Goal::Remove && it.ended_at_ms.is_none())
        }
        None => site.vms.get(vm).is_some_and(|listed| listed.id.to_string() == id),
    };
    if !is_leaving {
        return Ok(());
    }
    Err(CliError::Vm {
        message: format!("{vm} is still being removed, and its disk has the data for the new VM"),
        suggestion: format!("blixard rollout status {app}; then repeat the command"),
        code: code::CONFLICT,
    })
}

/// The newest kept disk of a VM, or else that of its anonymous volumes.
async fn newest_kept(context: &Context, vm: &str) -> Result<Option<VolumeView>, CliError> {
    let list = context.client.list_volumes(&context.project, None).await?;
    let is_its = |disk: &VolumeView| {
        disk.project == context.project && disk.vm_name == if disk.named { volume_of(vm) } else { vm.into() }
    };
    let newest = list.items.into_iter().filter(is_its).max_by_key(|disk| (!disk.named, disk.kept_at_ms));
    if newest.is_none() && !list.unanswered.is_empty() {
        return Err(CliError::Vm {
            message: format!(
                "the data of {vm} may be on {}, which does not answer",
                list.unanswered.join(", ")
            ),
            suggestion: format!(
                "blixard node ls; to begin without the data: blixard volume rm {}",
                disk_marker(vm)
            ),
            code: code::CONFLICT,
        });
    }
    Ok(newest)
}

#[derive(Clone, Copy)]
enum Source<'a> {
    Kept(&'a VolumeView),
    Snapshot(&'a NamedVolume),
}

async fn revive(
    context: &Context,
    app: &str,
    service: &ComposeService,
    name: &str,
    source: Source<'_>,
) -> Result<(), CliError> {
    let (client, project) = (&context.client, &context.project);
    context.note(&format!("{name} gets its old disk back, because its data is there."));
    let (node, disk_mib, storage) = match source {
        Source::Kept(disk) => (Some(&disk.node), disk.size_bytes >> 20, None),
        Source::Snapshot(disk) if disk.storage.is_some() => (None, disk.size_mib, disk.storage.clone()),
        Source::Snapshot(disk) => (disk.node.as_ref(), disk.size_mib, None),
    };
    let storage = storage.or_else(|| Some(LOCAL.to_owned()));
    // The rollout gives it the rest of its configuration. The disk brings its own image.
    let mut spec = VmSpec {
        disk_mib,
        storage,
        kernel: service.spec.kernel.clone(),
        network: Some("none".into()),
        command: Some(vec!["true".into()]),
        labels: [(APP_LABEL.into(), app.into()), (SERVICE.into(), service.name.clone())].into(),
        ..VmSpec::of_image(&service.spec.image)
    };
    if service.folders.iter().any(|folder| !folder.is_missing()) {
        spec.labels.insert(FILES.into(), FILES_INCOMPLETE.into());
    }
    spec.placement.constraints.extend(node.map(|node| on_node(node)));
    let begun = unless(404, client.call(endpoint::GetVm.at((project, name))).await)?;
    let vm = if let Some(vm) = begun.filter(|vm| vm.spec.labels.get(APP_LABEL).is_some_and(|own| own == app))
    {
        vm
    } else {
        pull::unless_known(context, &spec.image).await?;
        let (id, attachments) = (new_id()?.untyped(), Attachments::default());
        client
            .create_stopped_vm(
                project,
                &CreateVm { id, name: Some(name.into()), spec, attachments, chose_node_loss: false },
            )
            .await?
    };
    let id = vm.id.to_string();
    context.vm(&id).wait(&["stopped", "failed"], Some(DONE_TIME)).await?;
    match source {
        Source::Kept(disk) => {
            client
                .attach_volume(&disk.id.to_string(), &AttachVolume { vm: id, project: project.clone() })
                .await?;
        }
        Source::Snapshot(disk) => {
            client
                .restore_snapshot(project, &disk.name, &RestoreSnapshot { vm: id, disk_only: false })
                .await?;
        }
    }
    let placement = json!({ "constraints": null, "on_node_loss": "wait" });
    guest::update(context, &vm, json!({ "spec": { "placement": placement } })).await.map(drop)
}
