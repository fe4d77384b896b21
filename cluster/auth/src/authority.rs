//! The cluster's certificate authority, which signs a certificate for each node.
//!
//! Keys are Ed25519 (RFC 8410). A node's certificate has two names, `node-N.CLUSTER` and
//! `node.CLUSTER`. A client checks the first to connect to a particular node, and the second to connect
//! to any node of the cluster.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SignatureAlgorithm,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::certificate::public_key_bytes;
use super::vouch::{self, Endorsement};
use super::{AuthError, sha256_hex};
use crate::state::{Authority, NodeId, TrustRecord};

/// How long a node's certificate is valid.
pub const NODE_VALID: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// A certificate is renewed when it expires within this time.
pub const RENEW_BEFORE: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// How long an authority is valid.
const AUTHORITY_VALID: Duration = Duration::from_secs(20 * 365 * 24 * 60 * 60);
/// Clocks of nodes may differ by this much.
const CLOCK_SLACK: Duration = Duration::from_secs(60 * 60);

/// Returns the name in the certificate of this node only.
pub fn node_name(cluster: &str, node: NodeId) -> String {
    format!("node-{node}.{cluster}")
}

/// Returns the name in the certificates of all nodes of the cluster.
pub fn any_node_name(cluster: &str) -> String {
    format!("node.{cluster}")
}

/// Returns a new id for a cluster. It has lower-case letters and digits only, so that it can be part of
/// a host name.
pub fn cluster_id(now_ms: u64, random: &str) -> String {
    let random = random.get(..20).and_then(|hex| u128::from_str_radix(hex, 16).ok()).unwrap_or(0);
    ulid::Ulid::from_parts(now_ms, random).to_string().to_ascii_lowercase()
}

/// Creates the trust of a new cluster, with its first authority.
///
/// # Errors
/// See [`AuthError`].
pub fn begin(cluster: &str, now_ms: u64) -> Result<TrustRecord, AuthError> {
    let authority = make(cluster, now_ms)?;
    Ok(TrustRecord { cluster: cluster.to_owned(), version: 1, authorities: vec![authority], signer: 0 })
}

/// Creates an authority.
///
/// # Errors
/// See [`AuthError`].
pub fn make(cluster: &str, now_ms: u64) -> Result<Authority, AuthError> {
    let key = KeyPair::generate_for(&PKCS_ED25519)?;
    let certificate = authority_params(cluster, now_ms).self_signed(&key)?;
    Ok(Authority {
        certificate_pem: certificate.pem(),
        sha256: sha256_hex(certificate.der()),
        created_at_ms: now_ms,
        key_pem: key.serialize_pem().into(),
        sealed: None,
    })
}

/// Returns the authority that signs. Its key must have been decrypted ([`super::sealing::opened`]).
fn issuer(trust: &TrustRecord) -> Result<Issuer<'static, KeyPair>, AuthError> {
    let signer = trust.signer().ok_or_else(|| AuthError::Foreign("no authority signs".into()))?;
    if let Some(name) = signer.sealing_key() {
        return Err(AuthError::Sealed(name.to_owned()));
    }
    let key = KeyPair::from_pem(signer.key_pem.reveal())?;
    Ok(Issuer::new(authority_params(&trust.cluster, signer.created_at_ms), key))
}

fn authority_params(cluster: &str, created_at_ms: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    // The time distinguishes the authorities of one cluster.
    params.distinguished_name.push(DnType::CommonName, format!("blixard {cluster} {created_at_ms}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let (begin, created) = (rcgen::date_time_ymd(1970, 1, 1), Duration::from_millis(created_at_ms));
    params.not_before = begin + created.saturating_sub(CLOCK_SLACK);
    params.not_after = begin + created.saturating_add(AUTHORITY_VALID);
    params
}

/// The 32 bytes of an Ed25519 public key.
struct NodeKey([u8; 32]);

impl PublicKeyData for NodeKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

/// Creates a certificate (PEM) for the node with this public key (hexadecimal), signed by the present
/// authority. It contains the signatures by which members vouch for the key.
///
/// # Errors
/// See [`AuthError`].
pub fn certify_vouched(
    trust: &TrustRecord,
    node: NodeId,
    public_key: &str,
    now_ms: u64,
    valid: Duration,
    endorsements: &[Endorsement],
) -> Result<String, AuthError> {
    let foreign = |text: &str| AuthError::Foreign(text.to_owned());
    let issuer = issuer(trust)?;
    let key = NodeKey(public_key_bytes(public_key).ok_or_else(|| foreign("not an Ed25519 public key"))?);
    let mut params =
        CertificateParams::new(vec![node_name(&trust.cluster, node), any_node_name(&trust.cluster)])?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, node_name(&trust.cluster, node));
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.custom_extensions.extend(vouch::extension(endorsements));
    let (begin, now) = (rcgen::date_time_ymd(1970, 1, 1), Duration::from_millis(now_ms));
    params.not_before = begin + now.saturating_sub(CLOCK_SLACK);
    params.not_after = begin + now.saturating_add(valid);
    Ok(params.signed_by(&key, &issuer)?.pem())
}

/// Creates a certificate for these host names and addresses, and its key, both PEM. It is valid for servers
/// only. Its key is P-256, which more clients accept than Ed25519.
///
/// # Errors
/// See [`AuthError`].
pub fn certify_api(
    trust: &TrustRecord,
    names: &[String],
    now_ms: u64,
) -> Result<(String, String), AuthError> {
    let issuer = issuer(trust)?;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("blixard API {}", trust.cluster));
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let (begin, now) = (rcgen::date_time_ymd(1970, 1, 1), Duration::from_millis(now_ms));
    params.not_before = begin + now.saturating_sub(CLOCK_SLACK);
    params.not_after = begin + now.saturating_add(NODE_VALID);
    Ok((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
}

/// Parses the certificates (PEM) of all trusted authorities.
///
/// # Errors
/// [`AuthError::Foreign`].
pub fn roots(pem: &str) -> Result<Vec<CertificateDer<'static>>, AuthError> {
    let roots: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    roots.map_err(|error| AuthError::Foreign(error.to_string()))
}
