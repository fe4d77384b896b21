//! What mutations share: idempotency keys, `If-Match`, and proposing commands.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use blixard_agent_api::Digest;
use blixard_api::{BODY_BYTES_MAX, IDEMPOTENCY_HEADER, REVISION_HEADER};
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::error::Failure;
use super::query::Parameters;
use super::{Api, body, conditions};
use crate::auth::sha256_hex;
use crate::state::level::CONTROL_LEVEL;
use crate::state::{Answer, Command, Expected, KeptResponse, Key, Outcome, Proposal};
use crate::telemetry::meters::COMMANDS;

/// Longest idempotency key in characters.
const KEY_MAX: usize = 128;

/// The idempotency key of a request, if it has one. Its fingerprint covers method, path, query and `body`.
///
/// # Errors
/// 422 if the key has the wrong form.
pub fn key(parts: &Parts, body: &[u8]) -> Result<Option<Key>, Failure> {
    let Some(value) = parts.headers.get(IDEMPOTENCY_HEADER) else { return Ok(None) };
    let text = value.to_str().ok().filter(|t| !t.is_empty() && t.len() <= KEY_MAX).ok_or_else(|| {
        let form = format!("1 to {KEY_MAX} printable ASCII characters are allowed");
        Failure::field(IDEMPOTENCY_HEADER, "bad_format", form)
    })?;
    let mut hash = Sha256::new();
    for part in [parts.method.as_str(), parts.uri.path(), parts.uri.query().unwrap_or("")] {
        hash.update(part.as_bytes());
        hash.update([0]);
    }
    hash.update(body);
    let fingerprint = Digest::from_bytes(hash.finalize().into());
    Ok(Some(Key { text: text.to_owned(), fingerprint }))
}

/// A separate key for one purpose of a request. Its text is longer than a client's key may be, so the two
/// cannot collide.
pub(super) fn derived(purpose: &str, key: &Key) -> Key {
    let text = format!("{purpose}/{}/{}", sha256_hex(key.text.as_bytes()), key.fingerprint);
    Key { text, fingerprint: key.fingerprint }
}

/// The generation of `If-Match`, for commands that check it themselves. They refuse an object that does not
/// exist, so `*` adds nothing to them.
///
/// # Errors
/// 422 if the header has the wrong form.
pub fn if_match(headers: &HeaderMap) -> Result<Option<u64>, Failure> {
    Ok(match conditions::expected(headers)? {
        Some(Expected::Version(generation)) => Some(generation),
        Some(Expected::Exists) | None => None,
    })
}

/// Begins a mutation without query parameters: returns its body, its idempotency key, and the kept answer if
/// it is a repetition. `read` must not check anything that may have changed since the first request.
///
/// # Errors
/// 400 or 422 if the request has the wrong form, 409 if the key was used for another request.
pub async fn begin<T>(
    api: &Api,
    parts: &Parts,
    content: Body,
    read: impl FnOnce(&[u8]) -> Result<T, Failure>,
) -> Result<(T, Option<Key>, Option<(u64, Answer)>), Failure> {
    Parameters::of(&parts.uri, &[])?;
    let bytes = body::read(&parts.headers, content).await?;
    let wanted = read(&bytes)?;
    let key = key(parts, &bytes)?;
    let kept = api.recall(key.as_ref())?;
    Ok((wanted, key, kept))
}

/// Carries out a mutation without a body, or returns the kept answer if it is a repetition. `change` gets the
/// idempotency key and the generation that the client expects.
///
/// # Errors
/// 409 if the key was used for another request, 422 if a header is wrong, and those of `change`.
pub async fn once(
    api: &Api,
    parts: &Parts,
    change: impl AsyncFnOnce(Option<Key>, Option<u64>) -> Result<(u64, Answer), Failure>,
) -> Result<(u64, Answer), Failure> {
    let key = key(parts, &[])?;
    if let Some(kept) = api.recall(key.as_ref())? {
        return Ok(kept);
    }
    match change(key.clone(), if_match(&parts.headers)?).await {
        // An earlier attempt of this request may have removed the object, and this node knows that by now.
        Err(failure) => api.recall(key.as_ref())?.ok_or(failure),
        done => done,
    }
}

/// A kept response as it was first sent.
fn repeated(revision: u64, kept: &KeptResponse) -> Response {
    let mut response = ([(header::CONTENT_TYPE, "application/json")], kept.body.clone()).into_response();
    response.headers_mut().insert(REVISION_HEADER, HeaderValue::from(revision));
    if let Some(Ok(etag)) = kept.etag.as_deref().map(HeaderValue::from_str) {
        response.headers_mut().insert(header::ETAG, etag);
    }
    response
}

impl Api {
    /// The kept answer for this key, with its revision. Handlers look for it before they check anything that
    /// may have changed since the first request.
    ///
    /// # Errors
    /// 409 if the key was used for another request.
    pub fn recall(&self, key: Option<&Key>) -> Result<Option<(u64, Answer)>, Failure> {
        let Some(key) = key else { return Ok(None) };
        let state = self.consensus.replica().state();
        let Some(kept) = state.kept_answer(&key.text) else { return Ok(None) };
        if kept.fingerprint != key.fingerprint {
            return Err(crate::state::Refusal::KeyReused.into());
        }
        Ok(Some((kept.revision, kept.answer.clone())))
    }

