//! The leader ends backups: it fails the parts that no node can save, and saves the manifest.

use std::time::Duration;

use blixard_api::BackupId;
use blixard_backup_api::{NewSnapshot, Progress};
use tokio::time::sleep;

use super::save::{blob_disk, duplicate, running};
use super::{patiently, report, work};
use crate::operations::backup_restores::describe;
use crate::operations::backups::manifest::{self, Manifest};
use crate::operations::backups::worker;
use crate::operations::{Api, Failure};
use crate::state::backup::{BackupChange, BackupRecord, Part, PartOutcome};

/// How long disks on storages may take to leave a node that is down.
const HANDOVER_TIME: Duration = Duration::from_secs(30);

/// Fails the parts whose nodes are down, so that the backup can end with the others.
pub(super) async fn give_up(api: &Api, id: BackupId) {
    let older = running(api, id).filter(|it| api.consensus.replica().state().is_from_before_recovery(it));
    if let Some(backup) = older {
        return settle(api, &backup).await;
    }
    let may_move = running(api, id).is_some_and(|backup| {
        let state = api.consensus.replica().state();
        let is_stored =
            |part: &Part| part.disks.iter().all(|disk| state.stored_disk(&backup.project, disk).is_some());
        backup
            .parts
            .iter()
            .any(|part| work::is_lost(&state, part) && !part.disks.is_empty() && is_stored(part))
    });
    if may_move {
        // If they do, this task is aborted.
        sleep(HANDOVER_TIME).await;
    }
    let failures: Vec<_> = {
        let state = api.consensus.replica().state();
        let parts = state.backup(id).into_iter().flat_map(|backup| backup.parts.iter().enumerate());
        let fail = |(position, part): (usize, &Part)| {
            let name =
                state.node(part.node).map_or("was removed".into(), |it| format!("{} is down", it.name));
            BackupChange::Part { position, outcome: PartOutcome::Failed(format!("its node {name}")) }.of(id)
        };
        parts.filter(|(_, part)| work::is_lost(&state, part)).map(fail).collect()
    };
    crate::background::propose(&api.consensus, failures).await;
}

/// Ends a backup that a restored state has as running. Continuing would store newer data under its old date.
async fn settle(api: &Api, backup: &BackupRecord) {
    // If this fails, a later listing finds its manifest.
    api.list_backup_target(&backup.target).await.ok();
    let reason = "the cluster was restored while it ran";
    let open = backup.parts.iter().enumerate().filter(|(_, part)| part.is_open());
    let failed = open
        .map(|(position, _)| BackupChange::Part { position, outcome: PartOutcome::Failed(reason.into()) });
    let changes = failed.chain([BackupChange::End { manifest: Err(reason.into()) }]);
    crate::background::propose(&api.consensus, changes.map(|change| change.of(backup.id)).collect()).await;
}

/// Saves the manifest of a backup without open parts, and ends the backup.
pub(super) async fn end(api: &Api, id: BackupId) {
    let Some(backup) = running(api, id) else { return };
    let manifest = if backup.parts.iter().any(|part| part.saved.is_some()) {
        save_manifest(api, &backup).await.map_err(Failure::reason)
    } else {
        Err("nothing was saved".to_owned())
    };
    report(api, BackupChange::End { manifest }.of(id)).await;
}

async fn save_manifest(api: &Api, backup: &BackupRecord) -> Result<String, Failure> {
    let target = &api.open_backup_target(&backup.target).await?;
    let cluster = &api.cluster_in_targets().await?;
    let mut ended = backup.clone();
    ended.end(Ok(String::new()), api.consensus.clock().now_ms());
    ended.manifest = None;
    let manifest = Manifest { backup: ended, content: describe::manifest(api, backup).await? };
    let mut files = Vec::new();
    for blob in describe::manifest_blobs(&manifest.content) {
        files.push(blob_disk(api, blob, false).await?);
    }
    let files = &files;
    let description = &serde_json::to_vec(&manifest).map_err(|error| Failure::internal(error.to_string()))?;
    let saved = patiently(move || async move {
        let new = NewSnapshot {
            time_ms: backup.created_at_ms,
            subject: format!("{}:{}", manifest::TAG, backup.subject),
            tags: manifest::tags_of_manifest(backup.id, cluster),
            description: description.clone(),
            disks: files.iter().map(duplicate).collect::<Result<_, _>>()?,
            base: None,
        };
        worker().save(target, &backup.repository(), new, &Progress::default()).await
    });
    Ok(saved.await?.id)
}
