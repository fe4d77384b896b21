//! Finds the backup that a request means.

use std::collections::BTreeSet;
use std::sync::Arc;

use blixard_api::backup::{BackupSubject, SubjectKind};
use blixard_api::backup_restore::{OnExisting, RestoreBackup};
use blixard_api::{ProjectStr, moment};
use http::StatusCode;

use super::contents::{failure, subjects};
use super::format::Description;
use crate::operations::backups::manifest::Manifest;
use crate::operations::backups::{self, worker};
use crate::operations::{Api, Failure};
use crate::state::State;
use crate::state::backup::BackupRecord;

const LIST: &str = "blixard backup ls lists the backups";

/// The backup with the id in a request, or the newest usable one of its subject.
pub(super) async fn find(
    api: &Api,
    project: &ProjectStr,
    request: &RestoreBackup,
    cluster: Option<&str>,
) -> Result<Arc<BackupRecord>, Failure> {
    let Ok(subject) = request.backup.parse::<BackupSubject>() else {
        return by_id(&api.consensus.replica().state(), project, request, cluster);
    };
    let search = Search { api, project, subject: &subject };
    let own = api.consensus.replica().state().id_in_targets().map(str::to_owned);
    let cluster = match cluster {
        Some(named) => (own.as_deref() != Some(named)).then(|| named.to_owned()),
        None => search.usual_cluster(request).await?,
    };
    search.newest(cluster.as_deref(), request.at_ms, request.salvage).await?.ok_or_else(|| {
        let by = cluster.map(|id| format!(" by the cluster {id}")).unwrap_or_default();
        let limit =
            request.at_ms.map(|ms| format!(" from {} or earlier", moment::show(ms))).unwrap_or_default();
        Failure::not_found(format!("there is no usable backup of {subject}{by}{limit}")).suggest(LIST)
    })
}

fn by_id(
    state: &State,
    project: &ProjectStr,
    request: &RestoreBackup,
    cluster: Option<&str>,
) -> Result<Arc<BackupRecord>, Failure> {
    let of_search = request.at_ms.map(|_| "at_ms").or(cluster.map(|_| "cluster"));
    if let Some(field) = of_search {
        return Err(Failure::field(field, "bad_format", "needs a subject such as vm:db instead of an id"));
    }
    let name = &request.backup;
    backups::find(state, project, name).map_err(|failure| {
        let next =
            format!("give an id from blixard backup ls, or write vm:{name}, volume:{name} or app:{name}");
        if failure.status == StatusCode::NOT_FOUND { failure.suggest(next) } else { failure }
    })
}

/// Whether a cluster had backups in a target before this one added it, which takes the key of that cluster.
fn was_there_first(state: &State, cluster: &str) -> bool {
    state.backups().filter(|backup| backup.cluster.as_deref() == Some(cluster)).any(|backup| {
        state.backup_target(Some(&backup.target)).is_ok_and(|it| backup.created_at_ms < it.created_at_ms)
    })
}

struct Search<'a> {
    api: &'a Api,
    project: &'a ProjectStr,
    subject: &'a BackupSubject,
}

impl Search<'_> {
    /// Whose backups a request means if it names no cluster; `None` is this one. An operator who adds the
    /// target of a lost cluster with its key has named that cluster, but not for replacing data.
    async fn usual_cluster(&self, request: &RestoreBackup) -> Result<Option<String>, Failure> {
        let clusters: BTreeSet<String> = {
            let state = self.api.consensus.replica().state();
            state.backups_of(self.project, None).filter_map(|backup| backup.cluster.clone()).collect()
        };
        if clusters.is_empty() || self.newest(None, None, true).await?.is_some() {
            return Ok(None);
        }
        let mut others = Vec::new();
        for cluster in clusters {
            let newest = self.newest(Some(&cluster), None, true).await?;
            others.extend(newest.map(|backup| (cluster, backup.created_at_ms)));
        }
        let is_meant = |cluster: &str| {
            !matches!(request.existing, OnExisting::Replace | OnExisting::ReplaceLost)
                && was_there_first(&self.api.consensus.replica().state(), cluster)
        };
        match others.as_slice() {
            [] => Ok(None),
            [(only, _)] if is_meant(only) => Ok(Some(only.clone())),
            _ => {
                let option =
                    |(id, at_ms): &(String, u64)| format!("--cluster {id} (until {})", moment::show(*at_ms));
                let options: Vec<String> = others.iter().map(option).collect();
                Err(Failure::conflict(format!("only other clusters have made backups of {}", self.subject))
                    .suggest(format!("to restore their data, add {}", options.join(", or "))))
            }
        }
    }

    /// The newest usable backup that a cluster has made of the subject.
    async fn newest(
        &self,
        cluster: Option<&str>,
        until_ms: Option<u64>,
        salvage: bool,
    ) -> Result<Option<Arc<BackupRecord>>, Failure> {
        let subject = self.subject;
        for backup in self.candidates(cluster, until_ms, salvage) {
            let is_certain = subject.kind != SubjectKind::Application || backup.subject == *subject;
            if is_certain || has_application(self.api, &backup, &subject.name).await? {
                return Ok(Some(backup));
            }
        }
        Ok(None)
    }

    /// The usable backups that may have the subject, the newest first.
    fn candidates(
        &self,
        cluster: Option<&str>,
        until_ms: Option<u64>,
        salvage: bool,
    ) -> Vec<Arc<BackupRecord>> {
        let state = self.api.consensus.replica().state();
        let made = state.backups_of(self.project, None).filter(|it| it.cluster.as_deref() == cluster);
        let usable = made.filter(|backup| backup.has_data() && (salvage || backup.damage.is_none()));
        let dated = usable.filter_map(|backup| Some((instant(backup, self.subject, salvage)?, backup)));
        let mut all: Vec<_> =
            dated.filter(|(at_ms, _)| until_ms.is_none_or(|limit| *at_ms <= limit)).collect();
        all.sort_by_key(|(at_ms, _)| *at_ms);
        all.into_iter().rev().map(|(_, backup)| Arc::clone(backup)).collect()
    }
}

/// Only the manifest of a project's backup shows which applications it has.
async fn has_application(api: &Api, backup: &BackupRecord, name: &str) -> Result<bool, Failure> {
    let (target, ids) = (api.open_backup_target(&backup.target).await?, backup.manifest.as_slice());
    let described = worker().describe(&target, &backup.repository(), ids).await.map_err(failure)?;
    let Some(manifest) = described.first() else { return Ok(false) };
    Ok(Description::read(Ok(Manifest::parse(&manifest.description)?.content))?
        .applications
        .contains_key(name))
}

/// The time of the newest data that a backup may have of a subject.
fn instant(backup: &BackupRecord, subject: &BackupSubject, salvage: bool) -> Option<u64> {
    let is_whole = backup.subject == *subject
        || (backup.subject.kind, subject.kind) == (SubjectKind::Project, SubjectKind::Application);
    if is_whole && !backup.is_sound() && !salvage {
        return None;
    }
    let parts = backup.parts.iter().filter(|part| is_whole || subjects(part).any(|it| it == *subject));
    parts.filter_map(|part| Some(part.saved.as_ref()?.at_ms)).max()
}
