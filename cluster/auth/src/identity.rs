//! The folder with this node's identity: its number and cluster, its key, its certificate, and the
//! authorities that it trusts.
//!
//! | file | what |
//! |---|---|
//! | `node.json` | [`Identity`]; written last, so if it exists, the others do too |
//! | `node.key` | the Ed25519 key, PKCS#8, mode 0600; while it is being replaced, the new and the old one |
//! | `node.crt` | its certificate |
//! | `authorities.crt` | the trusted authorities |

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use blixard_agent_api::reserve;
use blixard_util::file;
use rcgen::{KeyPair, PKCS_ED25519, PublicKeyData};
use serde::{Deserialize, Serialize};

use super::certificate::certified_key;
use super::{AuthError, hex};
use crate::state::NodeId;

/// Largest file of an identity in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Which node this is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Id of the cluster.
    pub cluster: String,
    /// Number of this node in it.
    pub node: NodeId,
    /// Address at which other nodes and users reach this node.
    pub address: SocketAddr,
    /// Address to listen on for them.
    pub bind: SocketAddr,
    /// Certificate and authorities are from this version of the trust, or a newer one. 0 if unknown.
    #[serde(default)]
    pub trust_version: u64,
    /// Addresses of the other members. Absent until this node has become a member. From then on, an empty log
    /// means that data was lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub others: Option<BTreeMap<NodeId, SocketAddr>>,
    /// Only on a host behind NAT: the members that it asks for the relays until it has the state.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub contacts: BTreeMap<NodeId, SocketAddr>,
}

impl Identity {
    /// Whether other nodes reach this one only through `blixard-link`, and not at its `address`.
    pub fn is_behind_nat(&self) -> bool {
        !self.contacts.is_empty()
    }
}

/// An identity with its key and certificates.
#[derive(Clone)]
pub struct Keys {
    /// Which node.
    pub identity: Identity,
    /// Its key, PEM.
    pub key_pem: String,
    /// Its certificate, PEM.
    pub certificate_pem: String,
    /// Trusted authorities, PEM.
    pub authorities_pem: String,
}

/// Creates a key. Returns it (PEM) and its public half in hexadecimal.
///
/// # Errors
/// See [`AuthError`].
pub fn new_key() -> Result<(String, String), AuthError> {
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let public = hex(key.der_bytes());
    Ok((key.serialize_pem(), public))
}

/// Returns the public half of a key in hexadecimal.
///
/// # Errors
/// See [`AuthError`].
pub fn public_key(key_pem: &str) -> Result<String, AuthError> {
    Ok(hex(KeyPair::from_pem(key_pem)?.der_bytes()))
}

/// Returns the key in this file that belongs to the certificate. A single key is returned without a check.
fn key_of(keys_pem: &str, certificate_pem: &str) -> Result<String, AuthError> {
    const END: &str = "-----END PRIVATE KEY-----\n";
    if keys_pem.matches(END).count() < 2 {
        return Ok(keys_pem.to_owned());
    }
    let certified = certified_key(certificate_pem)?;
    let mut keys = keys_pem.split_inclusive(END);
    let found = keys.find(|key| public_key(key).is_ok_and(|public| public == certified));
    found
        .map(str::to_owned)
        .ok_or_else(|| AuthError::Foreign("no key in node.key belongs to the certificate".into()))
}

fn folder(state: &Path) -> PathBuf {
    state.join("identity")
}

fn next_folder(state: &Path) -> PathBuf {
    state.join("identity.next")
}

impl Keys {
    /// Loads the identity from the state folder, if there is one.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn load(state: &Path) -> Result<Option<Self>, AuthError> {
        let folder = folder(state);
        let path = folder.join("node.json");
        if !path.exists() {
            return Ok(None);
        }
        let identity = serde_json::from_str(&read(&path)?)
            .map_err(|error| AuthError::Damaged { path, reason: error.to_string() })?;
        let certificate_pem = read(&folder.join("node.crt"))?;
        Ok(Some(Self {
            identity,
            key_pem: key_of(&read(&folder.join("node.key"))?, &certificate_pem)?,
            certificate_pem,
            authorities_pem: read(&folder.join("authorities.crt"))?,
        }))
    }

    /// Stores the identity. Each file is replaced atomically, `node.json` last. After a crash in between, key
    /// and certificate still belong together.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn store(&self, state: &Path) -> Result<(), AuthError> {
        self.store_in(folder(state))
    }

    /// Stores this identity for the next start, at which the node leaves its present cluster.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn store_next(&self, state: &Path) -> Result<(), AuthError> {
        self.store_in(next_folder(state))
    }

    /// Switches to the identity that was stored for the next start, if there is one. `leave` removes what
    /// belongs to the present cluster. After a crash in between, it is called again.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn take_next(state: &Path, leave: impl FnOnce() -> std::io::Result<()>) -> Result<(), AuthError> {
        let next = next_folder(state);
        if !next.join("node.json").exists() {
            return Ok(());
        }
        let wrong = |source| AuthError::File { path: next.clone(), source };
        leave().map_err(wrong)?;
        Self::forget(state)?;
        std::fs::rename(&next, folder(state)).map_err(wrong)?;
        File::open(state).and_then(|f| f.sync_all()).map_err(wrong)
    }

    fn store_in(&self, folder: PathBuf) -> Result<(), AuthError> {
        std::fs::create_dir_all(&folder)
            .and_then(|()| file::sync_folder_of(&folder))
            .map_err(|source| AuthError::File { path: folder.clone(), source })?;
        let path = folder.join("node.json");
        let identity = serde_json::to_string_pretty(&self.identity)
            .map_err(|error| AuthError::Damaged { path: path.clone(), reason: error.to_string() })?;
        let key = folder.join("node.key");
        let old = read(&key).ok().filter(|old| *old != self.key_pem);
        replace(&key, &[self.key_pem.as_str(), old.as_deref().unwrap_or_default()].concat())?;
        replace(&folder.join("authorities.crt"), &self.authorities_pem)?;
        replace(&folder.join("node.crt"), &self.certificate_pem)?;
        if old.is_some() {
            // The old key is removed only now, because the old certificate is gone from the folder.
            replace(&key, &self.key_pem)?;
        }
        replace(&path, &identity)
    }

    /// Removes the identity.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn forget(state: &Path) -> Result<(), AuthError> {
        let path = folder(state);
        match std::fs::remove_dir_all(&path) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(AuthError::File { path, source })
            }
            _ => Ok(()),
        }
    }
}

