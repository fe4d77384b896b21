//! TLS with the operator's certificate.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::settings::StartError;

pub fn acceptor(certificate: &Path, key: &Path) -> Result<TlsAcceptor, StartError> {
    let failed = |what: &str, path: &Path, error: &dyn std::error::Error| StartError::Io {
        what: format!("cannot use the {what} {}", path.display()),
        source: io::Error::other(error.to_string()),
    };
    let read = |what, path| blixard_text::read_file(path, 1).map_err(|error| failed(what, path, &error));
    let (chain, private) = (read("certificate", certificate)?, read("TLS key", key)?);
    let chain: Result<_, _> = CertificateDer::pem_slice_iter(chain.lossy().as_bytes()).collect();
    let chain: Vec<_> = chain.map_err(|error| failed("certificate", certificate, &error))?;
    let private = PrivateKeyDer::from_pem_slice(private.lossy().as_bytes());
    let private = private.map_err(|error| failed("TLS key", key, &error))?;
    let mut config = ServerConfig::builder_with_provider(blixard_tls::provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, private))
        .map_err(|error| failed("certificate", certificate, &error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
