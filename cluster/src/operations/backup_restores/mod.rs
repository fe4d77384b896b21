//! Begins, shows and cancels restores of backups. `background/backup_restores/` carries them out.
//!
//! * `format`, `describe`: what a backup stores beside its disks; `contents` reads that again
//! * `search`: the backup that a request means; `files`: its disks, for reading single files
//! * `select`, `storages`, `place`: the VMs and volumes of a restore, their storages and their nodes
//! * `owners`: who looks after a restored VM, and when it ends
//! * `draft`, `images`, `networks`: its commands, and the rights that they need
//! * `begin`, `steps`: the request, and what the leader does later

mod begin;
mod contents;
pub(crate) mod describe;
mod draft;
pub(crate) mod files;
mod format;
mod images;
mod networks;
mod owners;
mod place;
mod search;
mod select;
pub(crate) mod steps;
mod storages;

use std::sync::Arc;

use blixard_api::backup::BytesDone;
use blixard_api::backup_restore::{BackupRestoreView, RestoreBackup};
use blixard_api::{Page, ProjectStr, endpoint};
use http::StatusCode;

pub(crate) use self::contents::failure;
use super::backups::by_suffix;
use super::options::{Freshness, Listing};
use super::{Call, Context, Failure, Input, Operation, Replied, Reply, conditions, items};
use crate::state::backup_restore::{BackupRestoreRecord, BackupRestoreRefusal, RestoreChange};
use crate::state::{Resource, State};

/// What lists show of a restore.
fn summary(record: &BackupRestoreRecord) -> BackupRestoreView {
    let sum = |of: fn(&BytesDone) -> u64| record.progress.values().map(of).fold(0, u64::saturating_add);
    BackupRestoreView {
        id: record.request.id,
        project: record.project.clone(),
        backup: record.backup,
        subject: record.subject.clone(),
        backup_at_ms: record.backup_at_ms,
        phase: record.phase,
        created_at_ms: record.created_at_ms,
        ended_at_ms: record.ended_at_ms,
        progress: BytesDone { done: sum(|it| it.done), total: sum(|it| it.total) },
        restored: Vec::new(),
        problem: (!record.problems.is_empty()).then(|| record.problems.join("; ")),
        notes: Vec::new(),
    }
}

fn find(state: &State, project: &ProjectStr, id: &str) -> Result<Arc<BackupRestoreRecord>, Failure> {
    let found = by_suffix(id, state.backup_restores_of(project).map(|it| (it.request.id, it)))?;
    Ok(found.cloned().ok_or_else(|| BackupRestoreRefusal::Unknown(id.to_owned()))?)
}

fn find_view(state: &State, project: &ProjectStr, id: &str) -> items::Found<BackupRestoreView> {
    let record = find(state, project, id)?;
    let (restored, notes) = (record.restored.clone(), record.notes.clone());
    Ok((BackupRestoreView { restored, notes, ..summary(&record) }, Some(conditions::CONSTANT)))
}

fn answer(cx: &Context, id: &str, revision: u64) -> Replied<BackupRestoreView> {
    let (view, version) = find_view(&cx.api.consensus.replica().state(), &cx.project, id)?;
    Ok(Reply::at(revision, view).tagged(version))
}

impl Operation for endpoint::ListBackupRestores {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<BackupRestoreView>> {
        cx.api.at_least(listing.freshness).await?;
        let state = cx.api.consensus.replica().state();
        let list = Resource::BackupRestores(cx.project.clone());
        let version = conditions::list_tag(&state, &list, listing.after.as_deref());
        let named = state.backup_restores_of(&cx.project).map(|it| (it.request.id.to_string(), summary(it)));
        let later = named.filter(|(id, _)| listing.after.as_ref().is_none_or(|after| id > after));
        let Page { items, cursor, revision } =
            items::page(later, listing.limit, state.revision(), |it| &it.0);
        let items = items.into_iter().map(|(_, view)| view).collect();
        Ok(Reply::at(revision, Page { items, cursor, revision }).tagged(version))
    }
}

impl Operation for endpoint::GetBackupRestore {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<BackupRestoreView> {
        items::read(cx, freshness, find_view).await
    }
}

impl Operation for endpoint::CreateBackupRestore {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RestoreBackup>) -> Replied<BackupRestoreView> {
        let (expected, list) = (cx.expected()?, Resource::BackupRestores(cx.project.clone()));
        let (api, mut request) = (&cx.api, body.value()?);
        // The record has the backup that was found, so it does not store where to search.
        let cluster = request.cluster.take();
        let id = request.id;
        api.catch_up().await?;
        let (key, kept) = cx.recall(body.bytes())?;
        let known = api.consensus.replica().state().backup_restore(&cx.project, id).cloned();
        if known.as_ref().is_some_and(|known| known.request != request) {
            return Err(BackupRestoreRefusal::IdTaken(id).into());
        }
        let revision = match kept.map(|(revision, _)| revision).or(known.map(|known| known.revision)) {
            Some(revision) => revision,
            None => {
                conditions::check(&api.consensus.replica().state(), expected, &list)?;
                let record = Box::pin(begin::record(cx, request, cluster.as_deref())).await?;
                let command = RestoreChange::Begin(Box::new(record.clone())).of(&record);
                api.propose(key, conditions::only_if(expected, list, command)).await?.0
            }
        };
        Ok(answer(cx, &id.to_string(), revision)?.with_status(StatusCode::CREATED))
    }
}

impl Operation for endpoint::CancelBackupRestore {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<BackupRestoreView> {
        let expected = cx.expected()?;
        let record = cx.api.find_newest_in(|state| find(state, &cx.project, &cx.name)).await?;
        conditions::check_constant(expected)?;
        let (revision, _) = cx.api.propose(cx.key(&[])?, RestoreChange::Cancel.of(&record)).await?;
        answer(cx, &record.request.id.to_string(), revision)
    }
}

impl From<BackupRestoreRefusal> for Failure {
    fn from(refusal: BackupRestoreRefusal) -> Self {
        use BackupRestoreRefusal as Refused;
        let text = refusal.to_string();
        let next = match refusal {
            Refused::Unknown(_) => {
                return Self::not_found(text).suggest("blixard backup restores lists them");
            }
            Refused::TooMany(_) => {
                return Self::no_capacity(text).suggest("restore less at a time, with --only");
            }
            Refused::IdTaken(_) => "choose a new id".to_owned(),
            Refused::NoData => "blixard backup ls lists the other backups".to_owned(),
            Refused::Phase(_) => "blixard backup restores shows its state".to_owned(),
            Refused::Exists(_) => "restore in place with --replace, or a copy with --as NAME".to_owned(),
            Refused::Busy { restore, .. } => {
                format!("wait for it, or: blixard backup cancel-restore {restore}")
            }
            Refused::NotStopped(vm) => format!("blixard stop {vm}"),
            Refused::MayRun { node, .. } => format!("if its host is off: blixard node down --force {node}"),
            Refused::Elsewhere { vm, .. } => {
                format!("restore or remove {vm} too, or restore a copy with --as NAME")
            }
            Refused::Rollout(name) => format!("wait until it has ended: blixard rollout status {name}"),
            Refused::Staged(_) => "wait until the restore has ended: blixard backup restores".to_owned(),
            Refused::Disturbed(_) => "restore the backup again".to_owned(),
        };
        Self::conflict(text).suggest(next)
    }
}
