//! Targets for backups: add, list, sync, remove, and their secrets.

use std::time::Duration;

use blixard_api::backup::{BackupTargetView, PutBackupTarget};
use blixard_api::endpoint::body::Empty;
use blixard_api::{BODY_BYTES_MAX, Page, ProjectStr, check_name, endpoint};
use blixard_backup_api::{Error, ErrorKind, Target};
use blixard_policy::Action;
use futures::{StreamExt, stream};
use http::Method;
use serde::{Deserialize, Serialize};

use super::catalog::Findings;
use super::key::password;
use super::{place, worker};
use crate::auth::secret_keys::SecretKey;
use crate::byte_stream::ByteStream;
use crate::errors::chain;
use crate::member_client::Question;
use crate::operations::options::{Freshness, Listing};
use crate::operations::progress::Step;
use crate::operations::{Api, Call, Context, Failure, Input, Operation, Replied, Reply, conditions, items};
use crate::state::backup::{BackupCommand, TargetRecord};
use crate::state::secret::Sealed;
use crate::state::{NodeStatus, Resource, State};

/// Where a member checks that its host can use a target.
pub(crate) const CHECK_PATH: &str = "/v1/backup-target-check";
/// Longest wait for that check.
const CHECK_TIME_MAX: Duration = Duration::from_secs(20);
/// Nodes that are asked at once.
const NODES_AT_ONCE: usize = 64;
/// Takes the place of a secret's project in the encryption. No project has this name.
const CONTEXT: &ProjectStr = ProjectStr::new("/backup-target");

/// What the state stores of a target only in encrypted form.
#[derive(Serialize, Deserialize)]
struct Secrets {
    key: String,
    secret_key: Option<String>,
}

/// Checks a place that the state need not have, and joins it with this password. The error is 422.
pub(crate) fn access(wanted: &PutBackupTarget, key: String) -> Result<Target, Failure> {
    let place = place::with_secret(&wanted.place, wanted.secret_key.as_deref())?;
    Ok(Target { place, key, read_only: wanted.read_only })
}

/// Encrypts the password and the secret key of the target with this name.
pub(crate) fn seal_secrets(
    recovery_key: &SecretKey,
    name: &str,
    key: String,
    secret_key: Option<String>,
) -> Result<Sealed, Failure> {
    let json = serde_json::to_vec(&Secrets { key, secret_key }).ok();
    let sealed = json.and_then(|json| recovery_key.seal(CONTEXT, name, &json));
    sealed.ok_or_else(|| Failure::internal("cannot encrypt the credentials of the target"))
}

/// Why this host cannot use a target, if it cannot.
pub(crate) async fn problem_here(target: &Target) -> Option<String> {
    let check = async {
        // This fails without a marker, which `prepare` would create in a folder that is not mounted.
        worker().repositories(target).await?;
        worker().prepare(target).await
    };
    check.await.err().map(|error| error.message)
}

impl Api {
    /// A target with its secrets.
    pub(crate) async fn open_backup_target(&self, name: &str) -> Result<Target, Failure> {
        let record = self.consensus.replica().state().backup_target(Some(name))?.clone();
        let opened = self.recovery_key().await?.unseal(CONTEXT, name, &record.sealed);
        let secrets: Secrets =
            opened.and_then(|json| serde_json::from_slice(&json).ok()).ok_or_else(|| {
                Failure::conflict(format!("cannot decrypt the credentials of the target {name:?}"))
                    .suggest(format!("add it again: blixard backup target add {name} PLACE"))
            })?;
        let place = place::with_secret(&record.place, secrets.secret_key.as_deref())?;
        Ok(Target { place, key: secrets.key, read_only: record.read_only })
    }

    /// The password for a target whose request has none.
    async fn password_for(&self, name: &str, wanted: &PutBackupTarget) -> Result<String, Failure> {
        if let Ok(known) = self.open_backup_target(name).await {
            return Ok(known.key);
        }
        // A cluster without a key must stay so if the place is in use, because it can then adopt that key.
        if self.consensus.replica().state().recovery_key().is_none() {
            let other = SecretKey::permanent().map_err(|error| Failure::internal(chain(&error)))?;
            let found = worker().repositories(&access(wanted, password(&other))?).await;
            if let Some(error) = found.err().filter(|error| error.kind == ErrorKind::WrongKey) {
                return Err(error.into());
            }
        }
        Ok(password(&self.recovery_key().await?))
    }

