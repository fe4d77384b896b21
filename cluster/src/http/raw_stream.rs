//! Exec and console without WebSocket: the connection is upgraded (RFC 9110 section 7.8), and its bytes are
//! copied unread to and from the guest. One side may finish sending before the other.

use std::io;

use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use blixard_api::UPGRADE;
use hyper_util::rt::TokioIo;
use tokio_util::sync::CancellationToken;

use super::query::Parameters;
use crate::operations::{Failure, Session};

/// Bytes that are copied at once, each way.
const COPY_BYTES: usize = 64 << 10;

pub(super) fn check(head: &Parts) -> Result<(), Failure> {
    Parameters::of(&head.uri, &[])?;
    let wanted = head.headers.get(header::UPGRADE).and_then(|v| v.to_str().ok());
    if !wanted.is_some_and(|v| v.eq_ignore_ascii_case(UPGRADE)) {
        return Err(Failure::malformed(format!(
            "this request needs Connection: upgrade and Upgrade: {UPGRADE}"
        )));
    }
    if head.extensions.get::<hyper::upgrade::OnUpgrade>().is_none() {
        return Err(Failure::malformed("this connection cannot be upgraded: HTTP/1.1 is needed"));
    }
    Ok(())
}

/// Upgrades the connection of a request, and copies bytes between it and a guest until both sides have ended,
/// the request is no longer permitted, or the node stops.
pub(super) fn begin(head: Parts, session: Session, stop: CancellationToken) -> Response {
    let path = head.uri.path().to_owned();
    let Session { stream: mut other, revoked: over, .. } = session;
    let upgrade = hyper::upgrade::on(Request::from_parts(head, ()));
    tokio::spawn(async move {
        let copy = async {
            let mut client = TokioIo::new(upgrade.await.map_err(io::Error::other)?);
            tokio::io::copy_bidirectional_with_sizes(&mut client, &mut other, COPY_BYTES, COPY_BYTES).await
        };
        let ended = tokio::select! {
            ended = stop.run_until_cancelled(copy) => ended,
            () = over => Some(Err(io::Error::new(io::ErrorKind::PermissionDenied, "it is no longer permitted"))),
        };
        if let Some(Err(error)) = ended {
            tracing::debug!(path, "stream ended: {error}");
        }
    });
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(UPGRADE));
    response
}
