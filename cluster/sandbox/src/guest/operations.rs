//! Opens operations on the files and ports of a sandbox, and gives their errors the codes that the SDKs
//! expect.

use axum::http::StatusCode;
use blixard_files::{FailureKind, Guest};
use blixard_util::errors::chain;

use super::Sandbox;
use crate::connect::{self, Code};
use crate::error;

/// Opens the stream for one operation, as the user of the request. Relative paths begin where commands do.
pub async fn open(sandbox: &Sandbox) -> Result<Guest, connect::Error> {
    Ok(Guest::new(sandbox.exec().await?, sandbox.user.as_deref().unwrap_or_default()).logged_in())
}

/// The error for a guest whose init lacks a feature.
pub fn older_init(cause: &dyn std::fmt::Display) -> connect::Error {
    let message = format!("{cause}; create a new sandbox");
    connect::Error::new(Code::FailedPrecondition, message)
}

impl From<blixard_files::Error> for connect::Error {
    fn from(error: blixard_files::Error) -> Self {
        use blixard_files::Error::{Ended, Failed, Invalid, Lost, NoUser, NotStarted, OlderInit, Refused};
        let code = match &error {
            Failed(failure) => match failure.kind {
                FailureKind::NotFound => Code::NotFound,
                FailureKind::Exists => Code::AlreadyExists,
                // The SDKs have no exception for a lack of permission, and frameworks handle this one.
                FailureKind::Denied
                | FailureKind::IsFolder
                | FailureKind::NotFolder
                | FailureKind::Invalid => Code::InvalidArgument,
                // The SDKs would take `resource_exhausted` for a rate limit.
                FailureKind::DiskFull | FailureKind::Limit => Code::FailedPrecondition,
                FailureKind::PortClosed => Code::Unavailable,
                FailureKind::Other => Code::Internal,
            },
            OlderInit => return older_init(&error),
            // E2B reports an unknown user in this way.
            NoUser(_) => Code::Unauthenticated,
            NotStarted(_) => Code::FailedPrecondition,
            Refused(_) => Code::ResourceExhausted,
            Lost(_) => Code::Unavailable,
            Ended(_) | Invalid => Code::Internal,
        };
        Self::new(code, chain(&error))
    }
}

impl From<blixard_files::Error> for error::Error {
    fn from(error: blixard_files::Error) -> Self {
        match error.kind() {
            Some(FailureKind::DiskFull) => Self::new(StatusCode::INSUFFICIENT_STORAGE, error.to_string()),
            // The SDKs look for the words "port is not open".
            Some(FailureKind::PortClosed) => Self::new(
                StatusCode::BAD_GATEWAY,
                format!("the sandbox runs, but its port is not open: {error}"),
            ),
            _ => connect::Error::from(error).into(),
        }
    }
}
