//! The backups that `blixard-node --restore` reads: those in the node's folder, or those in a target.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{bail, ensure};
use blixard_api::state_backup::Period;
use blixard_backup_api::Target;

use super::RestoreOptions;
use crate::auth::identity::Identity;
use crate::auth::secret_keys::SecretKey;
use crate::operations::state_backups::snapshots::{Content, Listing};
use crate::raft::FIRST_NODE;
use crate::raft::archive::{self, Head, Series, Source, moment};
use crate::state::{NodeId, State};

pub(super) enum Backups {
    /// The newest is last. The text says why a still newer one cannot be read.
    Local(Vec<(Series, Period)>, Option<String>),
    Remote(Box<Target>, Listing),
}

impl Backups {
    pub async fn list(
        state: &Path,
        options: &RestoreOptions,
        identity: Option<&Identity>,
    ) -> anyhow::Result<Self> {
        if let Some(target) = options.target()? {
            let listing = Listing::read(&target).await?.of_cluster(options.cluster.as_deref())?;
            return Ok(Self::Remote(Box::new(target), listing));
        }
        let all = archive::list(state)?;
        let damage = all.last().and_then(|series| series.head.clone().err());
        let cluster = identity.map(|identity| identity.cluster.as_str());
        let is_founder = identity.is_none_or(|identity| identity.node == FIRST_NODE);
        let own = all.into_iter().filter_map(|series| {
            let period =
                series.head.as_ref().ok().filter(|head| head.belongs_to(cluster, is_founder))?.period;
            Some((series, period))
        });
        let own: Vec<_> = own.collect();
        match damage {
            Some(damage) if own.is_empty() => bail!(damage),
            None if own.is_empty() => bail!(
                "{} has no backup of this cluster's state; --from PLACE reads those in a target",
                state.join(archive::FOLDER).display()
            ),
            damage => Ok(Self::Local(own, damage)),
        }
    }

    pub fn periods(&self) -> Vec<Period> {
        match self {
            Self::Local(all, _) => archive::merged(all.iter().map(|(_, period)| *period)),
            Self::Remote(_, listing) => archive::merged(listing.snapshots.iter().map(|it| it.period)),
        }
    }

    /// The newest state that can be read, its voters, and whether no later backup is damaged.
    pub async fn latest(&self, state: &Path) -> Option<(State, BTreeSet<NodeId>, bool)> {
        let (count, mut is_newest) = match self {
            Self::Local(all, damage) => (all.len(), damage.is_none()),
            Self::Remote(_, listing) => (listing.snapshots.len(), listing.unreadable == 0),
        };
        for position in (0..count).rev() {
            let source = match self {
                Self::Local(all, _) => all.get(position)?.0.open(state),
                Self::Remote(target, listing) => {
                    Content::download(target, listing.snapshots.get(position)?, state)
                        .await
                        .map(|it| it.source)
                }
            };
            if let Ok(source) = source
                && let Some((state, is_whole)) = source.replay_intact()
            {
                return Some((state, source.head.voters, is_newest && is_whole));
            }
            is_newest = false;
        }
        None
    }

    /// The backup for a time, and the keys of secrets that it brings.
    pub async fn open(&self, state: &Path, at_ms: Option<u64>) -> anyhow::Result<(Source, Vec<SecretKey>)> {
        match self {
            Self::Local(all, damage) => {
                let (series, period) = archive::choose(all, |(_, period)| *period, at_ms)?;
                let heads = || all.iter().filter_map(|(series, _)| series.head.as_ref().ok());
                let is_new_cluster = |newest: &Head| {
                    !newest.is_of_restored_state()
                        && heads().any(|head| head.incarnation != newest.incarnation)
                };
                ensure!(
                    at_ms.is_some() || !heads().next_back().is_some_and(is_new_cluster),
                    "the newest backup is of a new cluster, which a node creates when it starts without the folder \
                     raft; choose a time from --list-backups with --at"
                );
                if let Some(damage) = damage {
                    ensure!(
                        at_ms.is_some_and(|at_ms| at_ms <= period.until_ms),
                        "{damage}; to restore the newest intact one, add --at {}",
                        moment(period.until_ms)
                    );
                }
                Ok((series.open(state)?, Vec::new()))
            }
            Self::Remote(target, listing) => {
                let content = Content::download(target, listing.choose(at_ms)?, state).await?;
                Ok((content.source, content.keys))
            }
        }
    }
}
