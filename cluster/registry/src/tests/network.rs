//! Certificates, and what every request carries.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tempfile::tempdir;
use tokio_rustls::TlsAcceptor;

use super::server::{Server, reply};
use super::{Image, registries, wanted};
use crate::Settings;

/// A certificate authority that is also the certificate of a server, as `openssl req -x509` creates it.
pub fn authority(host: &str) -> (String, TlsAcceptor) {
    let key = KeyPair::generate().unwrap();
    let mut parameters = CertificateParams::new([host.to_owned()]).unwrap();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let certificate = parameters.self_signed(&key).unwrap();
    let config = ServerConfig::builder_with_provider(blixard_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        )
        .unwrap();
    (certificate.pem(), TlsAcceptor::from(Arc::new(config)))
}

#[tokio::test]
async fn an_authority_in_ca_files_is_accepted_as_the_certificate_of_its_own_host_only() {
    let folder = tempdir().unwrap();
    let file = folder.path().join("ca.pem");
    let resolve = async |trusted: &str, acceptor| {
        std::fs::write(&file, trusted).unwrap();
        let settings = Settings { ca_files: vec![file.clone()], ..Settings::default() };
        let server =
            Server::start_with(Some(acceptor), |seen, _| Image::new("amd64", &[10]).reply(seen)).await;
        registries(&settings).resolve(&wanted(&format!("{}/app", server.name))).await
    };
    let (certificate, acceptor) = authority("127.0.0.1");
    resolve(&certificate, acceptor.clone()).await.unwrap();

    let (other_certificate, _) = authority("127.0.0.1");
    let (certificate_for_other_host, acceptor_for_other_host) = authority("r.example");
    for (trusted, acceptor) in
        [(other_certificate, acceptor), (certificate_for_other_host, acceptor_for_other_host)]
    {
        let error = resolve(&trusted, acceptor).await.unwrap_err();
        assert!(error.to_string().contains("certificate is not trusted"), "{error}");
    }
}

#[tokio::test]
async fn requests_have_a_user_agent() {
    let server = Server::start(|_, _| reply(404, &[], "")).await;
    registries(&Settings::default()).resolve(&wanted(&format!("{}/app", server.name))).await.unwrap_err();
    let agent = server.seen("")[0].user_agent.clone().unwrap();
    assert_eq!(agent.split_once('/'), Some(("blixard", env!("CARGO_PKG_VERSION"))));
}
