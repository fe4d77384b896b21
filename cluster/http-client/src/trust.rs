//! Which certificates of servers are trusted.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_rustls::TlsConnector;

use crate::exchange::Stream;
use crate::url::Url;

/// Largest file of certificates in MiB.
const FILE_MIB_MAX: u64 = 16;
/// What `ring` can verify.
pub const KEY_TYPES: &str = "RSA, Ed25519, or ECDSA P-256 or P-384 with SHA-256 or SHA-384";
/// Algorithms that it cannot verify, by their object identifiers in DER (RFC 5480, 5758, 8410 and 3279).
const UNSUPPORTED: [(&[u8], &str); 4] = [
    (b"\x06\x05\x2b\x81\x04\x00\x23", "an ECDSA P-521 key"),
    (b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x04", "ECDSA with SHA-512 (usual for P-521 keys)"),
    (b"\x06\x03\x2b\x65\x71", "an Ed448 key"),
    (b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05", "RSA with SHA-1"),
];

/// The certificate authorities to trust.
pub enum Roots {
    /// Those of the host, and these.
    HostAnd(Vec<CertificateDer<'static>>),
    /// These instead of those of the host.
    Only(Vec<CertificateDer<'static>>),
}

/// Why a client cannot use TLS.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// A file of certificate authorities, and what is wrong with it.
    #[error("cannot read {}: {}", .0.display(), .1)]
    File(PathBuf, String),
    /// rustls refuses the settings.
    #[error("cannot set up TLS: {0}")]
    Tls(String),
}

/// How a client verifies servers.
pub struct Trust {
    /// The files that are read again after a refusal. `None` if the authorities are fixed.
    files: Option<Vec<PathBuf>>,
    loaded: Mutex<Loaded>,
}

struct Loaded {
    authorities: Vec<CertificateDer<'static>>,
    is_empty: bool,
    config: Arc<ClientConfig>,
}

impl Trust {
    /// Trusts these authorities, and skips those that cannot be parsed.
    pub fn fixed(roots: Roots) -> Result<Self, TrustError> {
        Ok(Self { files: None, loaded: Mutex::new(configure(roots, false)?) })
    }

    /// Trusts the authorities of the host and of these files, also as the certificate of a server itself. It
    /// reads them again when it has refused a certificate.
    pub fn like_docker(files: &[PathBuf]) -> Result<Self, TrustError> {
        Ok(Self { files: Some(files.to_vec()), loaded: Mutex::new(load(files)?) })
    }

    /// Whether there is no usable authority.
    pub fn is_empty(&self) -> bool {
        self.loaded().is_empty
    }

    /// The settings of TLS. They are replaced only when the authorities change.
    pub(crate) fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.loaded().config)
    }

    pub(crate) async fn connect(&self, url: &Url, stream: Box<dyn Stream>) -> io::Result<Box<dyn Stream>> {
        let error = match TlsConnector::from(self.config()).connect(url.certified_name()?, stream).await {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => error,
        };
        if matches!(tls_cause(&error), Some(Error::InvalidCertificate(_)))
            && let Some(files) = self.files.clone()
            && let Ok(Ok(new)) = tokio::task::spawn_blocking(move || load(&files)).await
        {
            let mut loaded = self.loaded();
            if loaded.authorities != new.authorities {
                *loaded = new;
            }
        }
        Err(error)
    }

    fn loaded(&self) -> MutexGuard<'_, Loaded> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn load(files: &[PathBuf]) -> Result<Loaded, TrustError> {
    let mut authorities = vec![];
    for file in files {
        let wrong = |cause: &dyn std::fmt::Display| TrustError::File(file.clone(), cause.to_string());
        let found = read_certificates(file).map_err(|error| wrong(&error))?;
        if found.is_empty() {
            return Err(wrong(&"it has no certificate in PEM format"));
        }
        for certificate in found {
            RootCertStore::empty().add(certificate.clone()).map_err(|error| wrong(&error))?;
            authorities.push(certificate);
        }
    }
    configure(Roots::HostAnd(authorities), true)
}

fn configure(roots: Roots, like_docker: bool) -> Result<Loaded, TrustError> {
    let authorities = match roots {
        // A host without certificate authorities can still use servers with an authority of their own.
        Roots::HostAnd(own) => [rustls_native_certs::load_native_certs().certs, own].concat(),
        Roots::Only(own) => own,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().cloned());
    let (is_empty, provider) = (roots.is_empty(), blixard_tls::provider());
    let failed = |error: &dyn std::fmt::Display| TrustError::Tls(error.to_string());
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| failed(&error))?;
    // The verifier cannot be built without any authority.
    let config = if is_empty || !like_docker {
        config.with_root_certificates(roots)
    } else {
        let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| failed(&error))?;
        let verifier = Verifier { webpki, authorities: authorities.clone() };
        config.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
    };
    let mut config = config.with_no_client_auth();
    config.alpn_protocols.extend(like_docker.then(|| b"http/1.1".to_vec()));
    Ok(Loaded { authorities, is_empty, config: Arc::new(config) })
}

/// Reads all certificates of a PEM file.
pub fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    let text = blixard_text::read_file(file, FILE_MIB_MAX).map_err(pem::Error::Io)?;
    CertificateDer::pem_slice_iter(text.lossy().as_bytes()).collect()
}

/// The error of rustls with which a handshake has failed.
pub fn tls_cause(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Whether the server has closed the connection during a handshake.
pub fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}

/// Names the key type or signature algorithm, if that is why a certificate was refused.
pub fn unsupported_algorithm(error: &CertificateError) -> Option<&'static str> {
    let id = match error {
        CertificateError::UnsupportedSignatureAlgorithmContext { signature_algorithm_id, .. } => {
            signature_algorithm_id
        }
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
            public_key_algorithm_id,
            ..
        } => public_key_algorithm_id,
        _ => return None,
    };
    let known = UNSUPPORTED.iter().find(|(known, _)| id.windows(known.len()).any(|part| part == *known));
    Some(known.map_or("an unknown key type or signature algorithm", |(_, name)| name))
}

/// Also accepts a trusted certificate authority as the certificate of a server. This is what
/// `openssl req -x509` creates and Docker's documentation recommends, but webpki refuses it.
#[derive(Debug)]
struct Verifier {
    webpki: Arc<WebPkiServerVerifier>,
    authorities: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.webpki.verify_server_cert(certificate, intermediates, name, ocsp_response, now) {
            Err(error)
                if is_authority(&error) && self.authorities.iter().any(|known| known == certificate) =>
            {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

/// Whether the only fault is that the certificate is one of an authority. webpki checks this after the dates.
fn is_authority(error: &Error) -> bool {
    // rustls has no variant of its own for it, and does not export webpki's.
    matches!(error, Error::InvalidCertificate(CertificateError::Other(cause))
        if cause.to_string() == "CaUsedAsEndEntity")
}
