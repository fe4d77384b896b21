//! Sends spans of a client to an OpenTelemetry collector, as OTLP over HTTP with JSON.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, Uri, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A collector of traces. Its URL and its headers may contain keys, so errors do not show them.
pub struct Collector {
    /// The full URL for traces.
    pub url: String,
    /// Names and values of further headers.
    pub headers: Vec<(String, Vec<u8>)>,
    /// A PEM file with the certificate authorities to trust instead of those of the host.
    pub ca_file: Option<PathBuf>,
}

impl Collector {
    /// Sends an `ExportTraceServiceRequest` once. The caller limits the time.
    ///
    /// # Errors
    /// A field is invalid, the connection fails, or the status of the response is no success.
    pub async fn post(&self, json: String) -> io::Result<()> {
        let invalid = || io::Error::other("the endpoint is not a URL like http://HOST:PORT");
        let url: Uri = self.url.parse().map_err(|_| invalid())?;
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err(invalid());
        };
        // `Uri` accepts a user name, and any text as a port.
        let has_bad_port = authority.as_str() != authority.host() && authority.port().is_none();
        if has_bad_port || authority.as_str().contains('@') {
            return Err(invalid());
        }
        let mut request = Request::post(url.path_and_query().map_or("/", |path| path.as_str()))
            .header(header::HOST, authority.as_str())
            .header(header::USER_AGENT, concat!("blixard/", env!("CARGO_PKG_VERSION")))
            .header(header::CONTENT_TYPE, "application/json");
        for (name, value) in &self.headers {
            request = request.header(name.as_str(), value.as_slice());
        }
        let request = request.body(Full::new(Bytes::from(json))).map_err(io::Error::other)?;
        let tls = (scheme == "https").then(|| self.tls()).transpose()?;
        let host = authority.host().trim_matches(['[', ']']);
        let port = url.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = tls else { return exchange(stream, request).await };
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        exchange(tls.connect(name, stream).await?, request).await
    }

    fn tls(&self) -> io::Result<TlsConnector> {
        let certificates = match &self.ca_file {
            None => rustls_native_certs::load_native_certs().certs,
            Some(file) => CertificateDer::pem_file_iter(file)
                .map_err(|error| io::Error::other(format!("cannot read {}: {error}", file.display())))?
                .map_while(Result::ok)
                .collect(),
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        Ok(TlsConnector::from(Arc::new(config.with_root_certificates(roots).with_no_client_auth())))
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> io::Result<()> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    let status = sender.send_request(request).await.map_err(io::Error::other)?.status();
    if status.is_success() {
        return Ok(());
    }
    Err(io::Error::other(format!("the collector answers with status {status}")))
}
