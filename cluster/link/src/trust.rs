//! TLS between a link and a relay. A relay shows its link's bare public key (RFC 7250) instead of a
//! certificate, and is trusted if a member has that key.

use std::collections::BTreeSet;
use std::sync::{Arc, RwLock};

use blixard_link_api::{Key, Seed};
use blixard_util::locks::ignore_poison;
use iroh::SecretKey;
use iroh::tls::CaTlsConfig;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, PeerIncompatible, ServerConfig, SignatureScheme,
};

/// What precedes an Ed25519 key in its DER encodings (RFC 8410, sections 4 and 7).
const PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
const PRIVATE_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The keys of the cluster's links. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Members(Arc<RwLock<BTreeSet<Key>>>);

impl Members {
    /// Returns the keys that no longer count.
    pub fn replace(&self, keys: BTreeSet<Key>) -> Vec<Key> {
        let mut known = ignore_poison(self.0.write());
        let gone = known.difference(&keys).copied().collect();
        *known = keys;
        gone
    }

    pub fn has(&self, key: &Key) -> bool {
        ignore_poison(self.0.read()).contains(key)
    }

    /// Trusts the relays of these members, and no certificate authority.
    pub fn of_relays(&self) -> CaTlsConfig {
        let algorithms = blixard_tls::provider().signature_verification_algorithms;
        let verifier: Arc<dyn ServerCertVerifier> = Arc::new(OfMember { members: self.clone(), algorithms });
        CaTlsConfig::custom_server_cert_verifier(Arc::new(move |_| Ok(Arc::clone(&verifier))))
    }
}

/// The settings of a relay that shows the key of this seed.
pub fn of_relay(seed: &Seed) -> Result<ServerConfig, Error> {
    let provider = blixard_tls::provider();
    let private = PrivatePkcs8KeyDer::from([PRIVATE_PREFIX, &seed.0].concat());
    let public = [PUBLIC_PREFIX, SecretKey::from_bytes(&seed.0).public().as_bytes()].concat();
    let key = CertifiedKey::new(vec![public.into()], provider.key_provider.load_private_key(private.into())?);
    Ok(ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::new(key)))))
}

#[derive(Debug)]
struct OfMember {
    members: Members,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for OfMember {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match shown.strip_prefix(PUBLIC_PREFIX).and_then(|key| key.try_into().ok()) {
            Some(key) if self.members.has(key) => Ok(ServerCertVerified::assertion()),
            _ => Err(CertificateError::UnknownIssuer.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &shown.as_ref().into(), signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
