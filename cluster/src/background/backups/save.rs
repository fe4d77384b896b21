//! Saves the parts of a backup on their nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{BlobRef, Capture, WantedDisk};
use blixard_api::backup::{BackupPhase, SubjectKind};
use blixard_api::vm::Desired;
use blixard_api::{BackupId, ProjectStr, VmId, VolumeId};
use blixard_backup_api::{Error, ErrorKind, NewDisk, NewSnapshot, Progress, Series, Target};
use tokio::time::{Instant, sleep};

use super::{RETRY_PAUSE, patiently, report, reporting, work};
use crate::background::LOOK_PAUSE;
use crate::errors::chain;
use crate::operations::backup_restores::describe::{self, PartContent};
use crate::operations::backups::manifest;
use crate::operations::backups::worker;
use crate::operations::{Api, Failure};
use crate::state::backup::{BackupChange, BackupRecord, Part, PartDisk, PartOutcome, SavedPart};
use crate::state::{NodeId, State};

/// For how long a capture is repeated after a failure that may pass, such as a restart of the agent.
const CAPTURE_WAIT_MAX: Duration = Duration::from_secs(60);
/// The same while the agent is busy with other copies, which can take hours.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(6 * 60 * 60);

/// The backup, if it still runs.
pub(super) fn running(api: &Api, id: BackupId) -> Option<Arc<BackupRecord>> {
    api.consensus.replica().state().backup(id).filter(|it| it.phase == BackupPhase::Running).cloned()
}

/// The node of the VM or volume with this id, unless it was removed.
fn node_of(state: &State, project: &ProjectStr, id: VmId) -> Option<NodeId> {
    let vm = state.vm(id).filter(|vm| vm.project == project && vm.desired != Desired::Gone);
    let volume = state.volume(VolumeId::from_untyped(id));
    let volume = volume.filter(|volume| volume.project == project && volume.removed_since == 0);
    vm.map(|vm| vm.node).or_else(|| volume?.node)
}

