//! `If-Match` and `ETag` (RFC 9110, sections 13.1.1 and 8.8.3). An entity tag is the version of a resource
//! ([`crate::state::version`]).

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use serde::Serialize;

use super::error::Failure;
use super::{Api, answer};
use crate::raft::ProposeError;
use crate::state::{Answer, Command, Expected, Key, Resource, State};

/// What `If-Match` asks for: `*`, or a version with or without quotation marks.
///
/// # Errors
/// 422 if it is something else.
pub fn expected(headers: &HeaderMap) -> Result<Option<Expected>, Failure> {
    let Some(value) = headers.get(header::IF_MATCH) else { return Ok(None) };
    if value == "*" {
        return Ok(Some(Expected::Exists));
    }
    let version = value.to_str().ok().and_then(|text| text.trim_matches('"').parse().ok());
    let form = "one ETag, which is a number, or * is needed";
    let version = version.ok_or_else(|| Failure::field("if-match", "bad_format", form))?;
    Ok(Some(Expected::Version(version)))
}

/// The command that the state applies only if the resource is as expected.
pub fn only_if(expected: Option<Expected>, resource: Resource, command: Command) -> Command {
    match expected {
        Some(expected) => Command::If { resource, expected, command: Box::new(command) },
        None => command,
    }
}

/// Like [`only_if`], with the `If-Match` of a request.
///
/// # Errors
/// 422 if the header has the wrong form.
pub fn guarded(headers: &HeaderMap, resource: Resource, command: Command) -> Result<Command, Failure> {
    Ok(only_if(expected(headers)?, resource, command))
}

/// Checks a condition against this state.
///
/// # Errors
/// 412, or 409 if the resource has no version at the feature level of the cluster.
pub fn check(state: &State, expected: Option<Expected>, resource: &Resource) -> Result<(), Failure> {
    let Some(expected) = expected else { return Ok(()) };
    let (needs, has) = (resource.level(), state.feature_level());
    if has < needs {
        return Err(ProposeError::Level { needs, has }.into());
    }
    Ok(state.check_version(resource, expected)?)
}

/// The version of a resource without a generation, if it has one at the feature level of the cluster.
pub fn tag(state: &State, resource: &Resource) -> Option<u64> {
    (state.feature_level() >= resource.level()).then(|| state.version(resource))
}

/// The version of a whole list, for the page that begins `after` a name. Only the first page has it: the
/// client may have missed changes of earlier pages, and each computation reads all members. Call it before
/// the page is read, so that the version is never newer than what the client sees.
pub fn list_tag(state: &State, list: &Resource, after: Option<&str>) -> Option<u64> {
    if after.is_some() { None } else { tag(state, list) }
}

/// Adds the `ETag` for a version. The body also has a status, which changes without it, so caches must not
/// store the response.
pub fn tagged(mut response: Response, version: Option<u64>) -> Response {
    if let Some(Ok(value)) = version.map(|version| HeaderValue::try_from(format!("\"{version}\""))) {
        response.headers_mut().insert(header::ETAG, value);
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

/// The answer to a read of a resource without a generation.
pub fn read_answer(state: &State, resource: &Resource, view: &impl Serialize) -> Response {
    tagged(answer(StatusCode::OK, state.revision(), view), tag(state, resource))
}

/// The answer to a change of a resource without a generation. Its `ETag` is the version that this change has
/// created, because the client has not seen later ones.
pub fn change_answer(
    state: &State,
    resource: &Resource,
    status: StatusCode,
    revision: u64,
    view: &impl Serialize,
) -> Response {
    let version = tag(state, resource).map(|now| if now == 0 { 0 } else { revision });
    tagged(answer(status, revision, view), version)
}

impl Api {
    /// Checks a condition against the leader's newest state, for a change whose command cannot carry it.
    ///
    /// # Errors
    /// As [`check`], or 503 if no leader can be asked.
    pub(super) async fn check_now(
        &self,
        expected: Option<Expected>,
        resource: Resource,
    ) -> Result<(), Failure> {
        if expected.is_none() {
            return Ok(());
        }
        self.catch_up().await?;
        check(&self.consensus.replica().state(), expected, &resource)
    }

    /// Returns the stored response if the request is a repetition. Otherwise checks its condition, so that no
    /// hook or download runs in vain. The command must still carry the condition.
    ///
    /// # Errors
    /// As [`Self::recall`] and [`Self::check_now`].
    pub(super) async fn recall_or_check(
        &self,
        key: Option<&Key>,
        expected: Option<Expected>,
        resource: Resource,
    ) -> Result<Option<(u64, Answer)>, Failure> {
        if let Some(kept) = self.recall(key)? {
            return Ok(Some(kept));
        }
        match self.check_now(expected, resource).await {
            Ok(()) => Ok(None),
            // An earlier attempt of this request may have changed the version. This node knows that by now.
            Err(failure) => self.recall(key)?.map(Some).ok_or(failure),
        }
    }
}
