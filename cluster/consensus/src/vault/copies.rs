//! The data keys in backups of the state.

use std::io;
use std::path::Path;
use std::sync::Mutex;

use super::keyring::{DataKey, FILE, Keyring, Stored};
use super::{Vault, VaultError};
use crate::auth::identity;
use crate::auth::secret_keys::SecretKey;

impl Vault {
    /// Copies the file with the wrapped data keys to another folder. A copy of other data keys stays, because
    /// it belongs to files that this member has replaced.
    pub(crate) fn copy_keyring(&self, to: &Path) -> io::Result<()> {
        let Some(folder) = self.keyring().map(|keyring| keyring.folder.clone()) else { return Ok(()) };
        let present = match std::fs::read_to_string(folder.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            text => text?,
        };
        let copy = std::fs::read_to_string(to.join(FILE)).unwrap_or_default();
        if copy == present {
            return Ok(());
        }
        let keys = serde_json::from_str::<Stored>(&present)?.keys;
        if serde_json::from_str::<Stored>(&copy).is_ok_and(|copy| !keys.starts_with(&copy.keys)) {
            return Ok(());
        }
        identity::replace(&to.join(FILE), &present).map_err(io::Error::other)
    }

    /// Opens such a copy with the keys in a node's folder, and returns its data keys.
    pub(crate) fn copied_keys(copy: &Path, state: &Path) -> Result<Vec<SecretKey>, VaultError> {
        let keyring = Keyring::open(&state.join("raft"), Stored::read(copy)?)?;
        Ok(keyring.data.iter().map(|data| data.key.clone()).collect())
    }

    /// A vault that only decrypts, with these data keys.
    pub(crate) fn for_reading(keys: &[SecretKey]) -> Self {
        let data = keys.iter().cloned().filter_map(DataKey::new).collect();
        Self { keyring: Some(Mutex::new(Keyring { data, ..Keyring::default() })), ..Self::default() }
    }
}
