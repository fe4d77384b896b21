//! Which certificates of registries are trusted.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::error::{Kind, RegistryError};

/// What `ring` can verify.
pub(crate) const KEY_TYPES: &str = "RSA, Ed25519, or ECDSA P-256 or P-384 with SHA-256 or SHA-384";
/// Algorithms that it cannot verify, by their object identifiers in DER (RFC 5480, 5758, 8410 and 3279).
const UNSUPPORTED: [(&[u8], &str); 4] = [
    (b"\x06\x05\x2b\x81\x04\x00\x23", "an ECDSA P-521 key"),
    (b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x04", "ECDSA with SHA-512 (usual for P-521 keys)"),
    (b"\x06\x03\x2b\x65\x71", "an Ed448 key"),
    (b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x05", "RSA with SHA-1"),
];

/// The certificate authorities of the host and of `ca-files`.
pub(crate) struct Trust {
    files: Vec<PathBuf>,
    loaded: Mutex<Loaded>,
}

struct Loaded {
    authorities: Vec<CertificateDer<'static>>,
    config: Arc<ClientConfig>,
}

impl Trust {
    pub fn new(files: &[PathBuf]) -> Result<Self, RegistryError> {
        Ok(Self { files: files.to_vec(), loaded: Mutex::new(load(files)?) })
    }

    /// The settings of TLS. They are replaced only when the authorities change.
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.loaded().config)
    }

    /// Begins TLS. If it refuses the certificate, it reads the authorities again for the next connection.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        name: ServerName<'static>,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let error = match TlsConnector::from(self.config()).connect(name, stream).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
        let files = self.files.clone();
        if matches!(cause, Some(Error::InvalidCertificate(_)))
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

fn load(files: &[PathBuf]) -> Result<Loaded, RegistryError> {
    // A host without certificate authorities can still use registries with an authority of their own.
    let mut authorities = rustls_native_certs::load_native_certs().certs;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().cloned());
    for file in files {
        let wrong = |cause: String| {
            let file = file.display();
            let message = format!("cannot read certificate authorities of registries from {file}: {cause}");
            RegistryError::new(Kind::Invalid, message)
        };
        for certificate in read_certificates(file).map_err(wrong)? {
            roots.add(certificate.clone()).map_err(|error| wrong(error.to_string()))?;
            authorities.push(certificate);
        }
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let failed = |error: &dyn std::fmt::Display| {
        RegistryError::new(Kind::Invalid, format!("cannot set up TLS: {error}"))
    };
    let config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| failed(&error))?;
    // The verifier cannot be built without any authority.
    let config = if roots.is_empty() {
        config.with_root_certificates(roots)
    } else {
        let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| failed(&error))?;
        let verifier = Verifier { webpki, authorities: authorities.clone() };
        config.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
    };
    let mut config = config.with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Loaded { authorities, config: Arc::new(config) })
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_file_iter(file).and_then(|all| all.collect::<Result<Vec<_>, _>>());
    match found {
        Ok(found) if found.is_empty() => Err("it has no certificate in PEM format".into()),
        found => found.map_err(|error| error.to_string()),
    }
}

/// Names the key type or signature algorithm, if that is why a certificate was refused.
pub(crate) fn unsupported_algorithm(error: &CertificateError) -> Option<&'static str> {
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

/// Also accepts a trusted certificate authority as the certificate of a registry. This is what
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