    /// Carries out a change that is not one command, such as the work of an agent, and keeps its response
    /// afterwards. Returns the kept response instead if the request is a repetition. Below feature level 13
    /// the key has no effect.
    ///
    /// # Errors
    /// 409 if the key was used for another request, 503 while an earlier attempt is under way, and those of
    /// `work`.
    pub async fn remembered(
        &self,
        key: Option<Key>,
        work: impl Future<Output = Result<Response, Failure>>,
    ) -> Result<Response, Failure> {
        let key = key.filter(|_| self.feature_level() >= CONTROL_LEVEL);
        let is_new = self.recall(key.as_ref())?.is_none();
        // An earlier attempt stores its response before it releases the key, so the lookup below finds it.
        let _held = match &key {
            Some(key) if is_new => Some(self.hold_key(&key.text).await?),
            _ => None,
        };
        if key.is_some() {
            // Operators need some of these changes when there is no majority, for example to free a disk.
            self.catch_up().await.ok();
        }
        if let Some((revision, Answer::Response(kept))) = self.recall(key.as_ref())? {
            return Ok(repeated(revision, &kept));
        }
        let response = work.await?;
        let length = response.body().size_hint().exact().and_then(|length| usize::try_from(length).ok());
        let is_short = length.is_some_and(|length| length <= BODY_BYTES_MAX);
        if key.is_none() || response.status() != StatusCode::OK || !is_short {
            return Ok(response);
        }
        let (mut head, content) = response.into_parts();
        let bytes = axum::body::to_bytes(content, BODY_BYTES_MAX).await;
        let bytes = bytes.map_err(|error| Failure::unknown(format!("cannot read the response: {error}")))?;
        let etag = head.headers.get(header::ETAG).and_then(|value| value.to_str().ok()).map(str::to_owned);
        let kept = KeptResponse { body: String::from_utf8_lossy(&bytes).into_owned(), etag };
        // The change has been made, so a failure here does not fail the request.
        if let Ok(Some(revision)) = self.keep_response(key, kept).await {
            head.headers.insert(REVISION_HEADER, HeaderValue::from(revision));
        }
        Ok(Response::from_parts(head, Body::from(bytes)))
    }

    /// Keeps a response for a key, and returns its revision. Logs a failure.
    async fn keep_response(&self, key: Option<Key>, kept: KeptResponse) -> Result<Option<u64>, Failure> {
        let Some(key) = key.filter(|_| self.feature_level() >= CONTROL_LEVEL) else { return Ok(None) };
        let result = self.propose(Some(key), Command::KeepResponse(Arc::new(kept))).await;
        result.map(|(revision, _)| Some(revision)).inspect_err(|failure| {
            tracing::warn!("cannot keep a response for its idempotency key: {}", failure.body.message);
        })
    }

    /// Like [`Self::keep_response`], for a value. One that is longer than a request may be is not kept.
    pub(super) async fn keep_value(&self, key: Option<Key>, value: &impl Serialize) -> Result<(), Failure> {
        let body = key.as_ref().and_then(|_| serde_json::to_string(value).ok());
        if let Some(body) = body.filter(|body| body.len() <= BODY_BYTES_MAX) {
            self.keep_response(key, KeptResponse { body, etag: None }).await?;
        }
        Ok(())
    }

    /// Proposes a command. Returns the revision, and the answer from applying it.
    ///
    /// # Errors
    /// What the state refused, or 503.
    pub async fn propose(&self, key: Option<Key>, command: Command) -> Result<(u64, Answer), Failure> {
        let (revision, outcome) = self.propose_raw(key, command).await?;
        Ok((revision, outcome?))
    }

    /// Like [`Self::propose`], for callers that handle refusals themselves.
    ///
    /// # Errors
    /// 401 or 403 if the caller has lost the right, or 503.
    pub async fn propose_raw(&self, key: Option<Key>, command: Command) -> Result<(u64, Outcome), Failure> {
        let kind = command.kind();
        let by = super::audit::witness::describe(self, &command);
        let proposal = Proposal { now_ms: self.consensus.clock().now_ms(), key: key.clone(), by, command };
        let (mut revision, outcome) = super::permit::behalf::propose(self, proposal).await?;
        // If the state has recognised a repetition, the change has the revision of the first attempt.
        if let (Ok(_), Ok(Some((first, _)))) = (&outcome, self.recall(key.as_ref())) {
            revision = revision.min(first);
        }
        COMMANDS.add(&[kind, if outcome.is_ok() { "true" } else { "false" }], 1);
        if let Ok(Answer::Vm { vm, .. }) = &outcome {
            self.metrics.starts.after(kind, vm);
        }
        Ok((revision, outcome))
    }
}
