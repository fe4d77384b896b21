//! The data keys of this node, and their file beside log and state.
//!
//! The file has one copy of all data keys for each wrapping key, which is a key in `secret-keys`. So any one
//! of those opens it, and a rotation replaces only this file.
//!
//! A second file has the data keys in plain text, so that a copy of the folder needs no other key. A backup
//! that leaves out this file does not reveal the values.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::ProjectStr;
use serde::{Deserialize, Serialize};

use super::VaultError;
use crate::auth::cipher::Cipher;
use crate::auth::secret_keys::SecretKey;
use crate::auth::{AuthError, identity};
use crate::state::secret::Sealed;

pub(super) const FILE: &str = "keyring.json";
pub(super) const PLAIN_FILE: &str = "value-keys";

/// The content of the file.
#[derive(Serialize, Deserialize)]
pub(super) struct Stored {
    /// See [`Keyring::is_complete`].
    pub is_complete: bool,
    /// The names of the data keys.
    pub keys: Vec<String>,
    /// The data keys, one on each line.
    copies: Vec<Sealed>,
}

impl Stored {
    pub fn read(folder: &Path) -> Result<Option<Self>, VaultError> {
        match std::fs::read(folder.join(FILE)) {
            Ok(json) => serde_json::from_slice(&json).map(Some).map_err(|_| VaultError::Damaged),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(VaultError::Read(FILE, error)),
        }
    }

    fn data_keys(&self, wrapping: &SecretKey) -> Option<Vec<Arc<DataKey>>> {
        let copy = self.copies.iter().find(|copy| copy.key == wrapping.name())?;
        self.parse(&wrapping.unseal(ProjectStr::NONE, FILE, copy)?)
    }

    /// The data keys from [`PLAIN_FILE`]. `None` if it is missing or has other keys.
    fn plain_keys(&self, folder: &Path) -> Result<Option<Vec<Arc<DataKey>>>, VaultError> {
        match std::fs::read(folder.join(PLAIN_FILE)) {
            Ok(text) => Ok(self.parse(&text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(VaultError::Read(PLAIN_FILE, error)),
        }
    }

    fn parse(&self, text: &[u8]) -> Option<Vec<Arc<DataKey>>> {
        let mut lines = std::str::from_utf8(text).ok()?.lines();
        self.keys.iter().map(|name| DataKey::new(SecretKey::from_text(name, lines.next()?)?)).collect()
    }
}

#[derive(Debug)]
pub(super) struct DataKey {
    pub key: SecretKey,
    pub cipher: Cipher,
}

impl DataKey {
    pub fn new(key: SecretKey) -> Option<Arc<Self>> {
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
            None => match stored.plain_keys(folder)? {
                Some(data) => data,
                None if wrapping.is_empty() => return Err(VaultError::Locked(names().collect())),
                None => return Err(VaultError::Damaged),
            },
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
            key.store(self.node_folder()).map_err(io::Error::other)?;
            tracing::info!(key = key.name(), "stored values have a new key; keep a copy of secret-keys");
            self.wrapping.push(key);
        }
        Ok(())
    }

    pub fn add_data_key(&mut self) -> io::Result<()> {
        // An error would stop the log. The plain file has the data key, and `follow` tries again.
        if !self.wrapping.iter().any(|key| self.load(key.name()).is_some())
            && let Err(error) = self.ensure_permanent_key()
        {
            tracing::warn!(%error, "cannot create a key in secret-keys, so backups need raft/value-keys");
        }
        let key = SecretKey::after(self.data.last().map(|newest| newest.key.name()));
        self.data.push(key.ok().and_then(DataKey::new).ok_or_else(|| io::Error::other(AuthError::Random))?);
        Ok(())
    }

    /// Makes a change, which takes effect only once it is durable.
    pub fn change(&mut self, change: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let mut next = self.clone();
        change(&mut next)?;
        // Keys are only appended, so after a crash the new plain file still opens the old keyring.
        next.store_plain()?;
        let summary = |ring: &Self| (ring.is_complete, ring.wrapping_names(), ring.data.len());
        if summary(&next) != summary(self) {
            next.store()?;
            *self = next;
        }
        Ok(())
    }

    fn data_text(&self) -> String {
        self.data.iter().map(|data| data.key.reveal()).collect()
    }

    /// Compares with the file itself, because a restored backup may lack it.
    fn store_plain(&self) -> io::Result<()> {
        let (path, text) = (self.folder.join(PLAIN_FILE), self.data_text());
        if text.is_empty() || std::fs::read_to_string(&path).is_ok_and(|stored| stored == text) {
            return Ok(());
        }
        identity::replace(&path, &text).map_err(io::Error::other)
    }

    fn store(&self) -> io::Result<()> {
        let text = self.data_text();
        let copies: Option<_> =
            self.wrapping.iter().map(|key| key.seal(ProjectStr::NONE, FILE, text.as_bytes())).collect();
        let json = serde_json::to_string(&Stored {
            is_complete: self.is_complete,
            keys: self.data.iter().map(|data| data.key.name().to_owned()).collect(),
            copies: copies.ok_or_else(|| io::Error::other(AuthError::Random))?,
        })?;
        identity::replace(&self.folder.join(FILE), &json).map_err(io::Error::other)
    }
}
