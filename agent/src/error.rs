//! Errors as text for logs and reports, and as replies.

use blixard_agent_api::{Problem, ProblemKind};
pub use blixard_util::errors::chain as sentence;

/// The reply to a request that is refused.
pub fn refused(kind: ProblemKind, message: impl Into<String>) -> Problem {
    Problem { kind, message: message.into() }
}
