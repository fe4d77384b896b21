//! Errors outside the Connect protocol. The SDKs choose the type of their exception by the status.

use std::io;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use blixard_api::ClientError;
use blixard_workflow::error::{Error as WorkError, Kind};
use serde_json::{Value, json};

/// An error of the control API, or of a guest's plain HTTP routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    pub status: StatusCode,
    /// The cause, and what the user can do.
    pub message: String,
}

impl Error {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Refuses an option that the gateway does not enforce.
    pub fn unsupported(option: &str, advice: &str) -> Self {
        Self::invalid(format!("Blixard does not support {option}; {advice}"))
    }

    pub fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, message)
    }

    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub fn to_json(&self) -> Value {
        json!({ "code": self.status.as_u16(), "message": self.message })
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let Some(refusal) = error.refusal() else {
            return match &error {
                // A token names the authority of its cluster, and the node has shown another one.
                ClientError::Connect { source, .. } if source.kind() == io::ErrorKind::InvalidData => {
                    Self::unauthenticated("this token is for another cluster")
                }
                ClientError::BadRequest(_) => Self::invalid(error.to_string()),
                // The SDKs repeat a request after 503, so nothing may have been done.
                ClientError::Connect { .. } => {
                    Self::new(StatusCode::SERVICE_UNAVAILABLE, blixard_util::errors::chain(&error))
                }
                _ => Self::internal(blixard_util::errors::chain(&error)),
            };
        };
        let body = &refusal.error;
        let status = match refusal.status {
            401 => return Self::unauthenticated(&body.message),
            413 | 422 => StatusCode::BAD_REQUEST,
            412 => StatusCode::CONFLICT,
            // E2B answers 429 when a team has too many sandboxes.
            429 | 507 => StatusCode::TOO_MANY_REQUESTS,
            503 if body.error == "unavailable" => StatusCode::SERVICE_UNAVAILABLE,
            400 => StatusCode::BAD_REQUEST,
            403 => StatusCode::FORBIDDEN,
            404 => StatusCode::NOT_FOUND,
            409 => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let details = body.details.iter().filter(|detail| !body.message.contains(&detail.message));
        let details = details.map(|detail| format!("{}: {}", detail.field, detail.message));
        let parts: Vec<String> =
            std::iter::once(body.message.clone()).chain(details).chain(body.suggestion.clone()).collect();
        Self::new(status, parts.join("; "))
    }
}

impl From<WorkError> for Error {
    fn from(error: WorkError) -> Self {
        match error {
            WorkError::Client(error) => error.into(),
            WorkError::State { message, kind: Kind::NotFound, .. } => Self::not_found(message),
            WorkError::State { message, kind: Kind::NoCapacity, .. } => {
                Self::new(StatusCode::TOO_MANY_REQUESTS, message)
            }
            WorkError::State { message, .. } => Self::internal(message),
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(self.to_json())).into_response();
        response.extensions_mut().insert(self);
        response
    }
}
