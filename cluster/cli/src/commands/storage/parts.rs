//! The volumes in the snapshot of a VM: see [`blixard_workflow::snapshot`].

use std::collections::BTreeSet;

use blixard_api::application_spec::ONE_OFF;
use blixard_api::endpoint;
use blixard_api::mounts::ANONYMOUS_SUFFIX;
use blixard_api::schedule::RUN_LABEL;
use blixard_api::vm::VmView;
use blixard_api::volume::{CreateVolume, NamedVolume, VolumeSource};
use blixard_workflow::error::unless;
use blixard_workflow::plan::root::{LEFT_OUT_LABEL, data_volumes};
use blixard_workflow::snapshot::{PARTS_LABEL, is_blank, is_part, parts_of, written_volumes};

use super::volume::complete_copy;
use crate::error::{CliError, code};
use crate::remote::context::{Context, new_id};
use crate::remote::volumes::until_there;

/// The volumes that go back with a VM. `all` has the volumes of the project.
async fn volumes<'a>(
    context: &Context,
    vm: &VmView,
    all: &'a [NamedVolume],
) -> Result<Vec<&'a NamedVolume>, CliError> {
    let (written, mut own) = (written_volumes(&vm.attachments), vec![]);
    for volume in all.iter().filter(|it| written.contains(&it.name)) {
        let mut one_offs = vec![];
        for user in volume.used_by.iter().filter(|user| user.vm != vm.name && !user.active) {
            let view =
                unless(404, context.client.call(endpoint::GetVm.at((&context.project, &user.vm))).await)?;
            if view.is_none_or(|view| view.spec.labels.contains_key(ONE_OFF)) {
                one_offs.push(user.vm.as_str());
            }
        }
        if is_part((&vm.name, &vm.attachments), volume, |name| one_offs.contains(&name)) {
            own.push(volume);
        }
    }
    Ok(own)
}

/// The volume and the name of each part of a snapshot.
pub fn of(disk: &NamedVolume) -> impl Iterator<Item = (&str, String)> {
    parts_of(&disk.labels, disk.id)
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

/// Takes a snapshot, and waits until all its parts are copied.
pub async fn take(
    context: &Context,
    vm: &VmView,
    mut disk: CreateVolume,
    disk_only: bool,
) -> Result<NamedVolume, CliError> {
    let has_volumes = !written_volumes(&vm.attachments).is_empty();
    if disk_only && has_volumes {
        let data: Vec<&str> = data_volumes(&vm.attachments).into_iter().map(String::as_str).collect();
        disk.labels.insert(PARTS_LABEL.to_owned(), String::new());
        disk.labels.extend((!data.is_empty()).then(|| (LEFT_OUT_LABEL.to_owned(), data.join(" "))));
    }
    let taken = complete_copy(context, &disk).await?;
    let whole = async {
        if has_volumes && !taken.labels.contains_key(PARTS_LABEL) {
            return Err(CliError::Vm {
                message: format!("this node is too old to save the volumes of {} with its disk", vm.name),
                suggestion: "upgrade it, or add --disk-only".into(),
                code: code::CONFLICT,
            });
        }
        for (_, part) in of(&taken) {
            until_there(context, &part).await?;
        }
        Ok(())
    };
    if let Err(error) = whole.await {
        context
            .client
            .call(endpoint::DeleteVolume.at((&context.project, &taken.id.to_string())).unread())
            .await
            .ok();
        return Err(error);
    }
    Ok(taken)
}

/// The snapshot of a volume that a schedule has taken together with this disk.
fn of_run<'a>(volume: &'a str, disk: &NamedVolume, all: &[NamedVolume]) -> Option<(&'a str, String)> {
    let (run, source) = (disk.labels.get(RUN_LABEL)?, Some(VolumeSource::Volume(volume.to_owned())));
    let found = all.iter().find(|it| it.copy_of == source && it.labels.get(RUN_LABEL) == Some(run))?;
    Some((volume, found.name.clone()))
}

/// The volumes of a VM that a snapshot restores, each with its part. `all` has the volumes of the project.
pub async fn plan(
    context: &Context,
    vm: &VmView,
    disk: &NamedVolume,
    all: &[NamedVolume],
) -> Result<Vec<(String, String)>, CliError> {
    let (mut owned, data) = (volumes(context, vm, all).await?, data_volumes(&vm.attachments));
    // The disk of a removed VM is from no other time than the volumes that the VM has left.
    owned.retain(|volume| disk.snapshot || data.contains(&volume.name));
    let refused = |what: String, suggestion| CliError::Vm {
        message: format!("nothing was changed: {what}"),
        suggestion,
        code: code::CONFLICT,
    };
    let target = |(volume, part): (&str, String)| {
        // The snapshot may be that of another replica.
        let fits = |own: &str| own == volume || [own, volume].iter().all(|it| it.ends_with(ANONYMOUS_SUFFIX));
        let own = owned.iter().find(|own| fits(&own.name));
        let (why, source) = match (all.iter().find(|it| it.name == part), own) {
            (None, _) => ("was deleted".to_owned(), format!("--disk-only {}", disk.name)),
            (Some(saved), _) if !saved.exists => {
                ("is not complete".into(), format!("--disk-only {}", disk.name))
            }
            (_, Some(own)) => return Ok((own.name.clone(), part)),
            (_, None) => (format!("needs a volume that only {} has", vm.name), part.clone()),
        };
        Err(refused(
            format!("{part}, a part of the snapshot {}, {why}", disk.name),
            format!("--disk-only restores the disk; get files with: blixard volume clone {source} NAME"),
        ))
    };
    let mut parts = find(disk, all);
    parts.extend(owned.iter().filter_map(|volume| of_run(&volume.name, disk, all)));
    let plan = parts.into_iter().map(target).collect::<Result<Vec<_>, _>>()?;
    // A snapshot without parts may have the folders on its disk. Their volumes would hide that data.
    let is_needed =
        |volume: &NamedVolume| if data.contains(&volume.name) { plan.is_empty() } else { !is_blank(volume) };
    let lacking = owned.iter().filter(|it| is_needed(it) && plan.iter().all(|(name, _)| *name != it.name));
    let lacking: Vec<&str> = lacking.map(|volume| volume.name.as_str()).collect();
    if lacking.is_empty() {
        return Ok(plan);
    }
    let (vm, snapshot) = (&vm.name, &disk.name);
    Err(refused(
        format!("{vm} has its data on {}, which the snapshot {snapshot} lacks", lacking.join(", ")),
        format!(
            "--disk-only keeps that data; for older files: blixard volume clone --disk-only {snapshot} NAME"
        ),
    ))
}

/// Carries out a [`plan`]. The present volumes become kept disks. All copies begin before the first is
/// awaited, because a schedule keeps an expired snapshot only while it is being copied.
pub async fn restore(context: &Context, plan: &[(String, String)]) -> Result<(), CliError> {
    let mut copies = vec![];
    for (volume, part) in plan {
        let copy_of = Some(VolumeSource::Volume(part.clone()));
        let wanted = CreateVolume { copy_of, replace: true, ..CreateVolume::new(new_id()?, volume.clone()) };
        copies
            .push(context.client.call(endpoint::CreateVolume.at([&context.project]).json(&wanted)).await?.id);
    }
    for id in copies {
        until_there(context, &id.to_string()).await?;
    }
    Ok(())
}
