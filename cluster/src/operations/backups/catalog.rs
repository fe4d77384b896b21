//! Makes the lists of backups in the state match the manifests in a target.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::{BackupId, ProjectName, ProjectStr, check_name};
use blixard_backup_api::{ErrorKind, Snapshot, Target};

use super::manifest::{self, Manifest};
use super::{origin, worker};
use crate::operations::{Api, Failure};
use crate::state::backup::{BackupChange, BackupCommand, BackupRecord, repository};

/// How many manifests are read at once.
const MANIFESTS_AT_ONCE: usize = 32;
/// A log entry gets no further backup once it has so many parts.
const PARTS_AT_ONCE: usize = 1_000;

/// What is wrong with the backups in a target.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The problems, for users.
    pub problems: Vec<String>,
    /// The projects with a snapshot that is missing or cannot be read. A prune would delete its data.
    pub doubtful: BTreeSet<ProjectName>,
}

/// The project of a repository, if it has one.
pub(crate) fn project_of(path: &str) -> Option<&ProjectStr> {
    path.strip_prefix(&repository(ProjectStr::NONE))
        .filter(|project| check_name(project, false).is_ok())
        .map(ProjectStr::new)
}

/// Says which part of a backup has none of these snapshots.
pub(crate) fn missing_part(backup: &BackupRecord, snapshots: &BTreeSet<&str>) -> Option<String> {
    let mut saved = backup.parts.iter().filter_map(|part| Some((part, part.saved.as_ref()?)));
    let lost = saved.find(|(_, saved)| !snapshots.contains(saved.snapshot.as_str()));
    lost.map(|(part, _)| format!("the snapshot of {} is missing", part.subject))
}

impl Api {
    /// Adds the backups that a target has to the state, and removes those that it no longer has. A repository
    /// that cannot be read is left out.
    pub(crate) async fn list_backup_target(&self, name: &str) -> Result<Findings, Failure> {
        self.catch_up().await?;
        let target = self.open_backup_target(name).await?;
        // These are noted first, because a backup that ends during the listing may be missing from it.
        let mut known = BTreeMap::<ProjectName, Vec<Arc<BackupRecord>>>::new();
        for backup in
            self.consensus.replica().state().backups().filter(|it| it.target == name && it.has_data())
        {
            known.entry(backup.project.clone()).or_default().push(Arc::clone(backup));
        }
        for project in worker().repositories(&target).await?.iter().filter_map(|path| project_of(path)) {
            known.entry(project.to_owned()).or_default();
        }
        let mut findings = Findings::default();
        for (project, known) in known {
            let listed = Listing { api: self, name, target: &target, project: &project }.run(known).await;
            let (problems, is_doubtful) = match listed {
                Err(failure) if failure.body.retryable => return Err(failure),
                Err(failure) => (vec![failure.body.message], true),
                Ok(counts) => (counts.problems(), counts.unreadable + counts.lacking + counts.foreign > 0),
            };
            findings.problems.extend(problems.iter().map(|text| format!("{}: {text}", repository(&project))));
            findings.doubtful.extend(is_doubtful.then_some(project));
        }
        Ok(findings)
    }
}

/// What is wrong in one repository.
#[derive(Default)]
struct Counts {
    gone: usize,
    lacking: usize,
    unreadable: usize,
    elsewhere: usize,
    /// The backups of other clusters that the state cannot record as such.
    foreign: usize,
}

impl Counts {
    fn problems(&self) -> Vec<String> {
        let all = [
            (self.gone, "backups were removed by another program"),
            (self.lacking, "backups lack a snapshot; put it back, or remove those backups"),
            (self.unreadable, "snapshots cannot be read"),
            (self.elsewhere, "backups are listed with another target; remove that one, then sync this one"),
            (self.foreign, "backups of other clusters need the new version on all hosts, and then a sync"),
        ];
        all.iter().filter(|(count, _)| *count > 0).map(|(count, text)| format!("{count} {text}")).collect()
    }
}

/// The listing of one repository.
struct Listing<'a> {
    api: &'a Api,
    name: &'a str,
    target: &'a Target,
    project: &'a ProjectStr,
}

