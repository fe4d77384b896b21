//! Backups: create, list, read, verify, delete. `background/backups/` does the work.

pub(crate) mod catalog;
pub(crate) mod key;
pub(crate) mod manifest;
mod origin;
mod place;
mod refusals;
pub(crate) mod targets;

use std::sync::Arc;

use blixard_api::backup::{BackupPartView, BackupView, BytesDone, CreateBackup};
use blixard_api::endpoint::body::Empty;
use blixard_api::{BackupId, Page, ProjectStr, VmId, endpoint};
use blixard_backup_api::Worker;
use http::StatusCode;

use super::options::{Freshness, Listing};
use super::{Call, Context, Failure, Input, Operation, Replied, Reply, conditions, items};
use crate::state::backup::{
    BackupChange, BackupCommand, BackupRecord, BackupRefusal, NewBackup, Part, PartDisk,
};
use crate::state::{Resource, State};

/// Shortest end of an id that names a backup.
const SUFFIX_MIN: usize = 4;

/// The client of the program that reads and writes targets.
pub(crate) fn worker() -> Worker {
    Worker::beside_this_program()
}

/// The one of `all` whose id ends with `text`. Ids begin with their time, so their ends differ most.
pub(crate) fn by_suffix<T>(text: &str, all: impl Iterator<Item = (VmId, T)>) -> Result<Option<T>, Failure> {
    let wanted = text.to_ascii_uppercase();
    let mut found = all.filter(|(id, _)| id.to_string().ends_with(&wanted));
    match (found.next(), found.next()) {
        (None, _) => Ok(None),
        (Some((_, only)), None) if wanted.len() >= SUFFIX_MIN => Ok(Some(only)),
        _ => Err(Failure::conflict(format!("{text:?} is too short to identify one id"))
            .suggest(format!("use the whole id, or {SUFFIX_MIN} or more characters of its end"))),
    }
}

/// The backup with this id, or with an id that ends so.
pub(crate) fn find(state: &State, project: &ProjectStr, id: &str) -> Result<Arc<BackupRecord>, Failure> {
    let found = match id.to_ascii_uppercase().parse() {
        Ok(whole) => state.backup(whole).filter(|backup| backup.project == project),
        Err(_) => by_suffix(id, state.backups_of(project, None).map(|it| (it.id.untyped(), it)))?,
    };
    Ok(found.cloned().ok_or_else(|| BackupRefusal::Unknown(id.to_owned()))?)
}

/// What lists show of a backup.
fn summary(backup: &BackupRecord) -> BackupView {
    let sum = |of: fn(&Part) -> u64| backup.parts.iter().map(of).fold(0, u64::saturating_add);
    BackupView {
        id: backup.id,
        project: backup.project.clone(),
        subject: backup.subject.clone(),
        target: backup.target.clone(),
        schedule: backup.schedule.as_ref().map(|schedule| schedule.name.clone()),
        cluster: backup.cluster.clone(),
        phase: backup.phase,
        created_at_ms: backup.created_at_ms,
        ended_at_ms: backup.ended_at_ms,
        progress: BytesDone { done: sum(|part| part.progress.done), total: sum(|part| part.progress.total) },
        added_bytes: sum(|part| part.saved.as_ref().map_or(0, |saved| saved.added_bytes)),
        problem: backup.problem.clone(),
        damage: backup.damage.clone(),
        check: backup.check.clone(),
        parts: Vec::new(),
    }
}

fn find_view(state: &State, project: &ProjectStr, id: &str) -> items::Found<BackupView> {
    let backup = find(state, project, id)?;
    let parts = backup.parts.iter().map(|part| BackupPartView {
        subject: part.subject.clone(),
        disks: part.disks.iter().map(PartDisk::name).collect(),
        at_ms: part.saved.as_ref().map(|saved| saved.at_ms),
        snapshot: part.saved.as_ref().map(|saved| saved.snapshot.clone()),
        problem: part.problem.clone(),
    });
    Ok((BackupView { parts: parts.collect(), ..summary(&backup) }, Some(conditions::CONSTANT)))
}

impl Operation for endpoint::ListBackups {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<BackupView>> {
        let after = listing.after.as_deref().map(str::parse::<BackupId>).transpose();
        let after = after.map_err(|error| Failure::field("cursor", "bad_format", error.to_string()))?;
        cx.api.at_least(listing.freshness).await?;
        let state = cx.api.consensus.replica().state();
        let named = state.backups_of(&cx.project, after).map(|it| (it.id.to_string(), summary(it)));
        let Page { items, cursor, revision } =
            items::page(named, listing.limit, state.revision(), |it| &it.0);
        let items = items.into_iter().map(|(_, view)| view).collect();
        let version =
            conditions::list_tag(&state, &Resource::Backups(cx.project.clone()), listing.after.as_deref());
        Ok(Reply::at(revision, Page { items, cursor, revision }).tagged(version))
    }
}

impl Operation for endpoint::GetBackup {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<BackupView> {
        items::read(cx, freshness, find_view).await
    }
}

impl Operation for endpoint::CreateBackup {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateBackup>) -> Replied<BackupView> {
        let CreateBackup { id, mut subject, target } = body.value()?;
        if subject.kind == blixard_api::backup::SubjectKind::Project {
            subject.name.clear();
        }
        let new = NewBackup { id, project: cx.project.clone(), subject, target, schedule: None };
        let command = cx.guarded(Resource::Backups(cx.project.clone()), BackupCommand::Create(new).into())?;
        let (revision, _) = cx.api.propose(cx.key(body.bytes())?, command).await?;
        let (view, _) = find_view(&cx.api.consensus.replica().state(), &cx.project, &id.to_string())?;
        Ok(Reply::at(revision, view).with_status(StatusCode::CREATED))
    }
}

impl Operation for endpoint::VerifyBackup {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<BackupView> {
        let revision = change(cx, BackupChange::Check).await?;
        let (view, version) = find_view(&cx.api.consensus.replica().state(), &cx.project, &cx.name)?;
        Ok(Reply::at(revision, view).tagged(version))
    }
}

impl Operation for endpoint::DeleteBackup {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        Ok(Reply::at(change(cx, BackupChange::Purge).await?, Empty {}))
    }
}

/// Changes the backup that a request names. Returns the revision.
async fn change(cx: &Context, change: BackupChange) -> Result<u64, Failure> {
    let done = cx.once(async |key, _| {
        let id = cx.api.find_newest_in(|state| find(state, &cx.project, &cx.name)).await?.id;
        conditions::check_constant(cx.expected()?)?;
        cx.api.propose(key, change.of(id)).await
    });
    Ok(done.await?.0)
}
