//! Serves the metrics of the node, at `/metrics` of the API and at an address of their own. A scrape reads
//! only this process and local files: it asks neither the agent nor another node.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::{Method, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::Failure;
use super::query::Parameters;
use super::serve::ServeError;
use super::starts::TracedStarts;
use super::vm_metrics::{self, Readings};
use super::{Api, Shared, node_metrics, observed, probes};
use crate::telemetry::export::ExportError;
use crate::telemetry::services::Services;
use crate::telemetry::text::{Format, Text};
use crate::telemetry::{meters, process};

/// Most scrapes whose text is in memory. That of thousands of VMs has megabytes.
const SCRAPES_MAX: usize = 8;
/// How long a further scrape waits for one of them to end.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// What the node keeps for its metrics and traces. Counters belong to the process (`telemetry::meters`).
#[derive(Debug)]
pub struct Metrics {
    node: String,
    services: Services,
    scrapes: Arc<Semaphore>,
    /// Length of the last text. A text that grows step by step would need twice the memory.
    last_bytes: AtomicUsize,
    pub(crate) readings: Readings,
    pub(crate) starts: TracedStarts,
}

impl Metrics {
    /// Prepares the metrics of the node with this name, whose agent listens at the socket `agent`.
    ///
    /// # Errors
    /// A name is used twice: a bug in this program.
    pub fn new(node: &str, agent: &Path) -> Result<Self, prometheus::Error> {
        meters::prepare()?;
        Ok(Self {
            node: node.to_owned(),
            services: Services::beside(agent),
            scrapes: Arc::new(Semaphore::new(SCRAPES_MAX)),
            last_bytes: AtomicUsize::new(0),
            readings: Readings::default(),
            starts: TracedStarts::default(),
        })
    }
}

/// Why metrics or traces cannot be offered as the settings say.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The address for metrics cannot be used.
    #[error("cannot serve metrics (metrics.listen)")]
    Listen(#[source] ServeError),
    /// The export of traces cannot be set up.
    #[error(transparent)]
    Export(#[from] ExportError),
}

/// Opens the address that serves only metrics and health probes, and returns it with its routes.
pub(crate) async fn listen(api: &Shared, address: SocketAddr) -> Result<(TcpListener, Router), ServeError> {
    let wrong = |source| ServeError::Listen { address: address.to_string(), source };
    let listener = TcpListener::bind(address).await.map_err(wrong)?;
    let only_metrics = async |State(api): State<Shared>, request: Request| {
        scrape(State(api), request).await.unwrap_or_else(super::refused)
    };
    let router = Router::new().route("/metrics", get(only_metrics)).fallback(probe);
    Ok((listener, router.with_state(Arc::clone(api))))
}

/// Some load balancers cannot check the TLS port, which needs TLS 1.3 and Ed25519.
async fn probe(State(api): State<Shared>, method: Method, uri: Uri) -> Response {
    let other = || super::refused(Failure::not_found("this address serves only /metrics and /health"));
    probes::anonymous(&api, &method, uri.path()).await.unwrap_or_else(other)
}

/// The text of a scrape. It keeps its place until it has been sent.
struct Scrape {
    text: String,
    _place: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Scrape {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

/// `GET /metrics`
///
/// # Errors
/// 503 while too many other clients read metrics.
pub async fn scrape(State(api): State<Shared>, request: Request) -> Result<Response, Failure> {
    Parameters::of(request.uri(), &[])?;
    let accept = request.headers().get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let format = Format::accepted(accept.unwrap_or_default());
    let place = tokio::time::timeout(WAIT_MAX, Arc::clone(&api.metrics.scrapes).acquire_owned()).await;
    let Ok(Ok(place)) = place else {
        return Err(
            Failure::unavailable(format!("{SCRAPES_MAX} other clients are reading metrics")).retryable()
        );
    };
    let written =
        tokio::task::spawn_blocking(move || Scrape { text: text(&api, format), _place: place }).await;
    let scrape = written.map_err(|error| Failure::internal(format!("cannot write the metrics: {error}")))?;
    Ok(([(header::CONTENT_TYPE, format.content_type())], Bytes::from_owner(scrape)).into_response())
}

fn text(api: &Api, format: Format) -> String {
    let last = api.metrics.last_bytes.load(Ordering::Relaxed);
    let mut text = Text::new(format, last.saturating_add(last / 8));
    text.family("blixard_build_info", "Version and name of this node; always 1");
    text.sample(
        "blixard_build_info",
        &[("node", &api.metrics.node), ("version", env!("CARGO_PKG_VERSION"))],
        1,
    );
    process::write(&mut text);
    api.metrics.services.write(&mut text);
    observed::write(&mut text);
    meters::write(&mut text);
    node_metrics::write(api, &mut text);
    vm_metrics::write(api, &mut text);
    let text = text.finish();
    api.metrics.last_bytes.store(text.len(), Ordering::Relaxed);
    text
}
