//! Why work has failed.

use blixard_api::ApiError;
use blixard_api::client::ClientError;
use blixard_api::rollout::RolloutError;
use blixard_util::errors::chain;

/// Why work has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The node was not reachable, or it refused a request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Something did not reach the wanted state.
    #[error("{message}")]
    State {
        /// What happened and why.
        message: String,
        /// What to try.
        suggestion: String,
        /// The kind of failure.
        kind: Kind,
    },
}

/// The kinds of failures that programs can tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Something does not exist.
    NotFound,
    /// Something is in the wrong state, or its name is taken.
    Conflict,
    /// No node can run a VM.
    NoCapacity,
    /// A wait has timed out.
    Timeout,
    /// The program of a VM could not be started. This is the exit code of a shell for that.
    NotStarted(u8),
    /// Anything else.
    Other,
}

impl From<Error> for RolloutError {
    fn from(error: Error) -> Self {
        let message = chain(&error);
        let (kind, suggestion, retryable) = match error {
            Error::Client(ClientError::Refused(refusal)) => {
                return Self { status: refusal.status, body: refusal.error };
            }
            Error::Client(error @ (ClientError::NoAnswer { .. } | ClientError::Stalled { .. })) => {
                (Kind::Timeout, error.suggestion(), true)
            }
            Error::Client(error) => (Kind::Other, error.suggestion(), error.retryable()),
            Error::State { suggestion, kind, .. } => (kind, Some(suggestion), false),
        };
        let (status, code) = match kind {
            Kind::NotFound => (404, "not_found"),
            Kind::Conflict => (409, "conflict"),
            Kind::NoCapacity => (507, "no_capacity"),
            Kind::Timeout => (408, "timeout"),
            Kind::Other if retryable => (503, "unavailable"),
            Kind::Other | Kind::NotStarted(_) => (500, "error"),
        };
        let (error, details, request_id) = (code.into(), vec![], String::new());
        Self { status, body: ApiError { error, message, details, request_id, suggestion, retryable } }
    }
}

/// Turns a refusal with this status into `None`.
///
/// # Errors
/// Any other error.
pub fn unless<T>(status: u16, result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.status() == Some(status) => Ok(None),
        other => other.map(Some),
    }
}
