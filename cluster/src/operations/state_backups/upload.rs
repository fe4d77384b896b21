//! Stores this node's backups of the state in the default target.

use std::collections::BTreeSet;

use blixard_api::VmId;
use blixard_backup_api::ErrorKind;

use super::snapshots::{self, Content, Listed, Listing, Origin, REPOSITORY};
use super::{blocking, refused};
use crate::auth::secret_keys::{self, SecretKey};
use crate::operations::backups::worker;
use crate::operations::{Api, Failure};
use crate::raft::archive::{self, Bases, Series, Source};
use crate::state::state_backup::{StateBackupCommand, Stored};

/// Most periods that the state records.
const PERIODS_MAX: usize = 100;

impl Api {
    /// The newest local series with all applied entries. One that is damaged gets a successor.
    pub(super) async fn sound_series(&self) -> Result<Source, Failure> {
        let update = |bases| self.consensus.back_up_locally(&self.folder, bases, &self.stop);
        // A series that is due for a successor still serves if the disk has no room for that.
        let (series, _) = match update(Bases::Never).await {
            Ok(extended) => extended,
            Err(_) => update(Bases::IfDue).await.map_err(refused)?,
        };
        match self.verified(series).await {
            Ok(source) => return Ok(source),
            Err(failure) => tracing::warn!("{}; copying the state again", failure.body.message),
        }
        self.verified(update(Bases::Always).await.map_err(refused)?.0).await
    }

    async fn verified(&self, series: Series) -> Result<Source, Failure> {
        let folder = self.folder.clone();
        blocking(move || series.open(&folder).and_then(|source| source.verify().map(|()| source))).await
    }

    /// Stores the state in the default target, and records the result.
    pub(crate) async fn upload_state(&self) -> Result<(), Failure> {
        // A half restored state, or that of a trial, must not look like the backup of a further cluster.
        if self.consensus.replica().state().import().is_some() {
            return Err(Failure::conflict(
                "the state is not stored in its target until the restore is finished",
            )
            .suggest("blixard cluster restore status"));
        }
        let Err(failure) = self.try_upload().await else { return Ok(()) };
        let problem = failure.clone().reason();
        let known = self.consensus.replica().state().state_backup().and_then(|it| it.problem.clone());
        if known.as_ref() != Some(&problem) {
            tracing::warn!("cannot store the cluster's state in its target: {problem}");
            self.propose(None, StateBackupCommand::NotStored(problem).into()).await.ok();
        }
        Err(failure)
    }

    async fn try_upload(&self) -> Result<(), Failure> {
        let record = self.consensus.replica().state().backup_target(None)?.clone();
        let (name, target_created_at_ms) = (record.name.clone(), record.created_at_ms);
        let (cluster, target) = (self.cluster_in_targets().await?, self.open_backup_target(&name).await?);
        let origin =
            Origin { target: name.clone(), recovery_key: self.recovery_key().await?.name().to_owned() };
        let mut own = Listing::read(&target).await?.snapshots;
        own.retain(|snapshot| snapshot.cluster == cluster);
        let newest = self.sound_series().await?;
        let revision = newest.head.revision();
        let (keys, lacking) = self.all_keys().await?;
        for source in self.ended_since(&own, &newest).await?.into_iter().chain([newest]) {
            let content = Content { source, origin: origin.clone(), keys: keys.clone() };
            own.push(content.save(&target, &cluster, &self.node_name).await.map_err(refused)?);
        }
        let expired = snapshots::expired(&own, self.consensus.clock().now_ms());
        own.retain(|snapshot| !expired.contains(&snapshot.id));
        let mut periods = archive::merged(own.iter().map(|snapshot| snapshot.period));
        periods.drain(..periods.len().saturating_sub(PERIODS_MAX));
        let removal =
            if expired.is_empty() { Ok(()) } else { worker().remove(&target, REPOSITORY, &expired).await };
        let stored = Stored {
            target: name,
            target_created_at_ms,
            at_ms: self.consensus.clock().now_ms(),
            revision,
            periods,
        };
        self.propose(None, StateBackupCommand::Stored(stored).into()).await?;
        if let Some(name) = lacking {
            let text =
                format!("the state was stored without the key {name} of its secrets, which no node has");
            return Err(Failure::conflict(text).suggest("blixard secret ls shows the secrets to set again"));
        }
        // The next upload removes them if another program has the lock now.
        removal.or_else(|error| if error.kind == ErrorKind::Locked { Ok(()) } else { Err(error.into()) })
    }

    /// The id by which targets know this cluster. The first call chooses it.
    pub(crate) async fn cluster_in_targets(&self) -> Result<String, Failure> {
        let known = || self.consensus.replica().state().id_in_targets().map(str::to_owned);
        if known().is_none() {
            let id = VmId::from_parts(self.consensus.clock().now_ms(), rand::random()).to_string();
            self.propose(None, StateBackupCommand::Name(id).into()).await?;
        }
        known().ok_or_else(|| Failure::internal("the cluster has no id for its backups"))
    }

    /// The older series with times that are later than all in the target.
    async fn ended_since(&self, stored: &[Listed], newest: &Source) -> Result<Vec<Source>, Failure> {
        let Some(last) = stored.last() else { return Ok(Vec::new()) };
        let mut sources = Vec::new();
        for series in self.own_series().await?.0 {
            let is_new = series.head.as_ref().is_ok_and(|head| {
                // After a restore, the series of the replaced state are not this cluster's past.
                head.id != newest.head.id
                    && head.incarnation == newest.head.incarnation
                    && head.period.until_ms > last.period.until_ms
            });
            if is_new {
                // A damaged one leaves a gap, which the periods show.
                sources.extend(self.verified(series).await.ok());
            }
        }
        Ok(sources)
    }

    /// All keys of this node, also those that only earlier times need, and a key of secrets that is lost.
    async fn all_keys(&self) -> Result<(Vec<SecretKey>, Option<String>), Failure> {
        let named: BTreeSet<String> =
            self.consensus.replica().state().secret_keys().into_iter().map(str::to_owned).collect();
        let mut lacking = None;
        for name in named {
            if self.find_key(&name).await.is_none() {
                lacking = Some(name);
            }
        }
        let folder = self.folder.clone();
        let keys = blocking(move || {
            let mut keys = Vec::new();
            for entry in std::fs::read_dir(folder.join(secret_keys::FOLDER))? {
                keys.extend(entry?.file_name().to_str().and_then(|name| SecretKey::load(&folder, name)));
            }
            Ok(keys)
        });
        Ok((keys.await?, lacking))
    }
}
