//! The recovery key. It is the password of the cluster's repositories, and encrypts the secrets of targets.

use std::collections::BTreeMap;

use blixard_api::backup::RecoveryKey;
use blixard_api::endpoint;
use blixard_api::server::Finding;
use blixard_doctor::{WARNING, finding};

use crate::auth::secret_keys::{FOLDER, SecretKey};
use crate::errors::chain;
use crate::operations::{Api, Call, Failure, Operation, Replied, Reply};
use crate::state::backup::BackupCommand;
use crate::state::{Command, State};

/// The form in which operators keep a key, and restic takes it.
pub(super) fn password(key: &SecretKey) -> String {
    key.reveal().trim().to_owned()
}

/// The finding of `doctor` until the recovery key has been fetched.
pub(crate) fn reminder(state: &State) -> Option<Finding> {
    let found = "it was never fetched, so nothing opens the backups if the hosts are lost";
    let fix = "keep the output of `blixard backup key` outside the cluster";
    state.is_key_unfetched().then(|| finding("recovery key", WARNING, found, Some(fix)))
}

impl Api {
    /// The recovery key. The first call creates it.
    pub(crate) async fn recovery_key(&self) -> Result<SecretKey, Failure> {
        self.recovery_key_or(None).await
    }

    /// The same, but a cluster that has no key, or has lost this one, takes `offered`.
    pub(super) async fn recovery_key_or(&self, offered: Option<&SecretKey>) -> Result<SecretKey, Failure> {
        let named = || self.consensus.replica().state().recovery_key().map(str::to_owned);
        let name = named();
        if let Some(key) = offered.filter(|key| Some(key.name()) == name.as_deref()) {
            self.store_key(key.clone()).await?;
        }
        if let Some(key) = self.key_named(name.as_deref()).await {
            return Ok(key);
        }
        self.catch_up().await?;
        if named() == name && self.consensus.replica().state().backup_targets().next().is_none() {
            let new = offered.cloned().map_or_else(SecretKey::permanent, Ok);
            let new = new.map_err(|error| Failure::internal(chain(&error)))?;
            self.spread_key(&new).await?;
            let command = BackupCommand::NameKey { name: new.name().to_owned(), lost: name };
            self.propose(None, command.into()).await?;
        }
        let name = named();
        self.key_named(name.as_deref()).await.ok_or_else(|| {
            let name = name.unwrap_or_default();
            Failure::conflict(format!("no node that answers has the recovery key ({FOLDER}/{name})")).suggest(
                "start the other nodes, or add a target again with --key-file and your copy of the key",
            )
        })
    }

    /// Records that an operator has this key, if it is the recovery key. A failure only leaves the reminder.
    pub(crate) async fn note_fetched(&self, key: &SecretKey) {
        let news = {
            let state = self.consensus.replica().state();
            state.key_fetch_news().filter(|_| state.recovery_key() == Some(key.name()))
        };
        if let Some(command) = news {
            self.propose(None, command).await.ok();
        }
    }

    /// Whether all members know a command.
    pub(super) fn can_record(&self, command: &Command) -> bool {
        crate::state::upgrade::check(&self.consensus.replica().state(), command).is_ok()
    }

    async fn key_named(&self, name: Option<&str>) -> Option<SecretKey> {
        self.find_key(name?).await
    }
}

impl Operation for endpoint::ReadRecoveryKey {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<RecoveryKey> {
        let has_leader = cx.api.catch_up().await.is_ok();
        let own = cx.api.recovery_key().await?;
        let key = password(&own);
        let names: Vec<String> =
            cx.api.consensus.replica().state().backup_targets().map(|target| target.name.clone()).collect();
        let mut other_keys = BTreeMap::new();
        for name in names {
            let other = cx.api.open_backup_target(&name).await?.key;
            other_keys.extend((other != key).then_some((name, other)));
        }
        if has_leader {
            cx.api.note_fetched(&own).await;
        }
        Ok(Reply::new(RecoveryKey { key, other_keys }))
    }
}
