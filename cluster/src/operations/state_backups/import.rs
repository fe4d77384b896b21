//! Begins the restore of another cluster into this one. `background/state_backups/` does the work.

use blixard_api::backup::PutBackupTarget;
use blixard_api::endpoint;
use blixard_api::state_backup::{RestoreState, StateRestoreView};
use blixard_api::storage::named;
use blixard_backup_api::Target;

use super::snapshots::{Content, Listed, Listing};
use super::{blocking, refused};
use crate::auth::secret_keys::SecretKey;
use crate::operations::backups::targets;
use crate::operations::options::Freshness;
use crate::operations::progress::Step;
use crate::operations::{Api, Call, Context, Failure, Input, Operation, Replied, Reply};
use crate::raft::archive::{Replayed, Until, moment};
use crate::state::backup::TargetRecord;
use crate::state::state_backup::{
    ImportChange, ImportChoices, ImportSource, Imported, NewImport, StateBackupCommand, StateBackupRefusal,
};
use crate::state::storage::StorageRefusal;
use crate::state::{Command, Proposal, Refusal, Resource, State, invariants};

impl Operation for endpoint::GetStateRestore {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<StateRestoreView> {
        cx.api.at_least(freshness).await?;
        view(&cx.api.consensus.replica().state())
    }
}

fn view(state: &State) -> Replied<StateRestoreView> {
    let import = state.import().ok_or_else(|| {
        Failure::not_found("no restore from a target is under way").suggest("blixard cluster restore status")
    })?;
    let has_report = import.outcome.as_ref().is_some_and(Result::is_ok);
    let view = StateRestoreView {
        phase: import.phase(),
        cluster: import.source.cluster.clone(),
        state_at_ms: import.source.state_at_ms,
        progress: import.progress.clone(),
        problem: import.outcome.as_ref().and_then(|outcome| outcome.as_ref().err().cloned()),
        differences: if has_report { state.import_differences() } else { Vec::new() },
    };
    Ok(Reply::at(state.revision(), view))
}

impl Operation for endpoint::RestoreState {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RestoreState>) -> Replied<StateRestoreView> {
        cx.api.remembered(cx.key(body.bytes())?, Box::pin(async { begin(cx, body.value()?).await })).await
    }
}

async fn begin(cx: &Context, wanted: RestoreState) -> Replied<StateRestoreView> {
    let api = &cx.api;
    api.check_now(cx.expected()?, Resource::Cluster).await?;
    let RestoreState {
        place,
        secret_key,
        recovery_key,
        at_ms,
        cluster,
        unshare,
        storage,
        adopt_volumes,
        start,
    } = wanted;
    let Some(given) = SecretKey::permanent_from_text(&recovery_key) else {
        return Err(Failure::field("recovery_key", "bad_format", "is not what `blixard backup key` prints"));
    };
    let access = PutBackupTarget { place, secret_key, ..PutBackupTarget::default() };
    let mut target = targets::access(&access, recovery_key.trim().to_owned())?;
    let _step = api.controls.progress.enter(Step::UseTarget);
    api.catch_up().await?;
    let (begun, own) = {
        let state = api.consensus.replica().state();
        if state.import().is_none() {
            state.check_empty(&access.place)?;
        }
        let place = access.place.to_string();
        target.read_only = state.backup_targets().any(|it| it.read_only && it.place.to_string() == place);
        (state.import().map(|it| it.source.clone()), state.state_backup().and_then(|it| it.cluster.clone()))
    };
    let mut listing = Listing::read(&target).await?;
    // This cluster has its own snapshots there if the place was added as a target before.
    listing.snapshots.retain(|snapshot| Some(&snapshot.cluster) != own.as_ref());
    let (snapshot, until) = match &begun {
        Some(source) if source.at_ms != at_ms || cluster.as_ref().is_some_and(|id| *id != source.cluster) => {
            let at = source.at_ms.map_or("no --at".into(), |at_ms| format!("--at {}", moment(at_ms)));
            let step = format!("to continue that one, use --cluster {} and {at}", source.cluster);
            return Err(Failure::from(StateBackupRefusal::OtherImport).suggest(step));
        }
        Some(source) => (same_snapshot(listing, source)?, Until::Revision(source.revision)),
        None => {
            let listing = listing.of_cluster(cluster.as_deref()).map_err(refused)?;
            (listing.choose(at_ms).map_err(refused)?.clone(), Until::Time(at_ms))
        }
    };
    let Content { source, origin, keys } =
        Content::download(&target, &snapshot, &api.folder).await.map_err(refused)?;
    let Replayed { state: old, at_ms: state_at_ms, .. } = blocking(move || source.replay(until)).await?;
    let adopts = check_storages(&old, &api.consensus.replica().state(), storage.as_deref(), adopt_volumes)?;
    api.check_place(&target).await?;

    let lacks_key = || Failure::conflict("the backup lacks the recovery key of its cluster");
    let key = keys.iter().find(|key| key.name() == origin.recovery_key).ok_or_else(lacks_key)?;
    let source = begun.clone().unwrap_or_else(|| ImportSource {
        target: origin.target,
        cluster: snapshot.cluster,
        snapshot: snapshot.id,
        series: snapshot.series,
        revision: old.revision(),
        state_at_ms,
        at_ms,
    });
    let target = TargetRecord {
        sealed: targets::seal_secrets(key, &source.target, target.key, access.secret_key)?,
        read_only: target.read_only,
        default: !target.read_only && old.backup_target(None).ok().is_none_or(|it| it.name == source.target),
        name: source.target.clone(),
        place: access.place,
        created_at_ms: 0,
        tended_at_ms: 0,
        problem: None,
    };
    let settings = old.cluster().ok_or_else(|| Failure::conflict("the backup has no cluster"))?;
    let (defaults, automatic_sizes, down_limit) =
        (settings.defaults, settings.automatic_sizes, settings.down_limit);
    let choices = ImportChoices { unshare, storage, adopts, holds: !(start || adopts) };
    let new = NewImport { source, target, defaults, automatic_sizes, down_limit, choices };
    let command = Command::from(StateBackupCommand::BeginImport(Box::new(new)));
    if begun.is_none() {
        api.rehearse(command.clone(), old).await?;
    }
    for key in &keys {
        api.spread_key(key).await?;
    }
    api.propose(None, command).await?;
    api.note_fetched(&given).await;
    view(&api.consensus.replica().state())
}

