//! Removes the snapshots of deleted backups from their repository.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::backup::BackupPhase;
use blixard_api::{BackupId, ProjectStr};
use tokio::time::sleep;

use crate::background::propose;
use crate::operations::backups::catalog::missing_part;
use crate::operations::backups::{manifest, worker};
use crate::operations::{Api, Failure};
use crate::state::backup::{BackupChange, BackupRecord, Part, repository};

/// Time that other nodes have to stop saving the parts of a backup that ran.
const STOP_TIME: Duration = Duration::from_secs(2);
/// Time until a failed deletion is repeated. A user who repeats the request ends it.
const TRY_AGAIN: Duration = Duration::from_secs(60);

fn deleted(api: &Api, target: &str, project: &ProjectStr) -> Vec<Arc<BackupRecord>> {
    let state = api.consensus.replica().state();
    let waiting = state.busy_backups().filter(|backup| backup.phase == BackupPhase::Deleting);
    let allowed = waiting.filter(|backup| !state.awaits_operator() || backup.purges);
    allowed.filter(|backup| backup.target == target && backup.project == project).cloned().collect()
}

/// Deletes the backups of a repository that wait for it, and reports the result.
pub(super) async fn delete(api: &Api, target: &str, project: &ProjectStr) {
    let backups = deleted(api, target, project);
    let result = remove(api, target, project, &backups).await.map_err(Failure::reason);
    let change = result.clone().map_or_else(BackupChange::NotDeleted, |()| BackupChange::Deleted);
    let is_news =
        |backup: &&Arc<BackupRecord>| result.is_ok() || backup.problem.as_ref() != result.as_ref().err();
    let reports = backups.iter().filter(is_news).map(|backup| change.clone().of(backup.id)).collect();
    propose(&api.consensus, reports).await;
    if result.is_err() {
        let has_failed = |state: &crate::state::State| {
            let mut all = state.busy_backups().filter(|it| it.target == target && it.project == project);
            all.all(|it| it.phase != BackupPhase::Deleting || it.problem.is_some()).then(String::new)
        };
        sleep(super::RETRY_PAUSE).await;
        api.wait_until(TRY_AGAIN, has_failed).await.ok();
    }
}

async fn remove(
    api: &Api,
    name: &str,
    project: &ProjectStr,
    backups: &[Arc<BackupRecord>],
) -> Result<(), Failure> {
    if backups.iter().any(|backup| backup.parts.iter().any(Part::is_open)) {
        sleep(STOP_TIME).await;
    }
    let (target, repository) = (api.open_backup_target(name).await?, repository(project));
    let ids: BTreeSet<BackupId> = backups.iter().map(|backup| backup.id).collect();
    // The tags also find a snapshot whose report was lost, and the records one whose file is damaged.
    let mut manifests: BTreeSet<String> = backups.iter().filter_map(|it| it.manifest.clone()).collect();
    let saved = backups.iter().flat_map(|backup| &backup.parts).filter_map(|part| part.saved.as_ref());
    let mut parts: BTreeSet<String> = saved.map(|saved| saved.snapshot.clone()).collect();
    let others: Vec<_> = {
        let state = api.consensus.replica().state();
        state.backups_of(project, None).filter(|it| it.target == name && it.has_data()).cloned().collect()
    };
    let snapshots = worker().list(&target, &repository).await?;
    if snapshots.is_empty() {
        return Ok(());
    }
    // A prune would delete the data of a snapshot that an operator may still put back.
    let listed = snapshots.iter().map(|snapshot| snapshot.id.as_str()).collect();
    let are_whole = others.iter().all(|backup| missing_part(backup, &listed).is_none());
    for snapshot in
        snapshots.into_iter().filter(|it| manifest::backup_of(it).is_some_and(|id| ids.contains(&id)))
    {
        if snapshot.tags.contains(manifest::TAG) { &mut manifests } else { &mut parts }.insert(snapshot.id);
    }
    // Manifests go first, so that no listing finds a backup that lacks parts.
    for some in [manifests, parts].into_iter().filter(|some| !some.is_empty()) {
        worker().remove(&target, &repository, &Vec::from_iter(some)).await?;
    }
    if are_whole
        && backups.iter().any(|backup| backup.purges)
        && let Err(error) = worker().upkeep(&target, &repository, true, (0, 0)).await
    {
        tracing::info!(
            target = name,
            project = project.as_str(),
            "the room of a deleted backup is freed later: {error}"
        );
    }
    Ok(())
}
