//! Sends spans of the command line to an OpenTelemetry collector, as OTLP over HTTP with JSON.

use std::io;
use std::path::PathBuf;

use hyper::{Request, header};

use crate::client::{Client, Options};
use crate::trust::{Roots, Trust, TrustError, read_certificates};
use crate::url::Url;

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
        let url = Url::configured(&self.url).map_err(|_| invalid())?;
        let mut request = Request::post("/").header(header::CONTENT_TYPE, "application/json");
        for (name, value) in &self.headers {
            request = request.header(name.as_str(), value.as_slice());
        }
        let request = request.body(json.into()).map_err(io::Error::other)?;
        let trust = url.tls.then(|| self.trust()).transpose().map_err(io::Error::other)?;
        let client = Client::new(Options { trust, ..Options::default() });
        match client.send(&url, request).await.map_err(io::Error::other)?.status() {
            status if status.is_success() => Ok(()),
            status => Err(io::Error::other(format!("the collector answers with status {status}"))),
        }
    }

    fn trust(&self) -> Result<Trust, TrustError> {
        let Some(file) = &self.ca_file else { return Trust::fixed(Roots::HostAnd(vec![])) };
        let found = read_certificates(file);
        let found = found.map_err(|error| TrustError::File(file.clone(), error.to_string()))?;
        Trust::fixed(Roots::Only(found))
    }
}
