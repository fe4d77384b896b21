//! What mutations share: idempotency keys, `If-Match`, and proposing commands.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use blixard_agent_api::Digest;
use blixard_api::IDEMPOTENCY_HEADER;
use sha2::{Digest as _, Sha256};

use super::error::Failure;
use super::query::Parameters;
use super::{Api, body};
use crate::state::{Answer, Command, Key, Outcome, Proposal};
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
        let form = format!("1 to {KEY_MAX} printable ASCII characters are possible");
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

/// The generation of `If-Match`, with or without quotation marks (RFC 9110 section 13.1.1).
///
/// # Errors
/// 422 if it is not a generation.
pub fn if_match(headers: &HeaderMap) -> Result<Option<u64>, Failure> {
    let Some(value) = headers.get(header::IF_MATCH) else { return Ok(None) };
    let number = value.to_str().ok().and_then(|t| t.trim_matches('"').parse().ok());
    let form = "a generation, which is a number, is needed";
    number.map(Some).ok_or_else(|| Failure::field("if-match", "bad_format", form))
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
    match api.recall(key.as_ref())? {
        Some(kept) => Ok(kept),
        None => change(key, if_match(&parts.headers)?).await,
    }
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
    /// 503.
    pub async fn propose_raw(&self, key: Option<Key>, command: Command) -> Result<(u64, Outcome), Failure> {
        let kind = command.kind();
        let by = super::audit::witness::describe(self, &command);
        let proposal = Proposal { now_ms: self.consensus.clock().now_ms(), key, by, command };
        let (revision, outcome) = self.consensus.propose(proposal).await?;
        COMMANDS.add(&[kind, if outcome.is_ok() { "true" } else { "false" }], 1);
        if let Ok(Answer::Vm { vm, .. }) = &outcome {
            self.metrics.starts.after(kind, vm);
        }
        Ok((revision, outcome))
    }
}