/// Checks the options about storages. Returns whether the surviving volumes of `old` are adopted.
fn check_storages(
    old: &State,
    new: &State,
    storage: Option<&str>,
    adopts: Option<bool>,
) -> Result<bool, Failure> {
    if let Some(unknown) = named(storage).filter(|name| old.storage(name).or(new.storage(name)).is_none()) {
        return Err(Refusal::from(StorageRefusal::Unknown(unknown.to_owned())).into());
    }
    match (adopts, old.surviving(new).find_map(|volume| volume.storage.as_ref())) {
        (None, Some(name)) => Err(Failure::conflict(format!(
            "the old cluster had volumes on the storage {name:?}, which may be newer than their backups"
        ))
        .suggest(
            "add --adopt-volumes if its hosts are off for good, or --no-adopt-volumes for a trial or if Ceph is lost",
        )),
        _ => Ok(adopts == Some(true)),
    }
}

/// The snapshot of an import. Its cluster may still run, and may have replaced it by a longer one.
fn same_snapshot(listing: Listing, source: &ImportSource) -> Result<Listed, Failure> {
    let longer = listing
        .snapshots
        .into_iter()
        .filter(|it| it.series == source.series && it.revision >= source.revision);
    longer.max_by_key(|it| it.id == source.snapshot).ok_or_else(|| {
        Failure::conflict(
            "the place does not have the backup of the state that this cluster has begun to restore",
        )
    })
}

impl Api {
    /// Imports the records into a copy of the state, so that a conflict is refused before anything changes.
    async fn rehearse(&self, begin: Command, old: State) -> Result<(), Failure> {
        let mut copy = self.consensus.replica().state().clone();
        let rehearsal = tokio::task::spawn_blocking(move || {
            let attempt = copy.revision().saturating_add(1);
            let batches = Imported::batches(old.records_before_vms()).into_iter();
            let steps = batches.map(|records| ImportChange::Add(records).of(attempt));
            for (revision, command) in (attempt..).zip([begin].into_iter().chain(steps)) {
                copy.apply(revision, &Proposal { now_ms: 0, key: None, by: None, command })?;
            }
            // A node does not start on such a state. Most invariants are about VMs, which are not imported.
            let Some(broken) = invariants::broken(&copy).pop() else { return Ok(()) };
            Err(Failure::conflict(format!("this invariant does not hold for the backup: {broken}"))
                .suggest("choose an earlier time with --at"))
        });
        rehearsal.await.map_err(|error| Failure::internal(error.to_string()))?
    }

    /// Reads the state that is being imported from its target. Its tokens are suspended, because a target
    /// lacks the last changes of its cluster.
    pub(crate) async fn imported_state(&self, source: &ImportSource) -> Result<State, Failure> {
        let target: Target = self.open_backup_target(&source.target).await?;
        let snapshot = same_snapshot(Listing::read(&target).await?, source)?;
        let content = Content::download(&target, &snapshot, &self.folder).await.map_err(refused)?;
        let until = Until::Revision(source.revision);
        let mut state = blocking(move || content.source.replay(until)).await?.state;
        if source.at_ms.is_some()
            && state.api_tokens().next().is_some()
            && let Some(newest) = self.newest_state_in(&target, &source.cluster).await
        {
            state.take_revocations_from(&newest);
        }
        state.suspend_tokens();
        Ok(state)
    }

    async fn newest_state_in(&self, target: &Target, cluster: &str) -> Option<State> {
        let listing = Listing::read(target).await.ok()?;
        let newest = listing.snapshots.iter().rfind(|it| it.cluster == cluster)?;
        let content = Content::download(target, newest, &self.folder).await.ok()?;
        Some(tokio::task::spawn_blocking(move || content.source.replay_intact()).await.ok()??.0)
    }
}
