//! The HTTP client for OTLP. It applies the node's settings, its retry policy and `Retry-After`.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use async_trait::async_trait;
use blixard_http_client::trust::{Roots, Trust};
use blixard_http_client::{Client, Error, Options, Url, retry_after};
use blixard_util::locks::ignore_poison;
use http_body_util::{BodyExt, Limited};
use hyper::body::Bytes;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use opentelemetry_http::{HttpClient, HttpError};
use opentelemetry_sdk::error::OTelSdkError;
use tokio::time::Instant;

use super::error::ExportError;
use super::settings::{Destination, authorities};
use crate::tuning::Live;

/// Longest pause that the collector can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// Longest response in bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Why the collector has not confirmed a request.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unsent {
    #[error("cannot connect to the collector")]
    Connect(#[source] io::Error),
    #[error("the connection to the collector failed")]
    Broken(#[source] Error),
    #[error("the collector does not answer in time")]
    Late,
    #[error("the collector answers with status {status}")]
    Status { status: StatusCode, retry_after: Option<Duration> },
    #[error("the exporter has made no request")]
    Exporter(#[source] OTelSdkError),
}

impl Unsent {
    /// Whether the collector has not taken the request, and may take it later. OTLP lists the statuses.
    fn is_transient(&self) -> bool {
        match self {
            Self::Connect(_) => true,
            Self::Status { status, .. } => matches!(status.as_u16(), 429 | 502..=504),
            Self::Broken(_) | Self::Late | Self::Exporter(_) => false,
        }
    }

    /// Whether the collector works, and refuses only this request.
    pub(super) fn is_refusal(&self) -> bool {
        matches!(self, Self::Status { status, .. } if status.is_client_error()) && !self.is_transient()
    }
}

/// Reads from a response how many spans or points the collector has rejected.
pub(super) type Rejected = fn(Bytes) -> Option<i64>;

/// Sends the requests of one exporter, one at a time.
pub(super) struct Collector {
    url: Url,
    /// The name for the log and the breaker. Path and query of the URL may contain a key.
    pub(super) host: String,
    client: Client,
    headers: HeaderMap,
    timeout: Duration,
    tuning: Live,
    rejected: Rejected,
    /// The end of the pause that the collector has asked for. It also applies to later requests.
    not_before: Mutex<Instant>,
    outcome: Mutex<Option<Result<u64, Unsent>>>,
}

impl fmt::Debug for Collector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.host)
    }
}

#[async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        // The exporter always adds the headers of `OTEL_EXPORTER_OTLP_HEADERS`, so its headers are not sent.
        let sent = self.send(request.into_body()).await;
        let response = match &sent {
            Ok(_) => Ok(Response::new(Bytes::new())),
            Err(error) => Err(HttpError::from(error.to_string())),
        };
        *ignore_poison(self.outcome.lock()) = Some(sent);
        response
    }
}

impl Collector {
    /// The client for a destination, if it has an endpoint.
    pub(super) fn new(
        to: Destination<'_>,
        rejected: Rejected,
        tuning: &Live,
    ) -> Result<Option<Self>, ExportError> {
        let Some((uri, url)) = to.url() else { return Ok(None) };
        let trust = url.tls.then(|| trust(to)).transpose()?;
        let mut headers = to.headers.valid();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/x-protobuf"));
        Ok(Some(Self {
            url,
            host: uri.host().unwrap_or_default().to_owned(),
            client: Client::new(Options { trust, ..Options::default() }),
            headers,
            timeout: Duration::from_millis(to.timeout_ms),
            tuning: tuning.clone(),
            rejected,
            not_before: Mutex::new(Instant::now()),
            outcome: Mutex::new(None),
        }))
    }

    /// Sends a request, with retries. Returns how many of its spans or points the collector has rejected.
    pub(super) async fn send(&self, body: Bytes) -> Result<u64, Unsent> {
        let retry = self.tuning.get().retry;
        retry.run(|| self.post_when_allowed(body.clone()), Unsent::is_transient).await
    }

    /// How many spans of the last request the collector has rejected, or why the request has failed. The
    /// exporter passes neither on.
    pub(super) fn take_outcome(&self) -> Option<Result<u64, Unsent>> {
        ignore_poison(self.outcome.lock()).take()
    }

    /// Waits as long as the collector has asked for with `Retry-After`, and then sends one request.
    async fn post_when_allowed(&self, body: Bytes) -> Result<u64, Unsent> {
        let not_before = *ignore_poison(self.not_before.lock());
        tokio::time::sleep_until(not_before).await;
        let sent = tokio::time::timeout(self.timeout, self.post(body)).await.unwrap_or(Err(Unsent::Late));
        if let Err(Unsent::Status { retry_after: Some(pause), .. }) = &sent {
            *ignore_poison(self.not_before.lock()) = Instant::now() + RETRY_AFTER_MAX.min(*pause);
        }
        sent
    }

    /// Sends one request. Returns how many of its spans or points the collector has rejected.
    async fn post(&self, body: Bytes) -> Result<u64, Unsent> {
        let mut request = Request::new(body);
        (*request.method_mut(), *request.headers_mut()) = (Method::POST, self.headers.clone());
        let response = self.client.send(&self.url, request).await.map_err(|error| match error {
            Error::Resolve(cause) | Error::Connect(cause) => Unsent::Connect(cause),
            error => Unsent::Broken(error),
        })?;
        if !response.status().is_success() {
            let retry_after = retry_after(response.headers(), SystemTime::now());
            // The body is not shown, because it may repeat a key.
            return Err(Unsent::Status { status: response.status(), retry_after });
        }
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.ok();
        let rejected = body.and_then(|body| (self.rejected)(body.to_bytes()));
        Ok(rejected.and_then(|count| u64::try_from(count).ok()).unwrap_or(0))
    }
}

/// Trusts the certificate authorities of the host and of `ca-files`.
fn trust(Destination { table, ca_files, .. }: Destination<'_>) -> Result<Trust, ExportError> {
    let mut own = vec![];
    for file in ca_files {
        let wrong = |reason: String| ExportError::Authorities { table, file: file.clone(), reason };
        own.extend(authorities(file).map_err(wrong)?);
    }
    Trust::fixed(Roots::HostAnd(own)).map_err(|error| ExportError::Tls(table, error))
}