impl Listing<'_> {
    async fn run(&self, mut known: Vec<Arc<BackupRecord>>) -> Result<Counts, Failure> {
        let snapshots = worker().list(self.target, &repository(self.project)).await?;
        let ids: BTreeSet<&str> = snapshots.iter().map(|snapshot| snapshot.id.as_str()).collect();
        let by_id = snapshots.iter().map(|snapshot| (snapshot.id.as_str(), snapshot)).collect();
        let (unlisted, elsewhere) = self.unlisted(&snapshots);
        let unreadable = snapshots.iter().filter(|snapshot| snapshot.time_ms.is_none()).count();
        let mut counts = Counts { unreadable, elsewhere, ..Counts::default() };

        known.retain(|old| {
            self.api.consensus.replica().state().backup(old.id).is_some_and(|it| it.has_data())
        });
        let has_manifest = |it: &Arc<BackupRecord>| it.manifest.as_deref().is_some_and(|id| ids.contains(id));
        let (there, gone): (Vec<_>, Vec<_>) = known.into_iter().partition(has_manifest);
        counts.gone = gone.iter().filter(|backup| backup.is_own()).count();
        self.record(Vec::new(), gone.iter().map(|backup| backup.id).collect()).await?;
        counts.foreign = self.disown(&there, &by_id).await?;
        for backup in there.iter().filter(|backup| missing_part(backup, &ids).is_some()) {
            counts.lacking += 1;
            if backup.damage.is_none() {
                self.api.propose_raw(None, BackupChange::Check.of(backup.id)).await?.1.ok();
            }
        }

        for some in unlisted.chunks(MANIFESTS_AT_ONCE) {
            let found = self.read_intact(some).await?;
            counts.unreadable += some.len().saturating_sub(found.len());
            let (mut batch, mut parts) = (Vec::new(), 0);
            for backup in found {
                let damage = missing_part(&backup, &ids);
                counts.lacking += usize::from(damage.is_some());
                let cluster = self.cluster_of(&backup, &by_id);
                if cluster
                    .clone()
                    .is_some_and(|id| !self.api.can_record(&BackupChange::MadeBy(id).of(backup.id)))
                {
                    counts.foreign += 1;
                    continue;
                }
                parts += backup.parts.len();
                batch.push(BackupRecord { damage, cluster, ..backup });
                if parts >= PARTS_AT_ONCE {
                    parts = 0;
                    self.record(std::mem::take(&mut batch), Vec::new()).await?;
                }
            }
            self.record(batch, Vec::new()).await?;
        }
        Ok(counts)
    }

    fn cluster_of(&self, backup: &BackupRecord, snapshots: &BTreeMap<&str, &Snapshot>) -> Option<String> {
        let snapshot = snapshots.get(backup.manifest.as_deref()?)?;
        origin::cluster(&self.api.consensus.replica().state(), backup, snapshot)
    }

    /// Marks the backups of other clusters that the state lists like own ones. Returns how many of them
    /// cannot be marked yet.
    async fn disown(
        &self,
        known: &[Arc<BackupRecord>],
        snapshots: &BTreeMap<&str, &Snapshot>,
    ) -> Result<usize, Failure> {
        let own = known.iter().filter(|backup| backup.is_own());
        let suspects: Vec<_> = own.filter_map(|it| Some((it, self.cluster_of(it, snapshots)?))).collect();
        let mut left = 0;
        for some in suspects.chunks(MANIFESTS_AT_ONCE) {
            let ids: Vec<String> = some.iter().filter_map(|(backup, _)| backup.manifest.clone()).collect();
            let manifests = self.read_intact(&ids).await?;
            for (backup, cluster) in some {
                if !manifests.iter().any(|it| it.id == backup.id && origin::is_copied(backup, it)) {
                    continue;
                }
                let command = BackupChange::MadeBy(cluster.clone()).of(backup.id);
                if self.api.can_record(&command) {
                    self.api.propose_raw(None, command).await?.1.ok();
                } else {
                    left += 1;
                }
            }
        }
        Ok(left)
    }

    /// The manifests of backups that the state lacks, and the number of those that it has in another target.
    fn unlisted(&self, snapshots: &[Snapshot]) -> (Vec<String>, usize) {
        let state = self.api.consensus.replica().state();
        let (mut unlisted, mut elsewhere) = (Vec::new(), 0);
        for snapshot in snapshots.iter().filter(|snapshot| snapshot.tags.contains(manifest::TAG)) {
            match manifest::backup_of(snapshot) {
                Some(id) if state.is_unlisted(self.name, self.project, id) => {
                    unlisted.push(snapshot.id.clone())
                }
                Some(id) if state.backup(id).is_some_and(|backup| backup.target != self.name) => {
                    elsewhere += 1
                }
                _ => {}
            }
        }
        (unlisted, elsewhere)
    }

    /// The backups of these manifests; `None` if one of them is damaged or was removed meanwhile.
    async fn read(&self, ids: &[String]) -> Result<Option<Vec<BackupRecord>>, Failure> {
        let described = match worker().describe(self.target, &repository(self.project), ids).await {
            Err(error) if matches!(error.kind, ErrorKind::Damaged | ErrorKind::NoSnapshot) => {
                return Ok(None);
            }
            other => other?,
        };
        let backups = ids.iter().zip(described).filter_map(|(id, described)| {
            let backup = Manifest::parse(&described.description).ok()?.backup;
            Some(BackupRecord { manifest: Some(id.clone()), project: self.project.to_owned(), ..backup })
        });
        Ok(Some(backups.collect()))
    }

    /// The backups of those of these manifests that can be read.
    async fn read_intact(&self, ids: &[String]) -> Result<Vec<BackupRecord>, Failure> {
        if let Some(all) = self.read(ids).await? {
            return Ok(all);
        }
        let mut found = Vec::new();
        for id in ids.chunks(1) {
            found.extend(self.read(id).await?.into_iter().flatten());
        }
        Ok(found)
    }

    async fn record(&self, found: Vec<BackupRecord>, gone: Vec<BackupId>) -> Result<(), Failure> {
        if !(found.is_empty() && gone.is_empty()) {
            let command = BackupCommand::Listed { target: self.name.to_owned(), found, gone };
            self.api.propose(None, command.into()).await?;
        }
        Ok(())
    }
}
