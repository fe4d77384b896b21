//! The certificate for clients such as curl, which check the address or host name that they connect to.
//!
//! It is separate from the node's certificate as a member. So its names can change without a new key that
//! others must learn, it can come from another authority, and it gives no access to other nodes.

use std::path::Path;
use std::sync::{Arc, RwLock};

use blixard_util::locks::ignore_poison;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::AuthError;
use super::authority::any_node_name;
use super::protocols::PEER;

/// Reads the files of a certificate and its key.
///
/// # Errors
/// [`AuthError::File`].
pub fn read(certificate: &Path, key: &Path) -> Result<(String, String), AuthError> {
    let read = |path: &Path| {
        let text = blixard_text::read_file(path, 1).map(|text| text.lossy().to_owned());
        text.map_err(|source| AuthError::File { path: path.to_owned(), source })
    };
    Ok((read(certificate)?, read(key)?))
}

/// The present certificate, once there is one. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ApiCertificate(Arc<RwLock<Option<Arc<CertifiedKey>>>>);

impl ApiCertificate {
    /// Uses this chain and key (PEM) for later connections.
    ///
    /// # Errors
    /// Why they cannot be used.
    pub fn replace(&self, chain_pem: &str, key_pem: &str) -> Result<(), String> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain_pem.as_bytes()).collect();
        let chain =
            chain.ok().filter(|chain| !chain.is_empty()).ok_or("the certificate is not in PEM format")?;
        let key = PrivateKeyDer::from_pem_slice(key_pem.as_bytes());
        let key = key.map_err(|_| "the key is not in PEM format, or is encrypted")?;
        let both = CertifiedKey::from_der(chain, key, &blixard_tls::provider());
        let both = both.map_err(|error| format!("the key cannot be used with the certificate: {error}"))?;
        *ignore_poison(self.0.write()) = Some(Arc::new(both));
        Ok(())
    }
}

/// Chooses the certificate for a connection.
#[derive(Debug)]
pub(super) struct Choice {
    pub cluster: String,
    pub member: Arc<CertifiedKey>,
    pub api: ApiCertificate,
}

impl ResolvesServerCert for Choice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // Nodes and the command line ask for `node.CLUSTER` or `node-N.CLUSTER`.
        let is_ours = |name: &str| {
            name == any_node_name(&self.cluster)
                || name
                    .split_once('.')
                    .is_some_and(|(node, of)| node.starts_with("node-") && of == self.cluster)
        };
        let is_peer =
            hello.alpn().is_some_and(|mut offered| offered.any(|protocol| protocol.starts_with(PEER)));
        let api = ignore_poison(self.api.0.read()).clone();
        let api = api.filter(|_| !is_peer && !hello.server_name().is_some_and(is_ours));
        Some(api.unwrap_or_else(|| Arc::clone(&self.member)))
    }
}
