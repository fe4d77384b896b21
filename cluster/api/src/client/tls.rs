//! TLS to a node of which the client knows only the fingerprint of its cluster's certificate authority.

use std::io;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::token::Access;

/// Finds the authority with the expected fingerprint in the node's certificate chain, and verifies the
/// node with it.
#[derive(Debug)]
struct Pinned {
    provider: Arc<CryptoProvider>,
    authority_sha256: String,
}

impl Pinned {
    fn digest(&self, certificate: &[u8]) -> Option<String> {
        let suite = self.provider.cipher_suites.iter().find_map(|suite| match suite {
            // Every provider has a suite with SHA-256.
            rustls::SupportedCipherSuite::Tls13(suite)
                if suite.common.hash_provider.algorithm() == rustls::crypto::hash::HashAlgorithm::SHA256 =>
            {
                Some(suite.common.hash_provider)
            }
            _ => None,
        })?;
        Some(blixard_util::hex::of(suite.hash(certificate).as_ref()))
    }
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ours =
            |der: &&CertificateDer<'_>| self.digest(der).is_some_and(|found| found == self.authority_sha256);
        let unknown = || Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let authority = intermediates.iter().find(ours).ok_or_else(unknown)?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&self.provider));
        let verifier = verifier.build().map_err(|error| Error::General(error.to_string()))?;
        // No intermediates, because authorities do not sign each other. While the authority is being
        // replaced, a node whose certificate is from the other authority is refused here.
        verifier.verify_server_cert(end_entity, &[], server_name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.3 is needed".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Opens an encrypted connection to a node of the cluster that `access` is for.
pub(super) async fn connect(stream: TcpStream, access: &Access) -> io::Result<TlsStream<TcpStream>> {
    let provider = blixard_tls::provider();
    let verifier =
        Pinned { provider: Arc::clone(&provider), authority_sha256: access.authority_sha256.clone() };
    let config = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
    let config = config.map_err(io::Error::other)?.dangerous();
    let mut config = config.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let name = ServerName::try_from(format!("node.{}", access.cluster)).map_err(io::Error::other)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}
