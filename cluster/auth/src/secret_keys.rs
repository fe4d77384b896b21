//! The keys with which secrets are encrypted, and their folder.
//!
//! A key is in no log entry and no snapshot. Each one is a file, which nodes get from each other. Its name is
//! a number, by which newer keys sort after older ones, and a fingerprint, by which a node verifies a copy.

use std::fmt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blixard_agent_api::MemoryKey;
use blixard_api::ProjectStr;
use blixard_util::locks::ignore_poison;
use ring::hmac;

use super::cipher::{Cipher, random};
use super::{AuthError, hex, identity};
use crate::state::secret::{Sealed, SecretRecord};

/// Name of the folder in the node's state folder.
pub const FOLDER: &str = "secret-keys";
/// Digits of the number and of the fingerprint in the name of a key.
const DIGITS: (usize, usize) = (8, 16);

/// Held while a key is stored, because two writers of the same key would use the same temporary file.
static STORING: Mutex<()> = Mutex::new(());

/// A key.
#[derive(Clone)]
pub struct SecretKey {
    name: String,
    bytes: [u8; 32],
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({})", self.name)
    }
}

/// The number in the name of a key; `None` if the name has another form.
fn number(name: &str) -> Option<u32> {
    let (number, fingerprint) = name.split_once('-')?;
    let is_hex = name.bytes().filter(|byte| !byte.is_ascii_hexdigit()).count() == 1;
    number.parse().ok().filter(|_| is_hex && (number.len(), fingerprint.len()) == DIGITS)
}

/// Binds an encrypted value to its secret, so that it cannot be decrypted as that of another project.
fn context(project: &ProjectStr, name: &str) -> Vec<u8> {
    format!("{project}/{name}").into_bytes()
}

impl SecretKey {
    /// Creates a key that is newer than the one of this name.
    ///
    /// # Errors
    /// [`AuthError::Random`].
    pub fn after(newest: Option<&str>) -> Result<Self, AuthError> {
        Ok(Self::numbered(newest.and_then(number).unwrap_or(0).saturating_add(1), random()?))
    }

    /// Creates a key for a certificate authority, a node's files or backups. It has the number 0, which no
    /// key of secrets has, so that an operator who deletes old keys of secrets can tell it from them.
    ///
    /// # Errors
    /// [`AuthError::Random`].
    pub fn permanent() -> Result<Self, AuthError> {
        Ok(Self::numbered(0, random()?))
    }

    fn numbered(number: u32, bytes: [u8; 32]) -> Self {
        let unnamed = Self { name: String::new(), bytes };
        let fingerprint: String = hex(unnamed.derive("name", b"").as_ref()).chars().take(DIGITS.1).collect();
        Self { name: format!("{number:0width$}-{fingerprint}", width = DIGITS.0), bytes }
    }

    /// Reads the text of a key. `None` if it is not the key of this name.
    pub fn from_text(name: &str, text: &str) -> Option<Self> {
        let bytes = BASE64.decode(text.trim()).ok()?.try_into().ok()?;
        Some(Self::numbered(number(name)?, bytes)).filter(|key| key.name == name)
    }

    /// Reads the text of a key from [`Self::permanent`], whose name follows from it.
    pub fn permanent_from_text(text: &str) -> Option<Self> {
        Some(Self::numbered(0, BASE64.decode(text.trim()).ok()?.try_into().ok()?))
    }

