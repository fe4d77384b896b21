//! The backups of the cluster's state. `raft/archive/` has the local ones.
//!
//! * `snapshots`: their form in a target, and which one has a time
//! * `upload`: stores them in the default target
//! * `import`: begins the restore of another cluster into this one
//! * `content`: brings back its images and kernels

mod content;
mod import;
pub(crate) mod snapshots;
mod upload;

use blixard_api::endpoint;
use blixard_api::state_backup::{StateBackups, StateCopies};

use super::options::Freshness;
use super::progress::Step;
use super::{Api, Call, Context, Failure, Operation, Replied, Reply};
use crate::raft::FIRST_NODE;
use crate::raft::archive::{self, Bases};
use crate::state::Resource;
use crate::state::state_backup::StateBackupRefusal;

/// The times up to which the backups have every change, in milliseconds of Unix time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GoodAt {
    pub local: u64,
    /// Absent without a default target.
    pub remote: Option<u64>,
}

/// How current the backups of the state are. It is the present time while nothing has changed since.
pub(crate) fn good_at_ms(api: &Api) -> GoodAt {
    let (local, _) = api.consensus.local_backup_status();
    let state = api.consensus.replica().state();
    let remote = state.backup_target(None).ok().map(|target| match state.stored_state() {
        Some(_) if state.is_stored() => api.consensus.clock().now_ms(),
        Some(stored) => stored.at_ms,
        None => target.created_at_ms,
    });
    GoodAt { local, remote }
}

/// Runs work on files of backups, which blocks.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let ended = tokio::task::spawn_blocking(work).await;
    ended.map_err(|error| Failure::internal(error.to_string()))?.map_err(refused)
}

pub(crate) fn refused(error: anyhow::Error) -> Failure {
    Failure::conflict(format!("{error:#}"))
}

impl Api {
    /// The readable local series of this cluster, the oldest first, and why another one cannot be read.
    async fn own_series(&self) -> Result<(Vec<archive::Series>, Option<String>), Failure> {
        let folder = self.folder.clone();
        let mut all = blocking(move || archive::list(&folder)).await?;
        let damage = all.iter().rev().find_map(|series| series.head.clone().err());
        let cluster = self.consensus.replica().state().trust().map(|trust| trust.cluster.clone());
        let is_founder = self.consensus.node() == FIRST_NODE;
        all.retain(|it| it.head.as_ref().is_ok_and(|head| head.belongs_to(cluster.as_deref(), is_founder)));
        Ok((all, damage))
    }

    async fn state_backups(&self) -> Replied<StateBackups> {
        let (series, damage) = self.own_series().await?;
        let heads = || series.iter().filter_map(|series| series.head.as_ref().ok());
        let problem = self.consensus.local_backup_status().1.or(damage);
        let state = self.consensus.replica().state();
        let is_current = |head: &archive::Head| {
            (head.incarnation, head.revision()) == (state.incarnation(), state.revision())
        };
        let local = StateCopies {
            name: self.node_name.clone(),
            periods: archive::merged(heads().map(|head| head.period)),
            current: heads().next_back().is_some_and(is_current),
            problem,
        };
        let (record, stored) = (state.state_backup(), state.stored_state());
        let remote = state.backup_target(None).ok().map(|target| StateCopies {
            name: target.name.clone(),
            periods: stored.map(|stored| stored.periods.clone()).unwrap_or_default(),
            current: state.is_stored(),
            problem: record.and_then(|record| record.problem.clone()),
        });
        let cluster = record.and_then(|record| record.cluster.clone());
        Ok(Reply::at(state.revision(), StateBackups { local, remote, cluster }))
    }
}

impl Operation for endpoint::ListStateBackups {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<StateBackups> {
        cx.api.at_least(freshness).await?;
        cx.api.state_backups().await
    }
}

impl Operation for endpoint::BackUpState {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<StateBackups> {
        cx.api.remembered(cx.key(&[])?, Box::pin(back_up(cx))).await
    }
}

async fn back_up(cx: &Context) -> Replied<StateBackups> {
    let api = &cx.api;
    api.check_now(cx.expected()?, Resource::Cluster).await?;
    let _step = api.controls.progress.enter(Step::UseTarget);
    api.catch_up().await?;
    if api.consensus.replica().state().backup_target(None).is_ok() {
        api.upload_state().await?;
        // The report of the upload is a change too.
        api.consensus.back_up_locally(&api.folder, Bases::IfDue, &api.stop).await.map_err(refused)?;
    } else {
        api.sound_series().await?;
    }
    api.state_backups().await
}

impl From<StateBackupRefusal> for Failure {
    fn from(refusal: StateBackupRefusal) -> Self {
        let failure = Self::conflict(refusal.to_string());
        match refusal {
            StateBackupRefusal::NotEmpty(_) => failure.suggest(
                "use newly installed hosts; blixard backup restore brings single VMs into a cluster that is in use",
            ),
            StateBackupRefusal::OtherImport => {
                failure.suggest("repeat the command as it was, or begin again on newly installed hosts")
            }
            StateBackupRefusal::Conflict { .. } => {
                failure.suggest("change this cluster first; blixard cluster mesh sets the range and ports of the mesh")
            }
            StateBackupRefusal::Outdated => failure,
        }
    }
}
