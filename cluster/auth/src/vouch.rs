//! Signatures by which a node vouches for its own next key, and for the key of a node that it lets join.
//!
//! Every node has the authority's key, and may still have it after it was removed. So a certificate alone
//! does not prove that a node is a member: its key must also be the one that the member has announced.
//!
//! A replica that is behind may not know the newest key of a member. It must still accept that member,
//! because the election that would bring it up to date may need its vote. So a certificate also contains a
//! chain of signatures, from its key back to a key that was announced earlier. That key belongs to the same
//! node or, if the replica does not know the node, to the member that let it join.

use rcgen::{CustomExtension, KeyPair, SigningKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, alg_id};

use super::certificate::{node_of, public_key_bytes};
use super::identity::{Keys, public_key};
use super::{AuthError, hex};
use crate::state::{NodeId, State};

/// Object identifier of the certificate extension with the [`Endorsement`]s, made from a UUID (ITU-T X.667).
const EXTENSION: &[u64] = &[2, 25, 8_093_271_146_204_517_351];
/// Most endorsements in a certificate. A change of the authority creates three new keys.
const ENDORSEMENTS_MAX: usize = 8;
/// The signed text begins with this.
const CONTEXT: &[u8] = b"blixard member key\0";

/// A statement that a node has a certain key, signed with another key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endorsement {
    /// The node whose key signed.
    by: NodeId,
    key: [u8; 32],
    signature: [u8; 64],
}

/// Bytes of an endorsement in a certificate.
const ENDORSEMENT_BYTES: usize = 8 + 32 + 64;

/// The contents of a node's certificate.
#[derive(Debug, Clone)]
pub struct PeerCertificate {
    /// The node.
    pub node: NodeId,
    /// Its key, in hexadecimal.
    key: String,
    /// The first one vouches for this key, each further one for the key that signed the one before.
    endorsements: Vec<Endorsement>,
}

fn statement(cluster: &str, node: NodeId, key: &[u8]) -> Vec<u8> {
    [CONTEXT, cluster.as_bytes(), b"\0", &node.0.to_be_bytes(), key].concat()
}

/// Returns the endorsements that vouch for a key of a node: a new one signed with `keys`, then those in the
/// certificate of `keys`. If `key` is that of `keys` itself, there is no new one.
///
/// # Errors
/// See [`AuthError`].
pub fn endorse(keys: &Keys, node: NodeId, key: &str) -> Result<Vec<Endorsement>, AuthError> {
    let own = public_key(&keys.key_pem)?;
    let bytes = |key: &str| {
        public_key_bytes(key).ok_or_else(|| AuthError::Foreign("not an Ed25519 public key".to_owned()))
    };
    let der = CertificateDer::from_pem_slice(keys.certificate_pem.as_bytes());
    let der = der.map_err(|error| AuthError::Foreign(error.to_string()))?;
    let mut endorsements = PeerCertificate::read(&der, &keys.identity.cluster)?.endorsements;
    if own != key {
        let signed = KeyPair::from_pem(&keys.key_pem)?
            .sign(&statement(&keys.identity.cluster, node, &bytes(key)?))?
            .try_into();
        let signature = signed.map_err(|_| AuthError::Foreign("not an Ed25519 signature".to_owned()))?;
        endorsements.insert(0, Endorsement { by: keys.identity.node, key: bytes(&own)?, signature });
    }
    endorsements.truncate(ENDORSEMENTS_MAX);
    Ok(endorsements)
}

/// Encodes the endorsements as an extension of a certificate.
pub(super) fn extension(endorsements: &[Endorsement]) -> Option<CustomExtension> {
    if endorsements.is_empty() {
        return None;
    }
    let content: Vec<u8> = endorsements
        .iter()
        .flat_map(|endorsement| {
            [&endorsement.by.0.to_be_bytes()[..], &endorsement.key, &endorsement.signature].concat()
        })
        .collect();
    // An octet string with two bytes of length (X.690, section 8.1.3).
    let length = u16::try_from(content.len()).unwrap_or(u16::MAX).to_be_bytes();
    let value = [&[0x04, 0x82][..], &length, &content].concat();
    Some(CustomExtension::from_oid_content(EXTENSION, value))
}

fn endorsement(bytes: &[u8]) -> Option<Endorsement> {
    let (by, rest) = bytes.split_first_chunk::<8>()?;
    let (key, rest) = rest.split_first_chunk::<32>()?;
    Some(Endorsement { by: NodeId(u64::from_be_bytes(*by)), key: *key, signature: rest.try_into().ok()? })
}