    /// The key as text, for its file and for other members.
    pub fn reveal(&self) -> String {
        format!("{}\n", BASE64.encode(self.bytes))
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether it is from [`Self::permanent`].
    pub fn is_permanent(&self) -> bool {
        number(&self.name) == Some(0)
    }

    /// Whether it is a key of secrets that has replaced no other one.
    pub fn is_first(&self) -> bool {
        number(&self.name) == Some(1)
    }

    /// Derives a value for one purpose, so that no two algorithms use the same key.
    fn derive(&self, purpose: &str, data: &[u8]) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.bytes);
        hmac::sign(&key, &[purpose.as_bytes(), b"\0", data].concat())
    }

    /// Prepares it for encryption.
    pub fn cipher(&self) -> Option<Cipher> {
        Cipher::new(self.derive("cipher", b"").as_ref())
    }

    /// A digest of a value. Without the key it does not help to guess the value.
    pub fn digest(&self, value: &[u8]) -> Vec<u8> {
        self.derive("digest", value).as_ref().to_vec()
    }

    /// The key that clients get for the digests of an application. It reveals nothing about this one.
    pub fn for_application(&self, project: &ProjectStr, name: &str) -> String {
        format!("{}:{}", self.name, hex(self.derive("application", &context(project, name)).as_ref()))
    }

    /// The key that agents get for the saved memory of VMs. It reveals nothing about this one.
    pub fn for_memory(&self) -> Option<MemoryKey> {
        Some(MemoryKey {
            name: self.name.clone(),
            bytes: self.derive("memory", b"").as_ref().try_into().ok()?,
        })
    }

    /// Whether a text has the form of a key's name.
    pub fn is_name(text: &str) -> bool {
        number(text).is_some()
    }

    /// Encrypts the value of a secret. `None` if the operating system returns no random numbers.
    pub fn seal(&self, project: &ProjectStr, name: &str, value: &[u8]) -> Option<Sealed> {
        let data = self.cipher()?.seal(&context(project, name), value.to_vec()).ok()?;
        Some(Sealed { key: self.name.clone(), data: BASE64.encode(data) })
    }

    /// Decrypts the value of a secret. `None` if it was changed, or encrypted with another key.
    pub fn open(&self, secret: &SecretRecord) -> Option<Vec<u8>> {
        self.unseal(&secret.project, &secret.name, &secret.sealed)
    }

    /// Reverses [`Self::seal`].
    pub fn unseal(&self, project: &ProjectStr, name: &str, sealed: &Sealed) -> Option<Vec<u8>> {
        self.cipher()?.open(&context(project, name), BASE64.decode(&sealed.data).ok()?)
    }

    /// Loads a key from the state folder. `None` if its file is missing or damaged.
    pub fn load(state: &Path, name: &str) -> Option<Self> {
        // Only a name of this form is safe in a path.
        number(name)?;
        Self::from_text(name, &identity::read(&folder(state).join(name)).ok()?)
    }

    /// Stores the key durably. Only the node's user can read it.
    ///
    /// # Errors
    /// [`AuthError::File`].
    pub fn store(&self, state: &Path) -> Result<(), AuthError> {
        let _alone = ignore_poison(STORING.lock());
        let path = folder(state);
        let create = || std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
        blixard_agent_api::reserve::write(state, create)
            .and_then(|()| std::fs::File::open(state)?.sync_all())
            .map_err(|source| AuthError::File { path: path.clone(), source })?;
        identity::replace(&path.join(&self.name), &self.reveal())
    }
}

fn folder(state: &Path) -> PathBuf {
    state.join(FOLDER)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn record(project: &str, sealed: Sealed) -> SecretRecord {
        let (project, name) = (project.into(), "db".into());
        SecretRecord { project, name, generation: 1, revision: 1, created_at_ms: 0, updated_at_ms: 0, sealed }
    }

    #[test]
    fn a_value_can_be_decrypted_only_with_its_key_and_as_its_own_secret() {
        let key = SecretKey::after(None).unwrap();
        let sealed = key.seal("shop".into(), "db", b"value").unwrap();
        assert_ne!(key.seal("shop".into(), "db", b"value").unwrap(), sealed, "each has a nonce of its own");
        assert_eq!(key.open(&record("shop", sealed.clone())).unwrap(), b"value");
        assert_eq!(key.open(&record("other", sealed.clone())), None);
        assert_eq!(SecretKey::after(None).unwrap().open(&record("shop", sealed)), None);
    }

    #[test]
    fn a_stored_key_is_private_and_a_damaged_one_counts_as_missing() {
        let state = tempfile::tempdir().unwrap();
        let old = SecretKey::after(None).unwrap();
        let key = SecretKey::after(Some(old.name())).unwrap();
        assert!(key.name() > old.name());
        key.store(state.path()).unwrap();
        assert_eq!(SecretKey::load(state.path(), key.name()).unwrap().bytes, key.bytes);
        let file = state.path().join(FOLDER).join(key.name());
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(file, old.reveal()).unwrap();
        assert!(SecretKey::load(state.path(), key.name()).is_none());
    }
}
