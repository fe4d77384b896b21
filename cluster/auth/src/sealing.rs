//! Encrypts the private key of a certificate authority for the replicated state, and decrypts it for signing.
//!
//! Each authority has its own sealing key. Nodes store and fetch it like a key of secrets.

use std::path::Path;

use blixard_api::ProjectStr;

use super::AuthError;
use super::secret_keys::SecretKey;
use crate::state::{Authority, TrustRecord};

/// Takes the place of a secret's project in the encryption. No project has this name.
const NO_PROJECT: &ProjectStr = ProjectStr::NONE;

/// Encrypts the key of a new authority. Returns the sealing key, which the caller must store before it
/// proposes the authority.
pub fn seal(authority: &mut Authority) -> Result<SecretKey, AuthError> {
    let key = SecretKey::permanent()?;
    let sealed = key.seal(NO_PROJECT, &authority.sha256, authority.key_pem.reveal().as_bytes());
    authority.sealed = Some(sealed.ok_or(AuthError::Random)?);
    authority.key_pem = String::new().into();
    Ok(key)
}

/// Returns a copy of the trust in which the key of the authority that signs is decrypted. The copy is for
/// signing and must never be proposed. `None` if `key` does not decrypt it.
pub fn opened_with(trust: &TrustRecord, key: &SecretKey) -> Option<TrustRecord> {
    let mut opened = trust.clone();
    let signer = opened.authorities.get_mut(trust.signer)?;
    let sealed = signer.sealed.take()?;
    signer.key_pem = String::from_utf8(key.unseal(NO_PROJECT, &signer.sha256, &sealed)?).ok()?.into();
    Some(opened)
}

/// Returns a copy of the trust for signing, decrypted with the sealing key in this state folder. The copy
/// must never be proposed. Without that key it stays encrypted, and signing fails with [`AuthError::Sealed`].
pub fn opened(trust: &TrustRecord, state: &Path) -> TrustRecord {
    let key = trust.signer().and_then(Authority::sealing_key).and_then(|name| SecretKey::load(state, name));
    key.and_then(|key| opened_with(trust, &key)).unwrap_or_else(|| trust.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::{NODE_VALID, begin, make};
    use crate::identity::{Keys, new_key};
    use crate::renewal::{followed, renewed};
    use crate::state::NodeId;
    use crate::testing::keys;

    #[test]
    fn an_authority_is_opened_only_with_its_sealing_key() {
        let mut trust = begin("c", 1).unwrap();
        let plain = trust.clone();
        let key = seal(&mut trust.authorities[0]).unwrap();
        assert_eq!(trust.authorities[0].key_pem.reveal(), "");
        assert_eq!(opened_with(&trust, &key), Some(plain));
        assert_eq!(opened_with(&trust, &SecretKey::permanent().unwrap()), None);
    }

    #[test]
    fn a_certificate_that_expires_is_renewed_only_with_the_sealing_key() {
        let state = tempfile::tempdir().unwrap();
        let mut trust = begin("c", 1).unwrap();
        let old = keys(&trust, NodeId(1), None);
        let key = seal(&mut trust.authorities[0]).unwrap();
        let now_ms = u64::try_from(NODE_VALID.as_millis()).unwrap();
        let renew = || renewed(&old, &opened(&trust, state.path()), now_ms, new_key);
        assert!(matches!(renew(), Err(AuthError::Sealed(name)) if name == key.name()));
        key.store(state.path()).unwrap();
        assert_ne!(renew().unwrap().unwrap().certificate_pem, old.certificate_pem);
    }

    #[test]
    fn a_change_of_the_authority_that_begins_again_needs_no_key_of_the_earlier_authorities() {
        let mut trust = begin("c", 1).unwrap();
        let mut own: Keys = keys(&trust, NodeId(1), None);
        // The second authority had begun to sign when the sealing keys were lost.
        trust.authorities.push(make("c", 2).unwrap());
        trust.signer = 1;
        for authority in &mut trust.authorities {
            seal(authority).unwrap();
        }
        trust.authorities.push(make("c", 3).unwrap());
        let mut step = Some(trust);
        while let Some(trust) = step {
            own = renewed(&own, &trust, 4, new_key).unwrap().unwrap();
            assert_eq!(followed(&own, &trust).unwrap(), trust.version);
            step = trust.next_step();
        }
        assert_eq!(own.authorities_pem.matches("BEGIN").count(), 1);
    }
}
