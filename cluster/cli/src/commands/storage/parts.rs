//! The snapshot of a compose service's VM includes its folders and anonymous volumes, which version 0.1.0 had
//! on the disk. Each such part is the snapshot `VOLUME@ID`, with the id of the disk's snapshot.

use std::collections::BTreeSet;

use blixard_api::application_spec::ONE_OFF;
use blixard_api::moment;
use blixard_api::mounts::ANONYMOUS_SUFFIX;
use blixard_api::schedule::RUN_LABEL;
use blixard_api::vm::VmView;
use blixard_api::volume::{CreateVolume, NamedVolume, VolumeSource};
use blixard_workflow::error::unless;
use blixard_workflow::plan::root::{LEFT_OUT_LABEL, PARTS_LABEL, data_volumes};

use super::volume::complete_copy;
use crate::error::{CliError, code};
use crate::remote::context::{Context, new_id};
use crate::remote::volumes::until_there;

/// The volumes that a snapshot includes. A restore must not change what other services have written.
pub async fn volumes(context: &Context, vm: &VmView) -> Result<Vec<String>, CliError> {
    let mut own = vec![];
    for name in data_volumes(&vm.attachments) {
        let volume = context.client.named_volume(&context.project, name).await?;
        let mut is_own = true;
        for user in volume.used_by.iter().filter(|user| user.vm != vm.name) {
            is_own = is_own && !user.active && is_one_off(context, &user.vm).await?;
        }
        own.extend(is_own.then_some(volume.name));
    }
    Ok(own)
}

/// Without `--rm`, the VM of `compose run` stays a user of its volumes after its end.
async fn is_one_off(context: &Context, vm: &str) -> Result<bool, CliError> {
    let view = unless(404, context.client.vm(&context.project, vm).await)?;
    Ok(view.is_none_or(|view| view.spec.labels.contains_key(ONE_OFF)))
}

/// The volume and the name of each part of a snapshot.
pub fn of(disk: &NamedVolume) -> impl Iterator<Item = (&str, String)> {
    let volumes = disk.labels.get(PARTS_LABEL).into_iter().flat_map(|names| names.split_whitespace());
    volumes.map(|volume| (volume, format!("{volume}@{}", disk.id)))
}

/// Like [`of`], but also by their names. A restored cluster lacks the labels of snapshots that are newer than
/// its backup.
fn find<'a>(disk: &'a NamedVolume, all: &'a [NamedVolume]) -> BTreeSet<(&'a str, String)> {
    let suffix = format!("@{}", disk.id);
    let found = all.iter().filter_map(|it| Some((it.name.strip_suffix(suffix.as_str())?, it.name.clone())));
    of(disk).chain(found).collect()
}

/// Whether the VM of this snapshot had data beside its disk.
pub fn is_partial(disk: &NamedVolume, all: &[NamedVolume]) -> bool {
    disk.labels.contains_key(LEFT_OUT_LABEL) || !find(disk, all).is_empty()
}

/// Takes a snapshot. The disk comes last, so a snapshot that is listed has all its parts.
pub async fn take(
    context: &Context,
    vm: &VmView,
    mut disk: CreateVolume,
    volumes: &[String],
) -> Result<NamedVolume, CliError> {
    let mut data: Vec<String> = data_volumes(&vm.attachments).into_iter().cloned().collect();
    if !data.is_empty() {
        disk.labels.insert(PARTS_LABEL.to_owned(), volumes.join(" "));
    }
    data.retain(|volume| !volumes.contains(volume));
    if !data.is_empty() {
        disk.labels.insert(LEFT_OUT_LABEL.to_owned(), data.join(" "));
    }
    let mut parts = vec![];
    let all = async {
        for volume in volumes {
            let of = VolumeSource::Volume(volume.clone());
            let part = CreateVolume::snapshot(new_id()?, of, Some(disk.id.to_string()));
            parts.push(complete_copy(context, &part).await?.name);
        }
        complete_copy(context, &disk).await
    };
    let taken = all.await;
    if taken.is_err() {
        remove(context, parts).await.ok();
    }
    taken
}

/// Deletes these parts.
pub async fn remove(context: &Context, parts: Vec<String>) -> Result<(), CliError> {
    for part in parts {
        unless(404, context.client.delete_named_volume(&context.project, &part, false).await)?;
    }
    Ok(())
}

/// The volumes of a VM that a snapshot restores, each with its part. `all` has the volumes of the project.
pub async fn plan(
    context: &Context,
    vm: &VmView,
    disk: &NamedVolume,
    all: &[NamedVolume],
) -> Result<Vec<(String, String)>, CliError> {
    let owned = volumes(context, vm).await?;
    let target = |(volume, part): (&str, String)| {
        // The snapshot may be that of another replica.
        let fits = |own: &str| own == volume || [own, volume].iter().all(|it| it.ends_with(ANONYMOUS_SUFFIX));
        let own = owned.iter().find(|own| fits(own));
        let (why, source) = match own {
            _ if all.iter().all(|it| it.name != part) => {
                ("was deleted".to_owned(), format!("--disk-only {}", disk.name))
            }
            Some(own) => return Ok((own.clone(), part)),
            None => (format!("needs a volume that only {} has", vm.name), part.clone()),
        };
        Err(CliError::Vm {
            message: format!("nothing was changed: {part}, a part of the snapshot {}, {why}", disk.name),
            suggestion: format!("get its files with: blixard volume clone {source} NAME"),
            code: code::CONFLICT,
        })
    };
    let parts = find(disk, all);
    // It may be from the time when the folders were on the disk. Their volumes would hide that data.
    if parts.is_empty() && !owned.is_empty() {
        let (vm, snapshot) = (&vm.name, &disk.name);
        return Err(CliError::Vm {
            message: format!(
                "nothing was changed: {vm} has its data on {}, which the snapshot {snapshot} lacks",
                owned.join(", ")
            ),
            suggestion: if disk.labels.contains_key(RUN_LABEL) {
                format!(
                    "for all disks of that run: blixard restore {vm} --at {}",
                    moment::show(disk.created_at_ms)
                )
            } else {
                format!(
                    "--disk-only keeps that data; for older files: blixard volume clone --disk-only {snapshot} NAME"
                )
            },
            code: code::CONFLICT,
        });
    }
    parts.into_iter().map(target).collect()
}

/// Carries out a [`plan`]. The present volumes become kept disks. All copies begin before the first is
/// awaited, because a schedule keeps an expired snapshot only while it is being copied.
pub async fn restore(context: &Context, plan: &[(String, String)]) -> Result<(), CliError> {
    let mut copies = vec![];
    for (volume, part) in plan {
        let copy_of = Some(VolumeSource::Volume(part.clone()));
        let wanted = CreateVolume { copy_of, replace: true, ..CreateVolume::new(new_id()?, volume.clone()) };
        copies.push(context.client.create_volume(&context.project, &wanted).await?.id);
    }
    for id in copies {
        until_there(context, &id.to_string()).await?;
    }
    Ok(())
}
