//! Finds the disks of one VM or volume in a backup, for reading single files.

use std::sync::Arc;

use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::backup_restore::RestoreBackup;
use blixard_api::saved::NEWEST_BACKUP;
use blixard_api::{ProjectStr, VmId};
use http::StatusCode;

use super::contents::{Contents, named, subjects};
use super::search;
use crate::operations::saved_disk::{Found, Source, over_image};
use crate::operations::{Api, Failure};
use crate::state::backup::{BackupRecord, BackupRefusal};

/// Separates the kind from the name. A colon would begin the verb of a path.
const KIND_END: char = '=';

fn request(backup: String, only: &BackupSubject) -> RestoreBackup {
    RestoreBackup { only: vec![only.clone()], ..RestoreBackup::new(VmId::from_parts(0, 0), backup) }
}

/// The backup, and the one VM or volume with this name that it has.
async fn search(
    api: &Api,
    project: &ProjectStr,
    name: &str,
    when: &str,
) -> Result<(Arc<BackupRecord>, BackupSubject), Failure> {
    let wanted = match name.split_once(KIND_END) {
        Some(("vm", name)) => vec![named(SubjectKind::Vm, name)],
        Some(("volume", name)) => vec![named(SubjectKind::Volume, name)],
        _ => vec![named(SubjectKind::Vm, name), named(SubjectKind::Volume, name)],
    };
    let mut found = Vec::new();
    for subject in wanted {
        let backup = if when == NEWEST_BACKUP { subject.to_string() } else { when.to_owned() };
        match search::find(api, project, &request(backup, &subject), None).await {
            Ok(backup) if backup.parts.iter().flat_map(subjects).any(|it| it == subject) => {
                found.push((backup, subject));
            }
            Err(failure) if failure.status == StatusCode::CONFLICT || failure.status.is_server_error() => {
                return Err(failure);
            }
            _ => {}
        }
    }
    match (found.pop(), found.pop()) {
        (Some(one), None) => Ok(one),
        (Some(_), Some(_)) => Err(Failure::conflict(format!("a VM and a volume {name:?} have backups"))
            .suggest(format!("write vm={name}@{when} or volume={name}@{when}"))),
        (None, _) => Err(Failure::not_found(format!("{name:?} has no snapshot or backup {when:?}"))
            .suggest("blixard snapshot ls, or: blixard backup ls")),
    }
}

pub(crate) async fn find(api: &Api, project: &ProjectStr, name: &str, when: &str) -> Result<Found, Failure> {
    let (backup, subject) = search(api, project, name, when).await?;
    if !backup.has_data() {
        return Err(BackupRefusal::NoData(backup.phase.to_string()).into());
    }
    let Contents { target, repository, description, mut disks, lost, .. } =
        Contents::as_saved(api, &backup, &request(backup.id.to_string(), &subject)).await?;
    let address = |of: &BackupSubject| format!("{}@{}", of.to_string().replacen(':', "=", 1), backup.id);
    let vm = description.vms.get(&subject.name).filter(|_| subject.kind == SubjectKind::Vm);
    let at_root = vm.and_then(|vm| vm.attachments.mounts.iter().find(|mount| mount.path == "/"));
    let root = at_root.map_or_else(|| subject.clone(), |mount| named(SubjectKind::Volume, &mount.volume));
    let volume = description.volumes.get(&root.name).filter(|_| root.kind == SubjectKind::Volume);
    let disk = disks.remove(&root).ok_or_else(|| {
        let why = lost.get(&root).map_or("it had no data", String::as_str);
        Failure::conflict(format!("the backup has no disk of {root}: {why}"))
    })?;
    let below = volume.and_then(|it| it.root.as_ref()).map(|(_, image)| image).or(vm.map(|vm| &vm.image));
    let state = api.consensus.replica().state();
    let image = below.map(|it| over_image(&state, project, it.blob, &subject)).transpose()?;
    let part = backup.parts.iter().find(|part| subjects(part).any(|it| it == root));
    let at_ms = part.and_then(|part| part.saved.as_ref()).map_or(backup.created_at_ms, |saved| saved.at_ms);
    let labels = vm.map(|vm| &vm.spec.labels).or(volume.map(|it| &it.labels)).cloned().unwrap_or_default();
    let source = Source::Backup { target: Box::new(target), repository, disk };
    let mut found = Found::new(subject, labels, source, (address(&root), image, at_ms));
    if let Some(vm) = vm {
        found.mount(&vm.attachments, |name| {
            Some(named(SubjectKind::Volume, name)).filter(|it| disks.contains_key(it)).map(|it| address(&it))
        });
    }
    Ok(found)
}
