//! Errors as Docker reports them: a status, and a message in which clients look for certain words.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use blixard_api::client::ClientError;
use blixard_cli_base::error::{CliError, code};
use serde_json::json;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    pub status: StatusCode,
    pub message: String,
}

impl Error {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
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

    /// For a part of Docker's API that the gateway does not serve.
    pub fn not_served(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, message)
    }

    pub fn no_container(name: &str) -> Self {
        Self::not_found(format!("No such container: {name}"))
    }

    pub fn no_image(name: &str) -> Self {
        Self::not_found(format!("No such image: {name}"))
    }

    pub fn not_running(id: &str) -> Self {
        Self::conflict(format!("container {id} is not running"))
    }

    pub fn is_not_found(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
    }
}

impl From<CliError> for Error {
    fn from(error: CliError) -> Self {
        let refused = if let CliError::Client(error) = &error { error.status() } else { None };
        let status = match (refused, error.code()) {
            // Clients take 404 for a missing container or image, which a wrong field is not.
            (Some(400 | 413 | 422), _) | (None, code::USAGE) => StatusCode::BAD_REQUEST,
            (Some(429 | 503), _) => StatusCode::SERVICE_UNAVAILABLE,
            (_, code::NOT_FOUND) => StatusCode::NOT_FOUND,
            (_, code::CONFLICT) => StatusCode::CONFLICT,
            (_, code::DENIED) => StatusCode::FORBIDDEN,
            _ if matches!(error, CliError::Value { .. }) => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let api = error.to_api();
        let mut message = api.message;
        for line in api.details.iter().map(|it| format!("{}: {}", it.field, it.message)) {
            if !message.contains(&line) {
                message = format!("{message}; {line}");
            }
        }
        message.extend(api.suggestion.map(|step| format!(". Try: {step}")));
        Self { status, message }
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        CliError::from(error).into()
    }
}

impl From<blixard_workflow::error::Error> for Error {
    fn from(error: blixard_workflow::error::Error) -> Self {
        CliError::from(error).into()
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut response = (self.status, Json(json!({ "message": self.message }))).into_response();
        response.extensions_mut().insert(self);
        response
    }
}
