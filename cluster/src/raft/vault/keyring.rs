//! The data keys of this node, and their file beside log and state.
//!
//! The file has one copy of all data keys for each wrapping key, which is a key in `secret-keys`. So any one
//! of those opens it, and a rotation replaces only this file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_agent_api::reserve;
use serde::{Deserialize, Serialize};

use super::VaultError;
use crate::auth::cipher::Cipher;
use crate::auth::secret_keys::SecretKey;
use crate::auth::{AuthError, identity};
use crate::state::secret::Sealed;

pub(super) const FILE: &str = "keyring.json";

/// The content of the file.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    /// See [`Keyring::is_complete`].
    pub is_complete: bool,
    /// The names of the data keys.
    keys: Vec<String>,
    /// The data keys, one on each line.
    copies: Vec<Sealed>,
}

impl Stored {
    pub fn read(folder: &Path) -> Result<Option<Self>, VaultError> {
        match std::fs::read(folder.join(FILE)) {
            Ok(json) => serde_json::from_slice(&json).map(Some).map_err(|_| VaultError::Damaged),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(VaultError::Read(error)),
        }
    }

    fn data_keys(&self, wrapping: &SecretKey) -> Option<Vec<Arc<DataKey>>> {
        let copy = self.copies.iter().find(|copy| copy.key == wrapping.name())?;
        let text = String::from_utf8(wrapping.unseal("", FILE, copy)?).ok()?;
        let mut lines = text.lines();
        self.keys.iter().map(|name| DataKey::new(SecretKey::from_text(name, lines.next()?)?)).collect()
    }
}

#[derive(Debug)]
pub(super) struct DataKey {
    pub key: SecretKey,
    pub cipher: Cipher,
}

impl DataKey {
    fn new(key: SecretKey) -> Option<Arc<Self>> {
        Some(Arc::new(Self { cipher: key.cipher()?, key }))
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Keyring {
    /// The folder of log and state.
    pub folder: PathBuf,
    /// No file in that folder has a value in plain text.
    pub is_complete: bool,
    pub wrapping: Vec<SecretKey>,
    /// The newest is last. There is none before the first value, so such a node starts without any key.
    pub data: Vec<Arc<DataKey>>,
}

impl Keyring {
    pub fn open(folder: &Path, stored: Option<Stored>) -> Result<Self, VaultError> {
        let empty = Self { folder: folder.to_owned(), ..Self::default() };
        let Some(stored) = stored else { return Ok(empty) };
        let names = || stored.copies.iter().map(|copy| copy.key.clone());
        let wrapping: Vec<_> = names().filter_map(|name| empty.load(&name)).collect();
        let data = match wrapping.iter().find_map(|key| stored.data_keys(key)) {
            Some(data) => data,
            None if stored.keys.is_empty() => Vec::new(),
            None if wrapping.is_empty() => return Err(VaultError::Locked(names().collect())),
            None => return Err(VaultError::Damaged),
        };
        if wrapping.len() < stored.copies.len() {
            tracing::warn!("a key of this node's files is missing: copy secret-keys again for later backups");
        }
        Ok(Self { is_complete: stored.is_complete, wrapping, data, ..empty })
    }

    fn node_folder(&self) -> &Path {
        self.folder.parent().unwrap_or(&self.folder)
    }

    fn load(&self, name: &str) -> Option<SecretKey> {
        SecretKey::load(self.node_folder(), name)
    }

    pub fn wrapping_names(&self) -> Vec<String> {
        self.wrapping.iter().map(|key| key.name().to_owned()).collect()
    }

    /// Adds wrapping keys, as far as this node has them. Returns those that it has.
    pub fn add(&mut self, names: &[String]) -> Vec<SecretKey> {
        let found: Vec<_> = names.iter().filter_map(|name| self.load(name)).collect();
        let known = self.wrapping_names();
        self.wrapping.extend(found.iter().filter(|key| !known.iter().any(|it| it == key.name())).cloned());
        found
    }

    /// Makes the keys that the state names the wrapping keys. Others stay until one of them has arrived.
    pub fn follow(&mut self, named: &[String]) -> io::Result<()> {
        let found = self.add(named);
        // A first key of secrets disappears with its last secret, perhaps before an operator has copied it.
        if found.iter().any(|key| !key.is_first()) {
            let before = self.wrapping.len();
            self.wrapping.retain(|key| named.iter().any(|name| name == key.name()));
            // The replaced key and an older backup reveal the present data key.
            if self.wrapping.len() < before && !self.data.is_empty() {
                self.add_data_key()?;
            }
        }
        if found.is_empty() && (named.is_empty() || !self.data.is_empty()) {
            self.ensure_permanent_key()?;
        }
        Ok(())
    }

    /// Creates a wrapping key, unless this node has one that operators must not delete.
    fn ensure_permanent_key(&mut self) -> io::Result<()> {
        if !self.wrapping.iter().any(|key| key.is_permanent() && self.load(key.name()).is_some()) {
            let key = SecretKey::permanent().map_err(io::Error::other)?;
            self.write(|| key.store(self.node_folder()))?;
            tracing::info!(key = key.name(), "stored values have a new key; keep a copy of secret-keys");
            self.wrapping.push(key);
        }
        Ok(())
    }

    pub fn add_data_key(&mut self) -> io::Result<()> {
        if !self.wrapping.iter().any(|key| self.load(key.name()).is_some()) {
            self.ensure_permanent_key()?;
        }
        let key = SecretKey::after(self.data.last().map(|newest| newest.key.name()));
        self.data.push(key.ok().and_then(DataKey::new).ok_or_else(|| io::Error::other(AuthError::Random))?);
        Ok(())
    }

    /// Makes a change, which takes effect only once it is durable.
    pub fn change(&mut self, change: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let mut next = self.clone();
        change(&mut next)?;
        let summary = |ring: &Self| (ring.is_complete, ring.wrapping_names(), ring.data.len());
        if summary(&next) != summary(self) {
            next.store()?;
            *self = next;
        }
        Ok(())
    }

    fn store(&self) -> io::Result<()> {
        let text: String = self.data.iter().map(|data| data.key.reveal()).collect();
        let copies: Option<_> = self.wrapping.iter().map(|key| key.seal("", FILE, text.as_bytes())).collect();
        let json = serde_json::to_string(&Stored {
            is_complete: self.is_complete,
            keys: self.data.iter().map(|data| data.key.name().to_owned()).collect(),
            copies: copies.ok_or_else(|| io::Error::other(AuthError::Random))?,
        })?;
        self.write(|| identity::replace(&self.folder.join(FILE), &json))
    }

    /// Writes a file, also if the disk is full.
    fn write(&self, write: impl Fn() -> Result<(), AuthError>) -> io::Result<()> {
        reserve::write(self.node_folder(), || {
            write().map_err(|error| match &error {
                AuthError::File { source, .. } => io::Error::new(source.kind(), error),
                _ => io::Error::other(error),
            })
        })
    }
}
