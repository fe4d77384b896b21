//! The tables `[metrics]` and `[traces]` of the node's settings.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use blixard_http_client::Url;
use blixard_http_client::trust::read_certificates;
use garde::Validate;
use hyper::Uri;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use rustls::pki_types::CertificateDer;
use serde::Deserialize;

use crate::setting_rules::{Ports, has_own_port, require_table, within, wrong};

/// The allowed values of `metrics.interval-ms` and `metrics.history-interval-ms`.
pub const INTERVALS_MS: RangeInclusive<u64> = 100..=3_600_000;
/// The allowed values of `metrics.device-vms`.
pub const DEVICE_VMS: RangeInclusive<u64> = 0..=10_000;
/// The allowed values of `traces.sample-ratio`.
pub const SAMPLE_RATIOS: RangeInclusive<f64> = 0.0..=1.0;
/// The allowed values of `traces.timeout-ms` and `metrics.timeout-ms`.
pub const EXPORT_TIMEOUTS_MS: RangeInclusive<u64> = 100..=120_000;
const EXPORT_TIMEOUT_MS: u64 = 10_000;

/// Where metrics are served and sent, and how VMs are read for them.
#[derive(Debug, Clone, PartialEq, Deserialize, Validate)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[garde(context(Ports as taken))]
pub struct MetricsSettings {
    /// An address that serves only `/metrics` and health probes, without TLS and without a token.
    #[garde(inner(custom(has_own_port(*taken))))]
    pub listen: Option<SocketAddr>,
    /// Time between two readings of the host and its VMs, and between two exports, in milliseconds.
    #[garde(custom(within(INTERVALS_MS)))]
    pub interval_ms: u64,
    /// Most VMs whose devices have metrics.
    #[garde(custom(within(DEVICE_VMS)))]
    pub device_vms: u64,
    /// Time between two samples in the history of the host and its VMs, in milliseconds.
    #[garde(custom(within(INTERVALS_MS)))]
    pub history_interval_ms: u64,
    /// URL of a collector that takes OTLP over HTTP. Without it metrics are only served.
    #[garde(inner(custom(is_collector(self.destination()))))]
    pub endpoint: Option<String>,
    /// Headers of each request to the collector.
    #[garde(custom(are_headers))]
    pub headers: Headers,
    /// Files with further certificate authorities (PEM).
    #[garde(inner(custom(has_authorities)))]
    pub ca_files: Vec<PathBuf>,
    /// Longest time for one request to the collector, in milliseconds.
    #[garde(custom(within(EXPORT_TIMEOUTS_MS)))]
    pub timeout_ms: u64,
}

impl Default for MetricsSettings {
    fn default() -> Self {
        Self {
            listen: None,
            interval_ms: 30_000,
            device_vms: 256,
            history_interval_ms: 30_000,
            endpoint: None,
            headers: Headers::default(),
            ca_files: Vec::new(),
            timeout_ms: EXPORT_TIMEOUT_MS,
        }
    }
}

/// Where traces are sent.
#[derive(Debug, Clone, PartialEq, Deserialize, Validate)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct TraceSettings {
    /// URL of a collector that takes OTLP over HTTP. Without it no trace is recorded.
    #[garde(inner(custom(is_collector(self.destination()))))]
    pub endpoint: Option<String>,
    /// Headers of each request to the collector.
    #[garde(custom(are_headers))]
    pub headers: Headers,
    /// Files with further certificate authorities (PEM).
    #[garde(inner(custom(has_authorities)))]
    pub ca_files: Vec<PathBuf>,
    /// The share of requests without a `traceparent` that are traced.
    #[garde(custom(within(SAMPLE_RATIOS)))]
    pub sample_ratio: f64,
    /// Longest time for one request to the collector, in milliseconds.
    #[garde(custom(within(EXPORT_TIMEOUTS_MS)))]
    pub timeout_ms: u64,
}

impl Default for TraceSettings {
    fn default() -> Self {
        let (headers, ca_files) = (Headers::default(), Vec::new());
        Self { endpoint: None, headers, ca_files, sample_ratio: 1.0, timeout_ms: EXPORT_TIMEOUT_MS }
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

fn is_collector<C>(destination: Destination<'_>) -> impl FnOnce(&str, &C) -> garde::Result {
    let allowed = "a URL such as https://collector.example:4318, without user and password";
    move |_, _| require_table(destination.url().is_some(), "is not such a URL", allowed)
}

fn are_headers<C>(headers: &Headers, _: &C) -> garde::Result {
    let are_valid = headers.0.iter().all(|(name, value)| header(name, value).is_some());
    let allowed = "names of HTTP headers, with values of one line";
    require_table(are_valid, "has a name or a value that HTTP does not allow", allowed)
}

fn has_authorities<C>(file: &Path, _: &C) -> garde::Result {
    let allowed = "files with certificates in PEM";
    authorities(file).map(drop).map_err(|reason| wrong(file.display(), &reason, allowed))
}

/// The settings that traces and metrics have for their collectors.
#[derive(Debug, Clone, Copy)]
pub(super) struct Destination<'a> {
    /// The name of the table, which is also that of the signal in OTLP.
    pub table: &'static str,
    endpoint: Option<&'a str>,
    pub headers: &'a Headers,
    pub ca_files: &'a [PathBuf],
    pub timeout_ms: u64,
}

impl MetricsSettings {
    pub(super) fn destination(&self) -> Destination<'_> {
        let Self { endpoint, headers, ca_files, timeout_ms, .. } = self;
        Destination {
            table: "metrics",
            endpoint: endpoint.as_deref(),
            headers,
            ca_files,
            timeout_ms: *timeout_ms,
        }
    }
}

impl TraceSettings {
    pub(super) fn destination(&self) -> Destination<'_> {
        let Self { endpoint, headers, ca_files, timeout_ms, .. } = self;
        Destination {
            table: "traces",
            endpoint: endpoint.as_deref(),
            headers,
            ca_files,
            timeout_ms: *timeout_ms,
        }
    }
}

impl Destination<'_> {
    /// The URL of requests, for the exporter and for the client. An endpoint without a path gets
    /// the one that OTLP defines.
    pub(super) fn url(&self) -> Option<(Uri, Url)> {
        let mut url: Uri = self.endpoint?.parse().ok()?;
        if (url.path(), url.query()) == ("/", None) {
            url = format!("{url}v1/{}", self.table).parse().ok()?;
        }
        Url::configured(&url.to_string()).ok().map(|target| (url, target))
    }
}

/// Reads a file of `ca-files`.
pub(super) fn authorities(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    match read_certificates(file) {
        Ok(found) if found.is_empty() => Err("has no certificate".into()),
        found => found.map_err(|error| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(endpoint: &str) -> Option<String> {
        let settings = TraceSettings { endpoint: Some(endpoint.into()), ..TraceSettings::default() };
        settings.destination().url().map(|(url, _)| url.to_string())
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
