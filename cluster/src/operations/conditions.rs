//! `If-Match` and `ETag` (RFC 9110, sections 13.1.1 and 8.8.3). An entity tag is the version of a resource
//! ([`crate::state::version`]).

use http::StatusCode;

use super::{Api, Context, Failure, Reply};
use crate::state::{Answer, Command, Expected, Key, Refusal, Resource, State};

/// Reads a condition: `*`, or a version.
///
/// # Errors
/// 422 if it is something else.
pub fn parse(text: &str) -> Result<Expected, Failure> {
    if text == "*" {
        return Ok(Expected::Exists);
    }
    let form = "one ETag, which is a number, or * is needed";
    version(text).map(Expected::Version).ok_or_else(|| Failure::field("if-match", "bad_format", form))
}

/// The reverse of [`parse`].
pub fn text(expected: Expected) -> String {
    match expected {
        Expected::Exists => "*".to_owned(),
        Expected::Version(version) => etag(version),
    }
}

/// The entity tag of a version.
pub fn etag(version: u64) -> String {
    format!("\"{version}\"")
}

/// The version in an entity tag, with or without quotation marks.
pub fn version(etag: &str) -> Option<u64> {
    etag.trim_matches('"').parse().ok()
}

impl Context {
    /// The condition of the call. The error is 422.
    pub(super) fn expected(&self) -> Result<Option<Expected>, Failure> {
        self.conditions.expected.clone().transpose()
    }

    /// The expected generation, for commands that check it themselves. They refuse an object that does not
    /// exist, so `*` adds nothing to them.
    pub(super) fn if_generation(&self) -> Result<Option<u64>, Failure> {
        Ok(match self.expected()? {
            Some(Expected::Version(generation)) => Some(generation),
            Some(Expected::Exists) | None => None,
        })
    }

    /// Like [`only_if`], with the condition of the call.
    pub(super) fn guarded(&self, resource: Resource, command: Command) -> Result<Command, Failure> {
        Ok(only_if(self.expected()?, resource, command))
    }
}

/// The command that the state applies only if the resource is as expected.
pub fn only_if(expected: Option<Expected>, resource: Resource, command: Command) -> Command {
    match expected {
        Some(expected) => Command::If { resource, expected, command: Box::new(command) },
        None => command,
    }
}

/// Checks a condition against this state.
///
/// # Errors
/// 412.
pub fn check(state: &State, expected: Option<Expected>, resource: &Resource) -> Result<(), Failure> {
    let Some(expected) = expected else { return Ok(()) };
    Ok(state.check_version(resource, expected)?)
}

/// The version of an object whose configuration never changes, such as a kept disk or a backup.
pub const CONSTANT: u64 = 1;

/// Checks a condition for such an object, which exists.
pub(super) fn check_constant(expected: Option<Expected>) -> Result<(), Refusal> {
    match expected {
        Some(Expected::Version(version)) if version != CONSTANT => Err(Refusal::Version { now: CONSTANT }),
        _ => Ok(()),
    }
}

/// The version of a whole list, for the page that begins `after` a name. Only the first page has it: the
/// client may have missed changes of earlier pages, and each computation reads all members. Call it before
/// the page is read, so that the version is never newer than what the client sees.
pub fn list_tag(state: &State, list: &Resource, after: Option<&str>) -> Option<u64> {
    after.is_none().then(|| state.version(list))
}

/// The answer to a read of a resource without a generation.
pub fn read_answer<T>(state: &State, resource: &Resource, view: T) -> Reply<T> {
    Reply::at(state.revision(), view).tagged(Some(state.version(resource)))
}

/// The answer to a change of a resource without a generation. Its `ETag` is the version that this change has
/// created, because the client has not seen later ones.
pub fn change_answer<T>(
    state: &State,
    resource: &Resource,
    status: StatusCode,
    revision: u64,
    view: T,
) -> Reply<T> {
    let version = Some(if state.version(resource) == 0 { 0 } else { revision });
    Reply::at(revision, view).with_status(status).tagged(version)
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