/// Reads a file of at most 1 MiB.
///
/// # Errors
/// [`AuthError::File`].
pub fn read(path: &Path) -> Result<String, AuthError> {
    let mut text = String::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text))
        .map_err(|source| AuthError::File { path: path.to_owned(), source })?;
    Ok(text)
}

/// Replaces a file atomically and durably, also on a full disk. Only its owner can read it.
///
/// # Errors
/// [`AuthError::File`].
pub fn replace(path: &Path, text: &str) -> Result<(), AuthError> {
    reserve::write(path.parent().unwrap_or(path), || file::replace(path, 0o600, text.as_bytes()))
        .map_err(|source| AuthError::File { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::authority;

    #[test]
    fn a_stored_identity_can_be_loaded_and_only_its_owner_can_read_the_key() {
        let state = tempfile::tempdir().unwrap();
        assert!(Keys::load(state.path()).unwrap().is_none());
        let (key_pem, public) = new_key().unwrap();
        assert_eq!(public_key(&key_pem).unwrap(), public);
        let address = "192.0.2.1:7440".parse().unwrap();
        let identity = Identity {
            cluster: "c".into(),
            node: NodeId(3),
            address,
            bind: address,
            trust_version: 1,
            others: None,
            contacts: Default::default(),
        };
        let keys = Keys { identity, key_pem, certificate_pem: "x".into(), authorities_pem: "y".into() };
        keys.store(state.path()).unwrap();
        let back = Keys::load(state.path()).unwrap().unwrap();
        assert_eq!((back.identity, back.key_pem), (keys.identity, keys.key_pem));
        let mode = std::fs::metadata(state.path().join("identity/node.key")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        Keys::forget(state.path()).unwrap();
        assert!(Keys::load(state.path()).unwrap().is_none());
    }

    #[test]
    fn the_prepared_identity_replaces_the_current_one_at_the_next_start() {
        let state = tempfile::tempdir().unwrap();
        let address = "192.0.2.1:7440".parse().unwrap();
        let keys = |node| Keys {
            identity: Identity {
                cluster: "c".into(),
                node,
                address,
                bind: address,
                trust_version: 0,
                others: None,
                contacts: Default::default(),
            },
            key_pem: String::new(),
            certificate_pem: String::new(),
            authorities_pem: String::new(),
        };
        keys(NodeId(1)).store(state.path()).unwrap();
        Keys::take_next(state.path(), || panic!("there is none")).unwrap();
        keys(NodeId(2)).store_next(state.path()).unwrap();
        let refused = Keys::take_next(state.path(), || Err(std::io::ErrorKind::Other.into()));
        assert!(refused.is_err());
        assert_eq!(Keys::load(state.path()).unwrap().unwrap().identity.node, NodeId(1));
        Keys::take_next(state.path(), || Ok(())).unwrap();
        assert_eq!(Keys::load(state.path()).unwrap().unwrap().identity.node, NodeId(2));
        Keys::take_next(state.path(), || panic!("it was taken")).unwrap();
    }

    #[test]
    fn after_a_crash_during_a_change_of_keys_key_and_certificate_match() {
        let state = tempfile::tempdir().unwrap();
        let address = "192.0.2.1:7440".parse().unwrap();
        let trust = authority::begin("c", 0).unwrap();
        let [old, new] = [1, 2].map(|trust_version| {
            let (key_pem, public) = new_key().unwrap();
            let identity = Identity {
                cluster: "c".into(),
                node: NodeId(1),
                address,
                bind: address,
                trust_version,
                others: None,
                contacts: Default::default(),
            };
            let certificate_pem =
                authority::certify_vouched(&trust, NodeId(1), &public, 0, authority::NODE_VALID, &[])
                    .unwrap();
            Keys { identity, key_pem, certificate_pem, authorities_pem: trust.authorities_pem() }
        });
        old.store(state.path()).unwrap();
        // A crash after the key was written, then one after the certificate.
        let file = |name: &str| state.path().join("identity").join(name);
        replace(&file("node.key"), &[new.key_pem.as_str(), &old.key_pem].concat()).unwrap();
        assert_eq!(Keys::load(state.path()).unwrap().unwrap().key_pem, old.key_pem);
        replace(&file("node.crt"), &new.certificate_pem).unwrap();
        assert_eq!(Keys::load(state.path()).unwrap().unwrap().key_pem, new.key_pem);
        new.store(state.path()).unwrap();
        assert_eq!(read(&file("node.key")).unwrap(), new.key_pem, "the old one is gone");
    }

    #[test]
    fn a_damaged_identity_is_reported_and_not_replaced() {
        let state = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(state.path().join("identity")).unwrap();
        std::fs::write(state.path().join("identity/node.json"), "{").unwrap();
        assert!(matches!(Keys::load(state.path()), Err(AuthError::Damaged { .. })));
    }
}
