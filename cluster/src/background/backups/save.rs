//! Saves the parts of a backup on their nodes, and its manifest on the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{BlobRef, Capture, WantedDisk};
use blixard_api::backup::{BackupPhase, SubjectKind};
use blixard_api::vm::Desired;
use blixard_api::{BackupId, VmId, VolumeId};
use blixard_backup_api::{Error, ErrorKind, NewDisk, NewSnapshot, Progress, Target};
use tokio::time::{Instant, sleep};

use super::{RETRY_PAUSE, patiently, report, reporting, work};
use crate::errors::chain;
use crate::service::backup_restores::describe::{self, PartContent};
use crate::service::backups::manifest::{self, Manifest};
use crate::service::backups::worker;
use crate::service::{Api, Failure};
use crate::state::backup::{BackupChange, BackupRecord, Part, PartOutcome, SavedPart};
use crate::state::{NodeId, State};

/// For how long a capture is repeated after a failure that may pass, such as a restart of the agent.
const CAPTURE_WAIT_MAX: Duration = Duration::from_secs(60);
/// The same while the agent is busy with other copies, which can take hours.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(6 * 60 * 60);

/// The backup, if it still runs.
fn running(api: &Api, id: BackupId) -> Option<Arc<BackupRecord>> {
    api.consensus.replica().state().backup(id).filter(|it| it.phase == BackupPhase::Running).cloned()
}

/// The node of the VM or volume with this id, unless it was removed.
fn node_of(state: &State, project: &str, id: VmId) -> Option<NodeId> {
    let vm = state.vm(id).filter(|vm| vm.project == project && vm.desired != Desired::Gone);
    let volume = state.volume(VolumeId::from_untyped(id));
    let volume = volume.filter(|volume| volume.project == project && volume.removed_since == 0);
    vm.map(|vm| vm.node).or_else(|| volume?.node)
}

/// Why a part can no longer be saved as it was planned.
fn obstacle(state: &State, project: &str, part: &Part) -> Option<PartOutcome> {
    let ids = || part.disks.iter().map(|disk| disk.id).chain([part.id]);
    if ids().all(|id| node_of(state, project, id) == Some(part.node)) {
        return None;
    }
    let name = &part.subject.name;
    let has_successor = match part.subject.kind {
        SubjectKind::Vm => state.vm_named(project, name).is_some_and(|vm| vm.desired != Desired::Gone),
        _ => state.volume_named(project, name).is_some(),
    };
    Some(if has_successor || ids().any(|id| node_of(state, project, id).is_some()) {
        PartOutcome::Failed("it was moved, replaced or partly removed meanwhile; repeat the backup".into())
    } else {
        PartOutcome::Removed
    })
}

/// Saves a part, and reports how that has ended.
pub(super) async fn part(api: &Api, id: BackupId, position: usize) {
    let Some(backup) = running(api, id) else { return };
    let Some(part) = backup.parts.get(position).filter(|part| part.is_open()).cloned() else { return };
    // The record is not held, because each report would then copy it.
    let (project, target, repository) = (backup.project.clone(), backup.target.clone(), backup.repository());
    drop(backup);
    let obstacle = || obstacle(&api.consensus.replica().state(), &project, &part);
    let of = |outcome| BackupChange::Part { position, outcome }.of(id);
    let outcome = match obstacle() {
        Some(outcome) => outcome,
        None => {
            let progress = Progress::default();
            let saver = Saver { api, id, project: &project, repository, part: &part, progress: &progress };
            let advanced = |progress| of(PartOutcome::Advanced(progress));
            match reporting(&progress, advanced, api, saver.save(&target)).await {
                Ok(saved) => PartOutcome::Saved(saved),
                Err(failure) => obstacle().unwrap_or_else(|| PartOutcome::Failed(failure.reason())),
            }
        }
    };
    if let PartOutcome::Failed(reason) = &outcome {
        tracing::warn!(backup = %id, project, part = %part.subject, "cannot save a backup: {reason}");
    }
    report(api, of(outcome)).await;
}

struct Saver<'a> {
    api: &'a Api,
    id: BackupId,
    project: &'a str,
    repository: String,
    part: &'a Part,
    progress: &'a Progress,
}

