//! Makes the lists of backups in the state match the manifests in a target.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::{BackupId, check_name};
use blixard_backup_api::{ErrorKind, Snapshot, Target};

use super::manifest::{self, Manifest};
use super::worker;
use crate::service::{Api, Failure};
use crate::state::backup::{BackupCommand, BackupRecord, repository};

/// How many manifests are read and proposed at once.
const MANIFESTS_AT_ONCE: usize = 32;

/// What is wrong with the backups in a target.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// Backups that the state had and the target does not.
    pub gone: usize,
    /// Snapshots that cannot be read.
    pub unreadable: usize,
}

/// The project of a repository, if it has one.
pub(crate) fn project_of(path: &str) -> Option<&str> {
    path.strip_prefix(&repository("")).filter(|project| check_name(project, false).is_ok())
}

impl Api {
    /// Adds the backups that a target has to the state, and removes those that it no longer has.
    pub(crate) async fn sync_backup_target(&self, name: &str) -> Result<(), Failure> {
        self.list_backup_target(name).await.map(drop)
    }

    /// The same, with what it has found.
    pub(crate) async fn list_backup_target(&self, name: &str) -> Result<Findings, Failure> {
        self.catch_up().await?;
        let target = self.open_backup_target(name).await?;
        // These are noted first, because a backup that ends during the listing may be missing from it.
        let mut known = BTreeMap::<String, Vec<(BackupId, String)>>::new();
        for backup in self.consensus.replica().state().backups().filter(|it| it.target == name) {
            let manifest = backup.manifest.clone().filter(|_| backup.has_data());
            known.entry(backup.project.clone()).or_default().extend(manifest.map(|it| (backup.id, it)));
        }
        for project in worker().repositories(&target).await?.iter().filter_map(|path| project_of(path)) {
            known.entry(project.to_owned()).or_default();
        }
        let mut findings = Findings::default();
        for (project, known) in known {
            Listing { api: self, name, target: &target, project: &project }.run(known, &mut findings).await?;
        }
        Ok(findings)
    }
}

/// The listing of one repository.
struct Listing<'a> {
    api: &'a Api,
    name: &'a str,
    target: &'a Target,
    project: &'a str,
}

impl Listing<'_> {
    async fn run(&self, known: Vec<(BackupId, String)>, findings: &mut Findings) -> Result<(), Failure> {
        let snapshots = worker().list(self.target, &repository(self.project)).await?;
        findings.unreadable += snapshots.iter().filter(|snapshot| snapshot.time_ms.is_none()).count();
        let ids: BTreeSet<&str> = snapshots.iter().map(|snapshot| snapshot.id.as_str()).collect();
        let mut gone: Vec<BackupId> =
            known.into_iter().filter(|(_, it)| !ids.contains(it.as_str())).map(|(id, _)| id).collect();
        gone.retain(|id| self.api.consensus.replica().state().backup(*id).is_some_and(|it| it.has_data()));
        findings.gone += gone.len();
        self.record(Vec::new(), gone).await?;
        for some in self.unlisted(&snapshots).chunks(MANIFESTS_AT_ONCE) {
            let mut found = match self.read(some).await? {
                Some(all) => all,
                None => self.read_each(some).await?,
            };
            findings.unreadable += some.len().saturating_sub(found.len());
            for backup in &mut found {
                let mut saved = backup.parts.iter().filter_map(|part| Some((part, part.saved.as_ref()?)));
                let lost = saved.find(|(_, saved)| !ids.contains(saved.snapshot.as_str()));
                backup.damage = lost.map(|(part, _)| format!("the snapshot of {} is missing", part.subject));
            }
            self.record(found, Vec::new()).await?;
        }
        Ok(())
    }

    /// The manifests of backups that the state lacks.
    fn unlisted(&self, snapshots: &[Snapshot]) -> Vec<String> {
        let state = self.api.consensus.replica().state();
        let is_unlisted = |snapshot: &&Snapshot| {
            let id = manifest::backup_of(snapshot).filter(|_| snapshot.tags.contains(manifest::TAG));
            id.is_some_and(|id| state.is_unlisted(self.name, self.project, id))
        };
        snapshots.iter().filter(is_unlisted).map(|snapshot| snapshot.id.clone()).collect()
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

    async fn read_each(&self, ids: &[String]) -> Result<Vec<BackupRecord>, Failure> {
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
