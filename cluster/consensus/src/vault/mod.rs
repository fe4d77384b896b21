//! Encrypts environment values and cloud-init data on their way to this node's files, and decrypts them on
//! their way back. The state in memory and the messages between members have the plain values.
//!
//! * `values`: which parts of the JSON are encrypted
//! * `format`: their stored form
//! * `keyring`: the keys
//! * `copies`: the keys in backups of the state
//! * `upgrade`: removes the plain text of a lower feature level from the files

mod copies;
mod format;
mod keyring;
pub(super) mod upgrade;
mod values;

use std::borrow::Cow;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;

use self::format::Parts;
use self::keyring::{DataKey, FILE, Keyring, Stored};
use super::file_names;
use crate::auth::secret_keys;

/// Why the keys of the stored values are not available.
#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    /// This node has none of the keys with these names.
    #[error(
        "cannot decrypt the stored environment values without the file {}raft/value-keys: \
         restore it with this node's user as its owner, or start a node that has it; if all copies are lost, \
         stop all nodes and run one of them once with --force-new-cluster --discard-encrypted-values",
        .0.iter().flat_map(|name| ["secret-keys/", name.as_str(), " or "]).collect::<String>()
    )]
    Locked(Vec<String>),
    /// The file of this key may exist, so its values are not given up.
    #[error(
        "cannot read the file secret-keys/{0}, so no value is discarded: make this node's user its owner"
    )]
    Unreadable(String, #[source] io::Error),
    /// The keyring does not hold what was written to it.
    #[error("the file raft/keyring.json is damaged")]
    Damaged,
    /// This file of the keyring cannot be read.
    #[error("cannot read the file raft/{0}")]
    Read(&'static str, #[source] io::Error),
}

/// The encryption of one member's files. The default has no keys and never encrypts.
#[derive(Debug, Default)]
pub struct Vault {
    keyring: Option<Mutex<Keyring>>,
    /// Values are encrypted. This and `has_plain_text` change only with the keyring locked.
    is_on: AtomicBool,
    has_plain_text: AtomicBool,
    /// Values that cannot be decrypted are read as lost.
    discards: bool,
}

impl Vault {
    /// Opens the keys of the log and state in this folder, with `secret-keys` beside it. Writes nothing.
    pub(crate) fn open(folder: &Path) -> Result<Self, VaultError> {
        let stored = Stored::read(folder)?;
        Ok(Self {
            is_on: stored.is_some().into(),
            keyring: Some(Mutex::new(Keyring::open(folder, stored)?)),
            has_plain_text: folder.join(file_names::LOG).exists().into(),
            discards: false,
        })
    }

    /// Like [`Self::open`], but missing keys are no error. Only a new incarnation of the cluster may be
    /// stored with it, because other members may still have the values.
    pub(super) fn discarding(folder: &Path) -> Result<Self, VaultError> {
        let vault = match Self::open(folder) {
            Err(VaultError::Locked(names)) => {
                for name in names {
                    match std::fs::read(folder.with_file_name(secret_keys::FOLDER).join(&name)) {
                        Err(error) if error.kind() != io::ErrorKind::NotFound => {
                            return Err(VaultError::Unreadable(name, error));
                        }
                        _ => {}
                    }
                }
                Self::default()
            }
            Err(VaultError::Damaged) => Self::default(),
            opened => opened?,
        };
        Ok(Self { discards: true, ..vault })
    }

    pub(super) fn discards(&self) -> bool {
        self.discards
    }

    /// Removes a keyring that cannot be opened. Call it when neither log nor state needs it.
    pub(super) fn end_discarding(&self, folder: &Path) -> io::Result<()> {
        if self.discards && self.keyring.is_none() {
            std::fs::remove_file(folder.join(FILE))?;
            std::fs::File::open(folder)?.sync_all()?;
        }
        Ok(())
    }

    /// Whether this folder has a log and a state that may contain values in plain text.
    pub fn may_have_plain_text(folder: &Path) -> bool {
        let is_complete = || Stored::read(folder).ok().flatten().is_some_and(|stored| stored.is_complete);
        folder.join(file_names::STATE).exists() && !is_complete()
    }

    fn keyring(&self) -> Option<MutexGuard<'_, Keyring>> {
        self.keyring.as_ref().map(|keyring| ignore_poison(keyring.lock()))
    }

    fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Protects the data keys with the keys that the state names.
    pub fn follow(&self, named: &[String]) -> io::Result<()> {
        let Some(mut keyring) = self.keyring() else { return Ok(()) };
        if !self.is_on() && keyring.data.is_empty() {
            // The first value may follow the new level at once. The file is written then.
            keyring.wrapping.retain(|key| named.iter().any(|name| name == key.name()));
            keyring.add(named);
            return Ok(());
        }
        keyring.change(|keyring| keyring.follow(named))
    }

    /// Protects the data keys with these keys of another node too.
    pub fn share(&self, names: &[String]) -> io::Result<()> {
        let Some(mut keyring) = self.keyring() else { return Ok(()) };
        keyring.change(|keyring| {
            keyring.add(names);
            Ok(())
        })
    }

    /// The names of the keys of which each one opens this node's files.
    pub fn wrapping_keys(&self) -> Vec<String> {
        self.keyring().map(|keyring| keyring.wrapping_names()).unwrap_or_default()
    }

    /// The folder, if its files still have to be migrated.
    fn unmigrated(&self) -> Option<PathBuf> {
        let keyring = self.keyring()?;
        (self.is_on() && !keyring.is_complete).then(|| keyring.folder.clone())
    }

    /// The key for a value that is about to be stored; `None` if it is stored in plain text.
    fn key_for_sealing(&self) -> io::Result<Option<Arc<DataKey>>> {
        let Some(mut keyring) = self.keyring() else { return Ok(None) };
        if !self.is_on() {
            self.has_plain_text.store(true, Ordering::Relaxed);
            return Ok(None);
        }
        if keyring.data.is_empty() {
            keyring.change(Keyring::add_data_key)?;
        }
        Ok(keyring.data.last().cloned())
    }

    /// The stored form of this JSON. What is encrypted already stays as it is.
    pub(super) fn seal<'a>(&self, json: impl Into<Cow<'a, [u8]>>) -> io::Result<Cow<'a, [u8]>> {
        let json = json.into();
        if self.keyring.is_none() || Parts::of(&json).is_some() {
            return Ok(json);
        }
        let places = values::find(&json);
        if places.is_empty() {
            return Ok(json);
        }
        let Some(data) = self.key_for_sealing()? else { return Ok(json) };
        format::seal(data.key.name(), &data.cipher, &json, &places).map(Cow::Owned)
    }

    /// Reverses [`Self::seal`]. Its error counts as damage.
    pub(super) fn unseal<'a>(&self, stored: &'a [u8]) -> io::Result<Cow<'a, [u8]>> {
        let Some(parts) = Parts::of(stored) else { return Ok(stored.into()) };
        match self.key_of(&parts).and_then(|data| parts.open(&data.cipher)) {
            Some(json) => Ok(json.into()),
            None if self.discards => Ok(parts.without_values().into()),
            None => Err(no_key()),
        }
    }

    /// Checks whether the key for [`Self::unseal`] is there.
    pub(super) fn check(&self, stored: &[u8]) -> io::Result<()> {
        let has_key = Parts::of(stored).is_none_or(|parts| self.key_of(&parts).is_some());
        if has_key || self.discards { Ok(()) } else { Err(no_key()) }
    }

    fn key_of(&self, parts: &Parts<'_>) -> Option<Arc<DataKey>> {
        self.keyring()?.data.iter().rfind(|data| data.key.name().as_bytes() == parts.key).cloned()
    }
}

fn no_key() -> io::Error {
    io::Error::other(redb::Error::Corrupted(format!("no key in {FILE} decrypts a stored value")))
}

fn set_complete(keyring: &mut Keyring, is_complete: bool) -> io::Result<()> {
    keyring.change(|keyring| {
        keyring.is_complete = is_complete;
        Ok(())
    })
}

#[cfg(test)]
mod tests;
