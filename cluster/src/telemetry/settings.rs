//! The tables `[metrics]` and `[traces]` of the node's settings.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use blixard_service::Reading;
use hyper::Uri;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;

/// The allowed values of `metrics.interval-ms`.
pub const INTERVALS_MS: RangeInclusive<u64> = 100..=3_600_000;
/// The allowed values of `metrics.device-vms`.
pub const DEVICE_VMS: RangeInclusive<u64> = 0..=10_000;
/// The allowed values of `traces.sample-ratio`.
pub const SAMPLE_RATIOS: RangeInclusive<f64> = 0.0..=1.0;
/// The allowed values of `traces.timeout-ms`.
pub const EXPORT_TIMEOUTS_MS: RangeInclusive<u64> = 100..=120_000;

/// Where metrics are served, and how VMs are read for them.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct MetricsSettings {
    /// An address that serves only `/metrics` and health probes, without TLS and without a token.
    pub listen: Option<SocketAddr>,
    /// Time between two readings of the host and its VMs, in milliseconds.
    pub interval_ms: u64,
    /// Most VMs whose devices have metrics.
    pub device_vms: u64,
}

impl Default for MetricsSettings {
    fn default() -> Self {
        Self { listen: None, interval_ms: 30_000, device_vms: 256 }
    }
}

/// Where traces are sent.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct TraceSettings {
    /// URL of a collector that takes OTLP over HTTP. Without it no trace is recorded.
    pub endpoint: Option<String>,
    /// Headers of each request to the collector.
    pub headers: Headers,
    /// Files with further certificate authorities (PEM).
    pub ca_files: Vec<PathBuf>,
    /// The share of requests without a `traceparent` that are traced.
    pub sample_ratio: f64,
    /// Longest time for one request to the collector, in milliseconds.
    pub timeout_ms: u64,
}

impl Default for TraceSettings {
    fn default() -> Self {
        let (headers, ca_files) = (Headers::default(), Vec::new());
        Self { endpoint: None, headers, ca_files, sample_ratio: 1.0, timeout_ms: 10_000 }
    }
}

/// Names and values of headers. The values are usually keys of an account, so they are never shown.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct Headers(BTreeMap<String, String>);

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Headers {
    /// Returns the valid headers.
    pub(super) fn valid(&self) -> HeaderMap {
        self.0.iter().filter_map(|(name, value)| header(name, value)).collect()
    }
}

fn header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    let mut value = HeaderValue::from_str(value).ok()?;
    value.set_sensitive(true);
    Some((name.parse().ok()?, value))
}

impl MetricsSettings {
    /// Notes all wrong values.
    pub fn check(&self, reading: &mut Reading) {
        reading.within("metrics.interval-ms", self.interval_ms, &INTERVALS_MS);
        reading.within("metrics.device-vms", self.device_vms, &DEVICE_VMS);
    }
}

impl TraceSettings {
    /// Notes all wrong values, without those that may be secrets.
    pub fn check(&self, reading: &mut Reading) {
        if self.endpoint.is_some() && self.url().is_none() {
            let allowed = "a URL such as https://collector.example:4318, without user and password";
            reading.wrong_table("traces.endpoint", "is not such a URL", allowed);
        }
        if self.headers.0.iter().any(|(name, value)| header(name, value).is_none()) {
            let allowed = "names of HTTP headers, with values of one line";
            reading.wrong_table("traces.headers", "has a name or a value that HTTP does not allow", allowed);
        }
        for file in &self.ca_files {
            if let Err(reason) = authorities(file) {
                reading.wrong("traces.ca-files", file.display(), &reason, "files with certificates in PEM");
            }
        }
        reading.within("traces.sample-ratio", self.sample_ratio, &SAMPLE_RATIOS);
        reading.within("traces.timeout-ms", self.timeout_ms, &EXPORT_TIMEOUTS_MS);
    }

    /// The URL that spans are sent to. An endpoint without a path gets the one that OTLP defines.
    pub(super) fn url(&self) -> Option<Uri> {
        let url: Uri = self.endpoint.as_ref()?.parse().ok()?;
        let (scheme, authority) = (url.scheme_str()?, url.authority()?);
        // `Uri` accepts any text as a port.
        let has_valid_port = authority.as_str() == authority.host() || authority.port().is_some();
        if !["http", "https"].contains(&scheme) || authority.as_str().contains('@') || !has_valid_port {
            return None;
        }
        match (url.path(), url.query()) {
            ("/", None) => format!("{scheme}://{authority}/v1/traces").parse().ok(),
            _ => Some(url),
        }
    }
}

/// Reads a file of `ca-files`.
pub(super) fn authorities(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(found) if found.is_empty() => Err("has no certificate".into()),
        found => found.map_err(|error| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(endpoint: &str) -> Option<String> {
        let settings = TraceSettings { endpoint: Some(endpoint.into()), ..TraceSettings::default() };
        settings.url().map(|url| url.to_string())
    }

    #[test]
    fn only_an_endpoint_without_a_path_gets_that_of_otlp() {
        assert_eq!(url("http://[::1]:4318").unwrap(), "http://[::1]:4318/v1/traces");
        assert_eq!(url("https://c.example/otlp/v1/traces").unwrap(), "https://c.example/otlp/v1/traces");
        for wrong in ["", "c.example:4318", "grpc://c.example", "https://a:b@c.example", "http://c.example:x"]
        {
            assert_eq!(url(wrong), None, "{wrong}");
        }
    }
}