/// Why a part can no longer be saved as it was planned.
fn obstacle(state: &State, project: &ProjectStr, part: &Part) -> Option<PartOutcome> {
    let ids = || part.disks.iter().map(|disk| disk.id).chain([part.id]);
    let is_there = |disk: &PartDisk| {
        node_of(state, project, disk.id) == Some(part.node) || state.stored_disk(project, disk).is_some()
    };
    if node_of(state, project, part.id).is_some() && part.disks.iter().all(is_there) {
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

/// See [`SavedPart::claims`]. Empty if all disks are local.
fn claims(state: &State, project: &ProjectStr, part: &Part) -> Vec<u64> {
    let all: Vec<u64> =
        part.disks.iter().map(|disk| state.stored_disk(project, disk).map_or(0, |it| it.claim)).collect();
    if all.iter().all(|claim| *claim == 0) { Vec::new() } else { all }
}

/// Saves the parts of this node one after the other. They share one process, which locks the repository and
/// reads its index.
pub(super) async fn parts(api: &Api, id: BackupId) {
    let next = || {
        let state = api.consensus.replica().state();
        work::next_part(&state, state.backup(id)?, api.consensus.node())
    };
    let (series, mut last) = (worker().series(), None);
    // A part that is still open gets its next attempt from a new task, after a pause.
    while let Some(position) = next().filter(|position| last != Some(*position)) {
        let is_unwanted = async {
            while next() == Some(position) {
                sleep(LOOK_PAUSE).await;
            }
        };
        tokio::select! {
            () = part(api, id, position, &series) => {}
            () = is_unwanted => {}
        }
        last = Some(position);
        if api.catch_up().await.is_err() {
            return;
        }
    }
}

/// Saves a part, and reports how that has ended.
async fn part(api: &Api, id: BackupId, position: usize, series: &Series) {
    let Some(backup) = running(api, id) else { return };
    let Some(part) = backup.parts.get(position).filter(|part| part.is_open()).cloned() else { return };
    // The record is not held, because each report would then copy it.
    let (project, target, repository) = (backup.project.clone(), backup.target.clone(), backup.repository());
    drop(backup);
    if part.node != api.consensus.node() {
        return;
    }
    let claims = || claims(&api.consensus.replica().state(), &project, &part);
    let first_claims = claims();
    let obstacle = || obstacle(&api.consensus.replica().state(), &project, &part);
    let of = |outcome| BackupChange::Part { position, outcome }.of(id);
    let outcome = match obstacle() {
        Some(outcome) => outcome,
        None => {
            let progress = Progress::default();
            let saver = Saver {
                api,
                id,
                project: &project,
                repository,
                part: &part,
                claims: &first_claims,
                progress: &progress,
                series,
            };
            let advanced = |progress| of(PartOutcome::Advanced(progress));
            match reporting(&progress, advanced, api, saver.save(&target)).await {
                Ok(saved) => PartOutcome::Saved(saved),
                Err(failure) => {
                    // An agent refuses a disk that another node has got. The part is saved there instead.
                    if api.catch_up().await.is_err() || claims() != first_claims {
                        return;
                    }
                    obstacle().unwrap_or_else(|| PartOutcome::Failed(failure.reason()))
                }
            }
        }
    };
    if let PartOutcome::Failed(reason) = &outcome {
        let project = project.as_str();
        tracing::warn!(backup = %id, project, part = %part.subject, "cannot save a backup: {reason}");
    }
    report(api, of(outcome)).await;
}

struct Saver<'a> {
    api: &'a Api,
    id: BackupId,
    project: &'a ProjectStr,
    repository: String,
    part: &'a Part,
    claims: &'a [u64],
    progress: &'a Progress,
    series: &'a Series,
}

impl Saver<'_> {
    async fn save(&self, name: &str) -> Result<SavedPart, Failure> {
        let target = self.api.open_backup_target(name).await?;
        // A copy of a large disk would be wasted if the target is away.
        if !self.series.is_open() {
            worker().repositories(&target).await?;
        }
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
        let since = |position: usize, disk: &PartDisk| {
            let (earlier, saved) = (base?.disks.iter().position(|other| other == disk)?, in_base?);
            let claim = |claims: &[u64], position: usize| claims.get(position).copied().unwrap_or(0);
            (*saved.marks.get(earlier)?)
                .filter(|_| claim(&saved.claims, earlier) == claim(self.claims, position))
        };
        let numbered = self.part.disks.iter().enumerate();
        let wanted: Vec<WantedDisk> = numbered
            .map(|(position, disk)| WantedDisk { id: disk.id, since: since(position, disk), in_place })
            .collect();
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
            self.series.save(target, &self.repository, new, self.progress).await
        });
        Ok(saved.await.map(|saved| SavedPart {
            snapshot: saved.id,
            at_ms,
            marks,
            claims: self.claims.to_vec(),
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

    /// Checks that no other node has had a disk since the marks were chosen.
    async fn check_claims(&self) -> Result<(), Failure> {
        if self.claims.is_empty() {
            return Ok(());
        }
        self.api.catch_up().await?;
        let state = self.api.consensus.replica().state();
        if claims(&state, self.project, self.part) == self.claims {
            return Ok(());
        }
        Err(Failure::conflict("one of its disks has gone to another node"))
    }

    async fn capture_once(&self, wanted: Vec<WantedDisk>) -> Result<(PartContent, Capture), Failure> {
        self.check_claims().await?;
        let before = describe::part(self.api, self.project, self.part).await?;
        let capture = if wanted.is_empty() {
            Capture { at_ms: self.api.consensus.clock().now_ms(), disks: Vec::new() }
        } else {
            let captured = self.api.ask_agent(move |agent| Ok(agent.capture(&wanted))).await?;
            captured.map_err(|error| not_captured(error, !self.claims.is_empty()))?
        };
        self.check_claims().await?;
        // A disk has only the changes to its image, so both must be from the same time.
        let after = describe::part(self.api, self.project, self.part).await?;
        if before.blobs != after.blobs {
            return Err(Failure::unavailable("its image has changed while its disk was copied"));
        }
        Ok((after, capture))
    }
}

/// An image or a kernel as a disk of a snapshot.
pub(super) async fn blob_disk(api: &Api, blob: BlobRef, is_in_base: bool) -> Result<NewDisk, Failure> {
    let blobs = api.importer.blobs().clone();
    let cannot = |cause: String| Failure::unavailable(format!("cannot read {}: {cause}", blob.digest));
    if !blobs.has(blob.digest) {
        api.transfers.fetch_content(blob, &blobs).await.map_err(|error| cannot(chain(&error)))?;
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
fn not_captured(error: blixard_agent_api::AgentError, has_stored: bool) -> Failure {
    use blixard_agent_api::{AgentError, ProblemKind};
    match error {
        AgentError::Refused(problem) if matches!(problem.kind, ProblemKind::NotNow | ProblemKind::Busy) => {
            Failure::unavailable(problem.message).retry_after(1)
        }
        // The agent may not have the plan yet that gives it a disk on a storage.
        AgentError::Refused(problem) if problem.kind == ProblemKind::NotFound && has_stored => {
            Failure::unavailable(problem.message)
        }
        AgentError::Refused(problem) => Failure::conflict(problem.message),
        other => other.into(),
    }
}

pub(super) fn duplicate(disk: &NewDisk) -> Result<NewDisk, Error> {
    let cannot =
        |error| Error::new(ErrorKind::Disk, format!("cannot pass the disk {:?}: {error}", disk.name));
    let file = disk.file.try_clone().map_err(cannot)?;
    Ok(NewDisk { name: disk.name.clone(), file, changed: disk.changed.clone(), modified: disk.modified })
}
