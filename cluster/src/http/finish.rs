//! What every request gets, whichever router serves it.

use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use blixard_api::{ApiError, REVISION_HEADER};
use ulid::Ulid;

use super::respond::{json, with_headers};
use super::{body, observed, serve, websocket};
use crate::operations::authz::delegation::REFUSAL_HEADER;
use crate::operations::members::REQUEST_ID_HEADER;
use crate::operations::{Failure, Reply, Shared};

const ID: HeaderName = HeaderName::from_static(REQUEST_ID_HEADER);

/// The id of a request, for the layers below [`finish`].
#[derive(Debug, Clone)]
pub(super) struct RequestId(pub String);

/// The outermost layer: gives the request its id, writes out failures, and adds what every answer carries.
pub(super) async fn finish(
    State(api): State<Shared>,
    matched: Option<MatchedPath>,
    mut request: Request,
    next: Next,
) -> Response {
    let id = request_id();
    request.extensions_mut().insert(RequestId(id.clone()));
    let route = matched.as_ref().map_or("none", MatchedPath::as_str);
    let (observed, mut error) = (observed::Observed::begin(&mut request, &id, route), None);
    let total_ms = api.controls.tuning.get().timeouts.total_ms;
    let is_handshake = websocket::is_wanted(request.headers());
    let mut response = observed.span.around(serve::in_time(total_ms, request, next)).await;
    if let Some(failure) = response.extensions_mut().remove::<Failure>() {
        let Failure { status, mut body, retry_after_s, revision } = failure;
        error = Some(body.error.clone());
        if status.is_server_error() {
            tracing::debug!(request_id = %id, "{}", body.message);
        }
        let headers = std::mem::take(response.headers_mut());
        let elsewhere = Some(body.request_id.clone()).filter(|other| !other.is_empty());
        body.request_id = elsewhere.clone().unwrap_or_else(|| id.clone());
        response = with_headers(Reply { revision, request_id: elsewhere, ..Reply::new(json(status, &body)) });
        // Keep the list of allowed methods of a 405, and what another member needs to know about a refusal.
        let kept = [Some(header::ALLOW), Some(HeaderName::from_static(REFUSAL_HEADER))];
        response.headers_mut().extend(headers.into_iter().filter(|(name, _)| kept.contains(name)));
        if let Some(seconds) = retry_after_s {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }
        // A client with another version of WebSocket must learn ours (RFC 6455, section 4.4).
        if is_handshake && status == StatusCode::BAD_REQUEST {
            response.headers_mut().insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
        }
        if body::closes(status) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
    let revision = const { HeaderName::from_static(REVISION_HEADER) };
    if !response.headers().contains_key(&revision) {
        let now = *api.consensus.replica().revisions().borrow();
        response.headers_mut().insert(revision, now.into());
    }
    // An answer from another node keeps the request id of that node, which is also in its body.
    if let Ok(value) = HeaderValue::from_str(&id) {
        response.headers_mut().entry(ID).or_insert(value);
    }
    let answered = response.headers().get(ID).and_then(|value| value.to_str().ok());
    observed.end(answered.unwrap_or(&id), &response, error.as_deref());
    response
}

/// The answer to a request that is refused before it reaches the routes.
pub(crate) fn refused(failure: Failure) -> Response {
    let Failure { status, body, .. } = failure;
    json(status, &ApiError { request_id: request_id(), ..*body })
}

/// A ULID. It must be unique but not unpredictable, so its random part is a keyed hash of a counter.
pub(super) fn request_id() -> String {
    use std::hash::{BuildHasher, RandomState};
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering};
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let random = (u128::from(number & 0xffff) << 64) | u128::from(KEY.hash_one(number));
    Ulid::from_parts(crate::clock::now_ms(), random).to_string()
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut response = self.status.into_response();
        response.extensions_mut().insert(self);
        response
    }
}
