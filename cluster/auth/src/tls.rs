//! TLS 1.3 between nodes and from users, with the present keys of this node.
//!
//! One port serves both. The protocol (ALPN) shows what a connection is for: `PEER` and `GREETED_PEER`
//! are for nodes and need a node's certificate, `http/1.1` (or none) is for the API. A node with another
//! version of the protocol offers another name, so the handshake fails.

use std::net::SocketAddr;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::AuthError;
use super::api_certificate::{ApiCertificate, Choice};
use super::authority::{node_name, roots};
use super::identity::{Identity, Keys};
use super::protocols::{GREETED_PEER, HTTP, PEER};
use crate::state::NodeId;

/// Longest time for a connection and its handshake.
pub const CONNECT_MAX: Duration = Duration::from_secs(2);

/// An encrypted connection that this node accepted.
pub type Inbound = tokio_rustls::server::TlsStream<TcpStream>;
/// An encrypted connection that this node opened.
pub type Outbound = tokio_rustls::client::TlsStream<TcpStream>;

/// This node's present keys, ready for use. Clones share them. New keys apply to later connections only.
#[derive(Clone)]
pub struct Tls {
    present: Arc<RwLock<Arc<Present>>>,
    api: ApiCertificate,
}

struct Present {
    keys: Keys,
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl Tls {
    /// Uses these keys.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn new(keys: Keys) -> Result<Self, AuthError> {
        let api = ApiCertificate::default();
        Ok(Self { present: Arc::new(RwLock::new(Arc::new(Present::new(keys, &api)?))), api })
    }

    /// The certificate for clients such as curl.
    pub fn for_api(&self) -> &ApiCertificate {
        &self.api
    }

    /// Uses these keys from now on.
    ///
    /// # Errors
    /// See [`AuthError`].
    pub fn replace(&self, keys: Keys) -> Result<(), AuthError> {
        let next = Arc::new(Present::new(keys, &self.api)?);
        *ignore_poison(self.present.write()) = next;
        Ok(())
    }

    fn present(&self) -> Arc<Present> {
        Arc::clone(&*ignore_poison(self.present.read()))
    }

    /// Returns the configurations for both ends of a handshake.
    #[cfg(test)]
    pub fn configs(&self) -> (Arc<ClientConfig>, Arc<ServerConfig>) {
        let present = self.present();
        (Arc::clone(present.connector.config()), Arc::clone(present.acceptor.config()))
    }

    /// Returns the present keys.
    pub fn keys(&self) -> Keys {
        self.present().keys.clone()
    }

    /// Returns the identity of this node.
    pub fn identity(&self) -> Identity {
        self.present().keys.identity.clone()
    }

    /// Performs the handshake of an incoming connection. The other end determines how long this takes, so the
    /// caller must limit the time.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn accept(&self, stream: TcpStream) -> std::io::Result<Inbound> {
        let acceptor = self.present().acceptor.clone();
        acceptor.accept(stream).await
    }

    /// Connects to this node at this address.
    ///
    /// # Errors
    /// The connection or the handshake failed, also because another node is at this address.
    pub async fn connect(&self, node: NodeId, address: SocketAddr) -> std::io::Result<Outbound> {
        let present = self.present();
        let name = node_name(&present.keys.identity.cluster, node);
        let name = ServerName::try_from(name).map_err(std::io::Error::other)?;
        let connect = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            present.connector.connect(name, stream).await
        };
        let timeout = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
        tokio::time::timeout(CONNECT_MAX, connect).await.map_err(timeout)?
    }
}

impl Present {
    fn new(keys: Keys, api: &ApiCertificate) -> Result<Self, AuthError> {
        let provider = blixard_tls::provider();
        let authorities = roots(&keys.authorities_pem)?;
        let mut store = RootCertStore::empty();
        for authority in &authorities {
            store.add(authority.clone())?;
        }
        let store = Arc::new(store);
        let foreign = |error: rustls::pki_types::pem::Error| AuthError::Foreign(error.to_string());
        let key = || PrivateKeyDer::from_pem_slice(keys.key_pem.as_bytes()).map_err(foreign);
        let mut chain =
            vec![CertificateDer::from_pem_slice(keys.certificate_pem.as_bytes()).map_err(foreign)?];
        let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(Arc::clone(&store));
        let mut client = client.with_client_auth_cert(chain.clone(), key()?)?;
        client.alpn_protocols = vec![GREETED_PEER.to_vec(), PEER.to_vec()];
        // The chain includes the authorities, for clients that know only the fingerprint of one.
        chain.extend(authorities);
        let verifier = WebPkiClientVerifier::builder_with_provider(store, Arc::clone(&provider))
            .allow_unauthenticated()
            .build()?;
        let member = Arc::new(CertifiedKey::from_der(chain, key()?, &provider)?);
        let choice = Choice { cluster: keys.identity.cluster.clone(), member, api: api.clone() };
        let server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier);
        let mut server = server.with_cert_resolver(Arc::new(choice));
        server.alpn_protocols = vec![GREETED_PEER.to_vec(), PEER.to_vec(), HTTP.to_vec()];
        Ok(Self {
            keys,
            acceptor: TlsAcceptor::from(Arc::new(server)),
            connector: TlsConnector::from(Arc::new(client)),
        })
    }
}

#[cfg(test)]
#[path = "tls_test.rs"]
mod tests;
