//! Access tokens. Each contains the caller's token, encrypted and bound to one sandbox, so that the gateway
//! stores nothing.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use blixard_api::{ProjectName, VmId};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

const KEY_BYTES: usize = 32;

/// What an access token opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Commands, files and ports.
    Guest,
    /// Only ports.
    Ports,
    /// Only the upload of files for a template, while this builder exists.
    Upload,
}

/// The content of an access token.
#[derive(Serialize, Deserialize)]
pub struct Grant {
    /// The caller's Blixard token.
    pub token: String,
    pub project: ProjectName,
    /// Each request must read the sandbox's record, because it has variables or resumes by itself.
    pub has_options: bool,
    /// The VM of a restored sandbox, whose id differs from that of the sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<VmId>,
}

/// The key of a gateway.
pub struct Key(LessSafeKey);

impl Key {
    /// Reads the key from a file, which is created if it does not exist.
    pub fn of_file(path: &Path) -> io::Result<Self> {
        if !path.try_exists()? {
            create(path)?;
        }
        let file = File::open(path)?;
        if file.metadata()?.permissions().mode() & 0o007 != 0 {
            return Err(io::Error::other("other users may open it; run `chmod 600` on it"));
        }
        let mut bytes = Vec::new();
        file.take(KEY_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        let key = UnboundKey::new(&CHACHA20_POLY1305, &bytes)
            .map_err(|_| io::Error::other(format!("it must have {KEY_BYTES} random bytes")))?;
        Ok(Self(LessSafeKey::new(key)))
    }

    /// Makes an access token for one sandbox.
    pub fn seal(&self, scope: Scope, vm: VmId, grant: &Grant) -> io::Result<String> {
        let nonce: [u8; NONCE_LEN] = random()?;
        let mut bytes = serde_json::to_vec(grant)?;
        self.0
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), binding(scope, vm), &mut bytes)
            .map_err(|_| io::Error::other("cannot encrypt an access token"))?;
        Ok(URL_SAFE_NO_PAD.encode([nonce.as_slice(), &bytes].concat()))
    }

    /// Returns the content of an access token, if this key has sealed it for this scope and sandbox.
    pub fn open(&self, scope: Scope, vm: VmId, text: &str) -> Option<Grant> {
        let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        serde_json::from_slice(self.0.open_in_place(nonce, binding(scope, vm), sealed).ok()?).ok()
    }
}

fn binding(scope: Scope, vm: VmId) -> Aad<String> {
    let scope = match scope {
        Scope::Guest => "guest",
        Scope::Ports => "ports",
        Scope::Upload => "upload",
    };
    Aad::from(format!("blixard-sandbox 1 {scope} {vm}"))
}

fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| io::Error::other("cannot get random bytes"))?;
    Ok(bytes)
}

/// Writes a new key with the mode 0600. Of two gateways that start at once, both get the first one's key.
fn create(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.is_empty()).unwrap_or(Path::new("."));
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    file.write_all(&random::<KEY_BYTES>()?)?;
    file.as_file().sync_all()?;
    match file.persist_noclobber(path) {
        Err(failed) if failed.error.kind() != io::ErrorKind::AlreadyExists => Err(failed.error),
        _ => File::open(folder)?.sync_all(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_opens_only_with_its_key_scope_and_sandbox() {
        let folder = tempfile::tempdir().unwrap();
        let key = |name: &str| Key::of_file(&folder.path().join("new").join(name)).unwrap();
        let (own, other) = (VmId::from_u128(1), VmId::from_u128(2));
        let grant = Grant { token: "secret".into(), project: "web".into(), has_options: false, vm: None };
        let text = key("a").seal(Scope::Ports, own, &grant).unwrap();
        assert_eq!(key("a").open(Scope::Ports, own, &text).unwrap().token, "secret");
        assert!(key("a").open(Scope::Ports, other, &text).is_none());
        assert!(key("a").open(Scope::Guest, own, &text).is_none());
        assert!(key("b").open(Scope::Ports, own, &text).is_none());
        assert!(key("a").open(Scope::Ports, own, "AAAA").is_none());
    }

    #[test]
    fn a_key_file_must_be_private_and_complete() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        Key::of_file(&path).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(&path, "short").unwrap();
        assert!(Key::of_file(&path).err().unwrap().to_string().contains("32 random bytes"));
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        assert!(Key::of_file(&path).err().unwrap().to_string().contains("chmod 600"));
    }
}
