//! Reads and checks all data of a backup.

use blixard_api::{BackupId, ProjectStr};
use blixard_backup_api::{Damage, Progress};

use super::{patiently, report, reporting};
use crate::operations::backups::worker;
use crate::operations::{Api, Failure};
use crate::state::backup::{BackupChange, BackupRecord};

/// Checks a backup, and reports the result.
pub(super) async fn check(api: &Api, id: BackupId) {
    let found = api.consensus.replica().state().backup(id).filter(|it| it.is_being_checked()).cloned();
    let Some(backup) = found else { return };
    let progress = Progress::default();
    let checking = |progress| BackupChange::Checking(progress).of(id);
    let damage = reporting(&progress, checking, api, find_damage(api, &backup, &progress)).await;
    if let Ok(Some(damage)) = &damage {
        tracing::warn!(backup = %id, project = backup.project.as_str(), "a backup is damaged: {damage}");
        // Backups share data. If others are being checked, all of them have been asked for already.
        let is_alone = {
            let state = api.consensus.replica().state();
            let mut others = state.busy_backups().filter(|it| it.id != id && it.is_being_checked());
            !others.any(|it| it.target == backup.target && it.project == backup.project)
        };
        if is_alone && backup.damage.is_none() {
            check_all(api, &backup.target, &backup.project).await;
        }
    }
    report(api, BackupChange::Checked { damage: damage.map_err(Failure::reason) }.of(id)).await;
}

/// Asks for a check of each backup of a repository that has no known damage.
pub(super) async fn check_all(api: &Api, target: &str, project: &ProjectStr) {
    let checks = {
        let state = api.consensus.replica().state();
        let all = state.backups_of(project, None).filter(|it| it.target == target && it.has_data());
        all.filter(|it| it.damage.is_none()).map(|it| BackupChange::Check.of(it.id)).collect()
    };
    crate::background::propose(&api.consensus, checks).await;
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
