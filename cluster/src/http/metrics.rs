//! The address that serves only metrics and health probes.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{Method, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use blixard_api::endpoint::{self, Endpoint};
use tokio::net::TcpListener;

use super::options::FromHead;
use super::serve::ServeError;
use super::{probes, refused};
use crate::operations::{Failure, Shared, metrics};
use crate::telemetry::error::ExportError;
use crate::telemetry::text::Format;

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
    let only_metrics =
        async |State(api): State<Shared>, head: Parts| scrape(api, head).await.unwrap_or_else(refused);
    let router =
        Router::new().route(endpoint::GetMetrics::DECLARATION.path, get(only_metrics)).fallback(probe);
    Ok((listener, router.with_state(Arc::clone(api))))
}

/// Some load balancers cannot check the TLS port, which needs TLS 1.3 and Ed25519.
async fn probe(State(api): State<Shared>, method: Method, uri: Uri) -> Response {
    let other = || refused(Failure::not_found("this address serves only /metrics and /health"));
    probes::anonymous(&api, &method, uri.path()).await.unwrap_or_else(other)
}

async fn scrape(api: Shared, head: Parts) -> Result<Response, Failure> {
    let format = Format::read(&head)?;
    let text = metrics::scrape(api, format).await?;
    Ok(([(header::CONTENT_TYPE, format.content_type())], text).into_response())
}