    /// Checks that all hosts can use a place. One with backups may be full or read-only when it is needed for
    /// a restore, so it only has to be readable. Returns why it takes no files now.
    pub(crate) async fn check_place(&self, target: &Target) -> Result<Option<Error>, Failure> {
        let refusal = match worker().prepare(target).await {
            Ok(()) => None,
            Err(error) if error.kind == ErrorKind::Unwritable => Some(error),
            Err(error) => return Err(error.into()),
        };
        let read_only = target.read_only || refusal.is_some();
        self.check_other_hosts(&Target { read_only, ..target.clone() }).await?;
        Ok(refusal)
    }

    /// Checks that the other hosts see the same folder or bucket. Those that do not answer are left out.
    async fn check_other_hosts(&self, target: &Target) -> Result<(), Failure> {
        let body = serde_json::to_vec(target).map_err(|error| Failure::internal(error.to_string()))?;
        let nodes: Vec<_> = {
            let state = self.consensus.replica().state();
            let others = state.nodes().filter(|node| node.id != self.consensus.node());
            let up = others.filter(|node| node.offer.status != NodeStatus::Down);
            up.map(|node| (node.id, node.name.clone())).collect()
        };
        let body = bytes::Bytes::from(body);
        let asked = nodes.into_iter().map(|(node, name)| {
            let question = Question::new(Method::POST, CHECK_PATH).within(CHECK_TIME_MAX);
            let question = question.body(ByteStream::Whole(body.clone()));
            async move {
                let answer = self.exchange("the target is for", node, question).await.ok()?;
                let problem: Option<String> =
                    serde_json::from_slice(&answer.bytes(BODY_BYTES_MAX).await.ok()?).ok()?;
                Some(format!("node {name} cannot use the target: {}", problem?))
            }
        });
        let asked: Vec<_> = asked.collect();
        let problems: Vec<_> = stream::iter(asked).buffered(NODES_AT_ONCE).collect().await;
        problems.into_iter().flatten().next().map_or(Ok(()), |problem| {
            Err(Failure::conflict(problem)
                .suggest("all hosts need the same target: a folder that each has mounted, or a bucket"))
        })
    }
}

fn view(state: &State, target: &TargetRecord, is_whole: bool) -> BackupTargetView {
    let backups = || state.backups().filter(|it| it.target == target.name && it.has_data()).count() as u64;
    BackupTargetView {
        name: target.name.clone(),
        default: target.default,
        read_only: target.read_only,
        created_at_ms: target.created_at_ms,
        place: is_whole.then(|| target.place.clone()),
        backups: is_whole.then(backups),
        checked_at_ms: Some(target.tended_at_ms).filter(|at_ms| is_whole && *at_ms > 0),
        problem: target.problem.clone().filter(|_| is_whole),
    }
}

fn resource(cx: &Context) -> Resource {
    Resource::BackupTarget(cx.name.clone())
}

/// The target of a request, with the problems of the listing that it has just made.
fn reply(cx: &Context, findings: &Findings) -> Replied<BackupTargetView> {
    let state = cx.api.consensus.replica().state();
    let problem = (!findings.problems.is_empty()).then(|| findings.problems.join("; "));
    let target = BackupTargetView { problem, ..view(&state, state.backup_target(Some(&cx.name))?, true) };
    Ok(conditions::read_answer(&state, &resource(cx), target))
}

impl Operation for endpoint::GetBackupTarget {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<BackupTargetView> {
        cx.api.at_least(freshness).await?;
        let is_whole = cx.caller.may(Action::BackupTargetPut, ProjectStr::NONE, "");
        let read = |state: &State| {
            let target = view(state, state.backup_target(Some(&cx.name))?, is_whole);
            Ok(conditions::read_answer(state, &resource(cx), target))
        };
        cx.api.find_newest_in(read).await
    }
}

impl Operation for endpoint::ListBackupTargets {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<BackupTargetView>> {
        cx.api.at_least(listing.freshness).await?;
        let is_whole = cx.caller.may(Action::BackupTargetPut, ProjectStr::NONE, "");
        let state = cx.api.consensus.replica().state();
        let later = state.backup_targets().filter(|it| Some(&it.name) > listing.after.as_ref());
        let views = later.map(|target| view(&state, target, is_whole));
        let page = items::page(views, listing.limit, state.revision(), |target| &target.name);
        Ok(Reply::at(page.revision, page))
    }
}