impl Saver<'_> {
    async fn save(&self, name: &str) -> Result<SavedPart, Failure> {
        let target = self.api.open_backup_target(name).await?;
        // A copy of a large disk would be wasted if the target is away.
        worker().repositories(&target).await?;
        let base = {
            let state = self.api.consensus.replica().state();
            let mut earlier = state.saved_parts(self.project, self.part.id);
            earlier.find(|(backup, _)| backup.target == name).map(|(_, part)| part.clone())
        };
        let (mut base, mut in_place) = (base.as_ref(), true);
        loop {
            match self.save_after(&target, base, in_place).await? {
                Err(error) if error.kind == ErrorKind::NoBase && base.is_some() => base = None,
                // A VM has started with a disk that was not copied.
                Err(error) if error.kind == ErrorKind::Modified && in_place => in_place = false,
                other => return Ok(other?),
            }
        }
    }

    /// Saves what has changed since `base`. The inner error is that of the target.
    async fn save_after(
        &self,
        target: &Target,
        base: Option<&Part>,
        in_place: bool,
    ) -> Result<Result<SavedPart, Error>, Failure> {
        let in_base = base.and_then(|base| base.saved.as_ref());
        let wanted = self.part.disks.iter().map(|disk| {
            let mut marks =
                base.zip(in_base).into_iter().flat_map(|(it, saved)| it.disks.iter().zip(&saved.marks));
            WantedDisk {
                id: disk.id,
                in_place,
                since: marks.find(|(other, _)| *other == disk).and_then(|(_, mark)| *mark),
            }
        });
        let wanted: Vec<WantedDisk> = wanted.collect();
        let (content, Capture { at_ms, disks }) = self.capture(&wanted).await?;
        let marks = disks.iter().map(|disk| disk.mark).collect();
        let named = self.part.disks.iter().zip(disks);
        let mut files: Vec<NewDisk> = named
            .map(|(of, disk)| NewDisk {
                name: of.name(),
                file: disk.file,
                changed: disk.changed,
                modified: disk.modified,
            })
            .collect();
        for blob in &content.blobs {
            let is_in_base = in_base.is_some_and(|base| base.blobs.contains(&blob.digest));
            files.push(blob_disk(self.api, *blob, is_in_base).await?);
        }
        let (files, description) = (&files, &content.description);
        let saved = patiently(move || async move {
            let new = NewSnapshot {
                time_ms: at_ms,
                subject: self.part.subject.to_string(),
                tags: manifest::tags(self.id),
                description: description.clone(),
                disks: files.iter().map(duplicate).collect::<Result<_, _>>()?,
                base: in_base.map(|base| base.snapshot.clone()),
            };
            worker().save(target, &self.repository, new, self.progress).await
        });
        Ok(saved.await.map(|saved| SavedPart {
            snapshot: saved.id,
            at_ms,
            marks,
            blobs: content.blobs.iter().map(|blob| blob.digest).collect(),
            read_bytes: saved.read_bytes,
            added_bytes: saved.added_bytes,
        }))
    }

    /// The disks at one instant, with the description that fits them.
    async fn capture(&self, wanted: &[WantedDisk]) -> Result<(PartContent, Capture), Failure> {
        let mut first_failure = None;
        loop {
            let failure = match self.capture_once(wanted.to_vec()).await {
                Err(failure) if failure.body.retryable => failure,
                other => return other,
            };
            let patience = if failure.retry_after_s.is_some() { BUSY_WAIT_MAX } else { CAPTURE_WAIT_MAX };
            if first_failure.get_or_insert_with(Instant::now).elapsed() > patience {
                return Err(failure);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn capture_once(&self, wanted: Vec<WantedDisk>) -> Result<(PartContent, Capture), Failure> {
        let before = describe::part(self.api, self.project, self.part).await?;
        let capture = if wanted.is_empty() {
            Capture { at_ms: self.api.consensus.clock().now_ms(), disks: Vec::new() }
        } else {
            self.api.ask_agent(move |agent| Ok(agent.capture(&wanted))).await?.map_err(not_captured)?
        };
        // A disk has only the changes to its image, so both must be from the same time.
        let after = describe::part(self.api, self.project, self.part).await?;
        if before.blobs != after.blobs {
            return Err(Failure::unavailable("its image has changed while its disk was copied"));
        }
        Ok((after, capture))
    }
}

/// An image or a kernel as a disk of a snapshot.
async fn blob_disk(api: &Api, blob: BlobRef, is_in_base: bool) -> Result<NewDisk, Failure> {
    let blobs = api.importer.blobs().clone();
    let cannot = |cause: String| Failure::unavailable(format!("cannot read {}: {cause}", blob.digest));
    if !blobs.has(blob.digest) {
        api.consensus.fetch_content(blob, &blobs).await.map_err(|error| cannot(chain(&error)))?;
    }
    let opened = tokio::task::spawn_blocking(move || blobs.open(blob.digest)).await;
    let file = opened.map_err(|error| cannot(error.to_string()))?.map_err(|error| cannot(chain(&error)))?;
    Ok(NewDisk {
        name: describe::blob_name(blob),
        file: file.into(),
        changed: is_in_base.then(BTreeSet::new),
        modified: None,
    })
}

/// A host without room for the copy would refuse it again, so only other failures are repeated.
fn not_captured(error: blixard_agent_api::AgentError) -> Failure {
    use blixard_agent_api::{AgentError, ProblemKind};
    match error {
        AgentError::Refused(problem) if matches!(problem.kind, ProblemKind::NotNow | ProblemKind::Busy) => {
            Failure::unavailable(problem.message).retry_after(1)
        }
        AgentError::Refused(problem) => Failure::conflict(problem.message),
        other => other.into(),
    }
}

fn duplicate(disk: &NewDisk) -> Result<NewDisk, Error> {
    let cannot =
        |error| Error::new(ErrorKind::Disk, format!("cannot pass the disk {:?}: {error}", disk.name));
    let file = disk.file.try_clone().map_err(cannot)?;
    Ok(NewDisk { name: disk.name.clone(), file, changed: disk.changed.clone(), modified: disk.modified })
}

/// Fails the parts whose nodes are down, so that the backup can end with the others.
pub(super) async fn give_up(api: &Api, id: BackupId) {
    let older = running(api, id).filter(|it| api.consensus.replica().state().is_from_before_restore(it));
    if let Some(backup) = older {
        return settle(api, &backup).await;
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
            tags: manifest::tags(backup.id).into_iter().chain([manifest::TAG.to_owned()]).collect(),
            description: description.clone(),
            disks: files.iter().map(duplicate).collect::<Result<_, _>>()?,
            base: None,
        };
        worker().save(target, &backup.repository(), new, &Progress::default()).await
    });
    Ok(saved.await?.id)
}
