//! Reads and checks all data of a backup.

use blixard_api::BackupId;
use blixard_backup_api::{Damage, Progress};

use super::{patiently, reason, report, reporting};
use crate::service::backups::worker;
use crate::service::{Api, Failure};
use crate::state::backup::{BackupChange, BackupRecord};

/// Checks a backup, and reports the result.
pub(super) async fn check(api: &Api, id: BackupId) {
    let found = api.consensus.replica().state().backup(id).filter(|it| it.is_being_checked()).cloned();
    let Some(backup) = found else { return };
    let progress = Progress::default();
    let checking = |progress| BackupChange::Checking(progress).of(id);
    let damage = reporting(&progress, checking, api, find_damage(api, &backup, &progress)).await;
    if let Ok(Some(damage)) = &damage {
        tracing::warn!(backup = %id, project = backup.project, "a backup is damaged: {damage}");
    }
    report(api, BackupChange::Checked { damage: damage.map_err(reason) }.of(id)).await;
}

async fn find_damage(
    api: &Api,
    backup: &BackupRecord,
    progress: &Progress,
) -> Result<Option<String>, Failure> {
    let target = &api.open_backup_target(&backup.target).await?;
    let of_parts = backup.parts.iter().filter_map(|part| Some(part.saved.as_ref()?.snapshot.clone()));
    let ids: &Vec<String> = &of_parts.chain(backup.manifest.clone()).collect();
    let verify = move || async move { worker().verify(target, &backup.repository(), ids, progress).await };
    let found = patiently(verify).await?;
    let texts: Vec<String> =
        found.iter().map(|(snapshot, damage)| explain(backup, snapshot, damage)).collect();
    Ok((!texts.is_empty()).then(|| texts.join("; ")))
}

fn explain(backup: &BackupRecord, snapshot: &str, damage: &Damage) -> String {
    let part = backup.parts.iter().find(|part| part.saved.as_ref().is_some_and(|it| it.snapshot == snapshot));
    let of = part.map_or_else(|| "the manifest".to_owned(), |part| part.subject.to_string());
    match (damage.disk.as_str(), damage.lost_bytes) {
        ("", _) => format!("the snapshot of {of} cannot be read"),
        (disk, 0) => format!("the disk {disk} of {of} cannot be read"),
        (disk, bytes) => format!("{bytes} bytes of the disk {disk} of {of} are lost"),
    }
}