impl Operation for endpoint::PutBackupTarget {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<PutBackupTarget>) -> Replied<BackupTargetView> {
        check_name(&cx.name, false).map_err(|form| Failure::field("name", "bad_format", form))?;
        let wanted = body.value()?;
        // The fingerprint is in the log, where it would give away a short secret key.
        let public = serde_json::to_vec(&PutBackupTarget { secret_key: None, ..wanted.clone() });
        let key = cx.key(&public.map_err(|error| Failure::internal(error.to_string()))?)?;
        cx.api.remembered(key, Box::pin(put(cx, wanted))).await
    }
}

async fn put(cx: &Context, wanted: PutBackupTarget) -> Replied<BackupTargetView> {
    let (api, name) = (&cx.api, &cx.name);
    let form = || Failure::field("recovery_key", "bad_format", "is not what `blixard backup key` prints");
    let given = wanted.recovery_key.as_deref().map(SecretKey::permanent_from_text);
    let given = given.map(|key| key.ok_or_else(form)).transpose()?;
    let mut target = access(&wanted, String::new())?;
    let _step = api.controls.progress.enter(Step::UseTarget);
    api.catch_up().await?;
    conditions::check(&api.consensus.replica().state(), cx.expected()?, &resource(cx))?;
    api.consensus.replica().state().check_target(name, &wanted.place)?;
    // New credentials must not make a target writable.
    target.read_only |= api.consensus.replica().state().is_read_only(name);
    if target.read_only && wanted.default {
        return Err(Failure::field("default", "bad_format", "a read-only target cannot be the default"));
    }
    target.key = match &given {
        Some(key) => password(key),
        None => api.password_for(name, &wanted).await?,
    };
    if api.consensus.replica().state().backup_target(Some(name)).is_ok() {
        // `prepare` would write a new marker into a folder that is not mounted.
        worker().repositories(&target).await.map_err(|error| match error.kind {
            ErrorKind::NotPrepared => Failure::from(error)
                .suggest(format!("if its backups are lost, first: blixard backup target rm {name}")),
            _ => error.into(),
        })?;
    }
    let refusal = api.check_place(&target).await?;
    // New credentials that cannot write would end the backups.
    if let Some(error) = &refusal
        && api.open_backup_target(name).await.is_ok_and(|known| known.place != target.place)
    {
        return Err(error.clone().into());
    }

    let recovery_key = api.recovery_key_or(given.as_ref()).await?;
    let (place, default, read_only) = (wanted.place, wanted.default, target.read_only);
    let sealed = seal_secrets(&recovery_key, name, target.key, wanted.secret_key)?;
    let command = BackupCommand::PutTarget { name: name.clone(), place, sealed, default, read_only };
    api.propose(None, cx.guarded(resource(cx), command.into())?).await?;
    if let Some(key) = &given {
        api.note_fetched(key).await;
    }
    let mut findings = api.list_backup_target(name).await.map_err(|failure| {
        failure.suggest(format!("the target was added; list its backups: blixard backup target sync {name}"))
    })?;
    if let Some(error) = refusal {
        findings.problems.push(format!("it serves restores, but takes no backups now: {error}"));
        let problem = Some(findings.problems.join("; "));
        api.propose(None, BackupCommand::Tended { name: name.clone(), problem }.into()).await?;
    }
    reply(cx, &findings)
}

impl Operation for endpoint::SyncBackupTarget {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<BackupTargetView> {
        let _step = cx.api.controls.progress.enter(Step::UseTarget);
        let sync = async {
            cx.api.check_now(cx.expected()?, resource(cx)).await?;
            let findings = cx.api.list_backup_target(&cx.name).await?;
            cx.api.propose(None, BackupCommand::Tend { name: cx.name.clone() }.into()).await?;
            reply(cx, &findings)
        };
        cx.api.remembered(cx.key(&[])?, sync).await
    }
}

impl Operation for endpoint::DeleteBackupTarget {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        let command = BackupCommand::DeleteTarget { name: cx.name.clone() };
        let (revision, _) = cx.api.propose(cx.key(&[])?, cx.guarded(resource(cx), command.into())?).await?;
        Ok(Reply::at(revision, Empty {}))
    }
}