impl Endorsement {
    /// Returns true if this endorsement vouches for this key of this node, and its signature is valid.
    fn is_for(&self, cluster: &str, node: NodeId, key: &[u8]) -> bool {
        let algorithms = blixard_tls::provider().signature_verification_algorithms.all;
        let algorithm = algorithms.iter().find(|one| one.signature_alg_id() == alg_id::ED25519);
        let message = statement(cluster, node, key);
        algorithm.is_some_and(|one| one.verify_signature(&self.key, &message, &self.signature).is_ok())
    }
}

impl PeerCertificate {
    /// Reads a certificate that was verified.
    ///
    /// # Errors
    /// [`AuthError::Foreign`] when it is for no node of this cluster.
    pub fn read(certificate: &CertificateDer<'_>, cluster: &str) -> Result<Self, AuthError> {
        let node = node_of(certificate, cluster)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
            .map_err(|error| AuthError::Foreign(error.to_string()))?;
        let found = parsed
            .extensions()
            .iter()
            .find(|one| one.oid.iter().is_some_and(|parts| parts.eq(EXTENSION.iter().copied())));
        let content = found.and_then(|one| one.value.get(4..)).unwrap_or_default();
        let endorsements = content
            .as_chunks::<ENDORSEMENT_BYTES>()
            .0
            .iter()
            .take(ENDORSEMENTS_MAX)
            .filter_map(|bytes| endorsement(bytes))
            .collect();
        Ok(Self { node, key: hex(&parsed.public_key().subject_public_key.data), endorsements })
    }

    /// Returns true if the state accepts the key: the member has announced it, or has vouched for it with a
    /// key that it had announced. With `joined`, also accepts a node that the state does not know yet, if a
    /// member vouches for it.
    pub fn is_known(&self, state: &State, cluster: &str, joined: bool) -> bool {
        let next_node = state.cluster().map_or(NodeId(0), |cluster| cluster.next_node);
        let (mut node, mut key) = (self.node, self.key.clone());
        let mut endorsements = self.endorsements.iter();
        loop {
            let record = state.node(node);
            if record.is_some_and(|record| record.public_key.as_ref().is_none_or(|known| *known == key)) {
                return true;
            }
            let (Some(endorsement), Some(bytes)) = (endorsements.next(), public_key_bytes(&key)) else {
                return false;
            };
            // Other nodes can vouch only for a node that has joined since. An unknown node with a lower
            // number was removed.
            let may = if record.is_some() { endorsement.by == node } else { joined && node >= next_node };
            if !may || !endorsement.is_for(cluster, node, &bytes) {
                return false;
            }
            (node, key) = (endorsement.by, hex(&endorsement.key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::{begin, certify_vouched};
    use crate::state::testing::Cluster;
    use crate::testing::{VALID, announce, keys};

    fn known(state: &State, keys: &Keys, joined: bool) -> bool {
        let der = CertificateDer::from_pem_slice(keys.certificate_pem.as_bytes()).unwrap();
        PeerCertificate::read(&der, "c").unwrap().is_known(state, "c", joined)
    }

    #[test]
    fn a_key_is_accepted_if_a_chain_of_signatures_links_it_to_an_announced_key() {
        let trust = begin("c", 1).unwrap();
        let mut cluster = Cluster::new(16);
        let first = keys(&trust, NodeId(1), None);
        cluster.run(announce(&first)).unwrap();
        let state = &cluster.state;
        assert!(known(state, &first, false));
        // Two renewals that this replica has not applied.
        let renewed = keys(&trust, NodeId(1), Some(&keys(&trust, NodeId(1), Some(&first))));
        assert!(known(state, &renewed, false));
        // Certificates that can be created with the authority's key alone.
        assert!(!known(state, &keys(&trust, NodeId(1), None), true), "another key for a member");
        assert!(!known(state, &keys(&trust, NodeId(999_999), None), true), "a made-up member");
        // A node that joined through the first one while this replica was away, and one that only claims
        // to have joined.
        let joined = keys(&trust, NodeId(7), Some(&renewed));
        assert!(known(state, &joined, true) && !known(state, &joined, false));
        let stranger = keys(&trust, NodeId(8), None);
        assert!(!known(state, &keys(&trust, NodeId(9), Some(&stranger)), true));
        // No member can vouch for another known one.
        assert!(!known(state, &keys(&trust, NodeId(1), Some(&joined)), true));
        let public = public_key(&joined.key_pem).unwrap();
        let stolen = endorse(&renewed, NodeId(6), &public).unwrap();
        let certificate_pem = certify_vouched(&trust, NodeId(7), &public, 1, VALID, &stolen).unwrap();
        assert!(
            !known(state, &Keys { certificate_pem, ..joined }, true),
            "an endorsement for another number"
        );
    }
}
