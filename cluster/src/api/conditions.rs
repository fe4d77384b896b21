//! `If-Match` and `ETag` (RFC 9110, sections 13.1.1 and 8.8.3). An entity tag is the version of a resource
//! ([`crate::state::version`]).

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use serde::Serialize;

use super::error::Failure;
use super::{Api, answer};
use crate::state::{Command, Expected, Resource, State};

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

/// Refuses `If-Match` on a change that has no resource with a version. The client relies on the condition, so
/// it must not be ignored.
///
/// # Errors
/// 422.
pub fn refuse(headers: &HeaderMap) -> Result<(), Failure> {
    if !headers.contains_key(header::IF_MATCH) {
        return Ok(());
    }
    let text = "this request is not about a resource with an ETag";
    Err(Failure::field("if-match", "unknown", text).suggest("send it without If-Match"))
}

/// The version of a resource without a generation, if the cluster records it.
pub fn tag(state: &State, resource: &Resource) -> Option<u64> {
    state.has_versions().then(|| state.version(resource))
}

/// Adds the `ETag` for a version.
pub fn tagged(mut response: Response, version: Option<u64>) -> Response {
    if let Some(Ok(value)) = version.map(|version| HeaderValue::try_from(format!("\"{version}\""))) {
        response.headers_mut().insert(header::ETAG, value);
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
    /// 412, or 503 if no leader can be asked.
    pub(super) async fn check_now(
        &self,
        expected: Option<Expected>,
        resource: Resource,
    ) -> Result<(), Failure> {
        let Some(expected) = expected else { return Ok(()) };
        self.catch_up().await?;
        let checked = self.consensus.replica().state().check_version(&resource, expected);
        Ok(checked?)
    }
}
