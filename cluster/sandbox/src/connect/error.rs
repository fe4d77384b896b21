//! The errors of the Connect protocol. The SDKs choose the type of their exception by the code.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use blixard_api::ClientError;
use serde::Serialize;

use crate::error;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    InvalidArgument,
    DeadlineExceeded,
    NotFound,
    AlreadyExists,
    PermissionDenied,
    ResourceExhausted,
    FailedPrecondition,
    Unimplemented,
    Internal,
    /// The SDKs then ask `/health` whether the sandbox still runs.
    Unavailable,
    Unauthenticated,
}

impl Code {
    fn status(self) -> StatusCode {
        match self {
            Self::InvalidArgument | Self::FailedPrecondition => StatusCode::BAD_REQUEST,
            Self::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::AlreadyExists => StatusCode::CONFLICT,
            Self::PermissionDenied => StatusCode::FORBIDDEN,
            Self::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Self::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Self::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unauthenticated => StatusCode::UNAUTHORIZED,
        }
    }
}

/// An error of a request for a guest. Any handler of a guest can return it: see [`super::Protocol`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Error {
    pub code: Code,
    pub message: String,
}

impl Error {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(Code::InvalidArgument, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(Code::Internal, message)
    }

    /// The SDKs look for the words "was not found".
    pub fn not_running() -> Self {
        Self::new(Code::Unavailable, "the sandbox was not found among the running ones")
    }
}

/// For calls about the sandbox's VM.
impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        match &error {
            _ if matches!(error.status(), Some(404 | 409)) => Self::not_running(),
            ClientError::Broken { .. } | ClientError::NoAnswer { .. } => {
                Self::new(Code::Unavailable, blixard_util::errors::chain(&error))
            }
            _ => error::Error::from(error).into(),
        }
    }
}

impl From<error::Error> for Error {
    fn from(error::Error { status, message }: error::Error) -> Self {
        let code = match status.as_u16() {
            400 => Code::InvalidArgument,
            401 => Code::Unauthenticated,
            403 => Code::PermissionDenied,
            404 => Code::NotFound,
            409 => Code::FailedPrecondition,
            429 | 507 => Code::ResourceExhausted,
            502 | 503 => Code::Unavailable,
            _ => Code::Internal,
        };
        Self { code, message }
    }
}

/// The SDKs take 502 for a sandbox that does not run. A node that is away gets 503, so that `is_running`
/// does not report that the sandbox has ended.
impl From<Error> for error::Error {
    fn from(error: Error) -> Self {
        let status =
            if error == Error::not_running() { StatusCode::BAD_GATEWAY } else { error.code.status() };
        Self::new(status, error.message)
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut response = (self.code.status(), Json(&self)).into_response();
        response.extensions_mut().insert(self);
        response
    }
}
